//! Arguments of `checkpoints`, `log`, `diff`, `undo`, `bisect` and `apply`.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand, value_parser};
use client::throwaway::Effects;
use proto::v1::CheckpointPolicy;

use super::{Change, choices::nonzero_size, common::label};

pub const LOG_EXAMPLES: &str = "\
Examples:
  fpagent log web-1
  fpagent log @golden -o json

The list goes back to the image. A name in the column STEP, such as web-1~3, works wherever a
snapshot does. It counts back from the latest step, so it changes with each new one.
Steps without a number or an id are what an imported snapshot says about its past.";

pub const DIFF_EXAMPLES: &str = "\
Examples:
  fpagent diff web-1
  fpagent diff web-1 web-2
  fpagent diff web-1~3              # what one step has changed
  fpagent diff @golden web-1 /etc -p
  fpagent diff web-1 /src --git | git apply

Two temporary forks without a network do the reading, so neither side changes.";

#[derive(Debug, Args)]
pub struct DiffArgs {
    /// VM, VM~N or @SNAPSHOT. Without B, it is compared with the snapshot that it comes from.
    #[arg(value_name = "A", value_parser = crate::project::vm_name)]
    pub first: String,
    /// The later side.
    #[arg(value_name = "B", value_parser = crate::project::vm_name)]
    pub second: Option<String>,
    /// Compare only this file or directory. Begins with a slash.
    pub path: Option<String>,
    /// Also show the changed lines of text files.
    #[arg(short, long)]
    pub patch: bool,
    /// Print only a patch, with binary files. With `git apply`, it changes the current directory as PATH has changed. In another
    /// subdirectory of a repository, it needs `git apply --directory`.
    #[arg(long, conflicts_with = "patch")]
    pub git: bool,
    /// Also put into that patch what Git ignores in the later side.
    #[arg(long, requires = "git")]
    pub include_ignored: bool,
}

pub const APPLY_EXAMPLES: &str = "\
Examples:
  fpagent apply try-3:/src .                      # what try-3 has changed since its fork
  fpagent apply try-1:/src main:/src --dry-run
  fpagent apply try-2~4:/etc main:/etc --step     # only what that step did
  fpagent apply --undo .                          # take the last apply back

Your own changes in the target stay. Text files that both sides have changed are merged by
lines. If anything conflicts, the command lists it, changes nothing, and exits with 1.
Applying again brings only what is new. In a VM, `fpagent undo` takes an apply back.";

#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// VM:PATH, VM~N:PATH or @SNAPSHOT:PATH, with the absolute path of a directory or a file.
    #[arg(required_unless_present = "undo")]
    pub source: Option<OsString>,
    /// A directory of this computer, or VM:PATH.
    #[arg(required_unless_present = "undo")]
    pub target: Option<OsString>,
    /// Take back the last apply to this directory of this computer. Your later edits stay.
    #[arg(long, value_name = "DIRECTORY", conflicts_with_all = ["source", "since", "step", "again", "include_ignored", "no_snapshot"])]
    pub undo: Option<PathBuf>,
    /// Apply the changes since this snapshot [default: the one that the source has in common with a target VM, or else the
    /// one that it comes from].
    #[arg(long, value_name = "SNAPSHOT")]
    pub since: Option<String>,
    /// Apply only the changes of the source's last step.
    #[arg(long, conflicts_with = "since")]
    pub step: bool,
    /// Only show what would change.
    #[arg(long, short = 'n')]
    pub dry_run: bool,
    /// Apply in spite of conflicts, and write Git's conflict markers into text files. Still exits with 1.
    #[arg(long, group = "conflicts")]
    pub markers: bool,
    /// In a conflict, keep the target's lines or file.
    #[arg(long, group = "conflicts")]
    pub ours: bool,
    /// In a conflict, take the source's lines or file.
    #[arg(long, group = "conflicts")]
    pub theirs: bool,
    /// Also apply what Git is going to ignore in the target.
    #[arg(long)]
    pub include_ignored: bool,
    /// Also apply what an earlier apply has brought, and the target no longer has.
    #[arg(long)]
    pub again: bool,
    /// Do not take the snapshot that `undo` needs in a target VM without checkpoints.
    #[arg(long)]
    pub no_snapshot: bool,
}

pub const CHECKPOINTS_EXAMPLES: &str = "\
Examples:
  fpagent checkpoints on work
  fpagent checkpoints on @dev --keep 1000 --max-size 20G    # for all later forks and sandboxes
  fpagent checkpoints off work

A checkpoint is a snapshot after a command, an upload or a batch of screen input. `log` lists
them, and `undo`, `diff` and `bisect` use them. They end with their VM unless tagged or forked.";

#[derive(Debug, Subcommand)]
pub enum CheckpointsCommand {
    /// Take a snapshot after each step of a VM, or of each later fork of a snapshot.
    #[command(after_help = CHECKPOINTS_EXAMPLES)]
    On {
        /// VM or @SNAPSHOT.
        #[arg(value_parser = crate::project::vm_name)]
        source: String,
        /// Number of checkpoints beyond which old ones are thinned out [default: unchanged, at first 256].
        #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(2..=2000))]
        keep: Option<u32>,
        /// Disk space beyond which old checkpoints are thinned out [default: unchanged, at first 4G].
        #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
        max_size: Option<u64>,
        #[command(flatten)]
        change: Change,
    },
    /// Take no more checkpoints. Existing ones stay.
    #[command(after_help = CHECKPOINTS_EXAMPLES)]
    Off {
        /// VM or @SNAPSHOT.
        #[arg(value_parser = crate::project::vm_name)]
        source: String,
        #[command(flatten)]
        change: Change,
    },
}

#[derive(Debug, Clone, Copy, Args)]
pub struct CheckpointArgs {
    /// Take a snapshot after each command, upload and batch of screen input. Forks inherit this, unless they have
    /// --checkpoints=false.
    #[arg(long, value_name = "BOOL", num_args = 0..=1, require_equals = true, default_missing_value = "true")]
    pub checkpoints: Option<bool>,
}

impl CheckpointArgs {
    pub fn policy(self) -> Option<CheckpointPolicy> {
        self.checkpoints.map(|enabled| CheckpointPolicy {
            enabled,
            ..Default::default()
        })
    }
}

pub const UNDO_EXAMPLES: &str = "\
Examples:
  fpagent undo work           # the last step
  fpagent undo work 18        # back to work~18
  fpagent undo work --redo    # back to where the last undo began

A command that is still running is the newest step. Steps that ran at the same time can only be
undone together; the refusal then names them, and the number that includes them all.
Files, processes and memory go back. Volumes and all effects outside the VM do not.";

#[derive(Debug, Args)]
pub struct UndoArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Number of steps, or a snapshot [default: the last step, or the latest snapshot of a VM without checkpoints].
    #[arg(value_name = "N|SNAPSHOT", value_parser = crate::project::vm_name)]
    pub target: Option<String>,
    /// Return to the state that the last undo has left.
    #[arg(long, conflicts_with = "target")]
    pub redo: bool,
    /// Do not save the present state. Needed for a VM that does not run.
    #[arg(long)]
    pub discard: bool,
    /// Accept a target at which commands were running, such as a server or a terminal. They continue from there.
    #[arg(long, conflicts_with = "redo")]
    pub keep_running: bool,
    #[command(flatten)]
    pub change: Change,
}

pub const BISECT_EXAMPLES: &str = "\
Examples:
  fpagent bisect work -- curl -fs localhost:8000/health
  fpagent bisect work --good work~40 -j 8 --timeout 2m -- sh -c 'cd /srv && make test'
  fpagent bisect @nightly -- test -e /etc/app.conf

As with `git bisect run`, exit code 0 means good, 125 that the step cannot be tested, and any
other code below 128 bad. A higher code ends the search. A test that takes longer than --timeout,
10 minutes by default, is bad. The tests run in temporary forks, so the VM is not disturbed.";

#[derive(Debug, Args)]
pub struct BisectArgs {
    /// VM, VM~N or @SNAPSHOT in which the test fails.
    #[arg(value_parser = crate::project::vm_name)]
    pub source: String,
    /// The oldest snapshot to test [default: the one before the first checkpoint, or else the oldest].
    #[arg(long, value_name = "SNAPSHOT")]
    pub good: Option<String>,
    /// Number of tests at once [default: 3].
    #[arg(long, short, value_name = "N", value_parser = value_parser!(u32).range(1..=32))]
    pub jobs: Option<u32>,
    /// Environment variable for the test; repeatable.
    #[arg(long, short, value_name = "NAME=VALUE", value_parser = label)]
    pub env: Vec<(String, String)>,
    /// User that runs the test [default: root, or the user of a sandbox].
    #[arg(long, short)]
    pub user: Option<String>,
    #[command(flatten)]
    pub effects: EffectArgs,
    /// The test, with its arguments.
    #[arg(required = true, last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

#[derive(Debug, Clone, Copy, Default, Args)]
pub struct EffectArgs {
    /// Let temporary forks use the network as their source may. They cannot reach other members of its group.
    #[arg(long)]
    pub network: bool,
    /// Let temporary forks write to the volumes of their source.
    #[arg(long)]
    pub writable_volumes: bool,
}

impl From<EffectArgs> for Effects {
    fn from(args: EffectArgs) -> Self {
        Self {
            network: args.network,
            writable_volumes: args.writable_volumes,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, Args)]
#[command(group = clap::ArgGroup::new("of_fork").args(["network", "writable_volumes", "diff", "patch"]).multiple(true).requires("in_fork"))]
pub struct InForkArgs {
    /// Run the program in a temporary fork without a network, and with read-only volumes. VM may also be a snapshot.
    #[arg(long, conflicts_with = "detach")]
    pub in_fork: bool,
    /// Afterwards, print what has changed in the fork.
    #[arg(long)]
    pub diff: bool,
    /// Like --diff, with the changed lines of text files.
    #[arg(long)]
    pub patch: bool,
    #[command(flatten)]
    pub effects: EffectArgs,
}
