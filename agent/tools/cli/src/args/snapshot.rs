//! Arguments of `snapshot` and `tree`.

use clap::{Args, Subcommand};

use super::{Change, archive, keep::KeepArgs, owner::OwnerArg};
use crate::args::choices::Mode;

/// Help of `snapshot`.
pub const SNAPSHOT_EXAMPLES: &str = "\
Examples:
  fpagent snapshot create demo before-test
  fpagent snapshot ls
  fpagent snapshot tag 01J9ZK3A golden
  fpagent snapshot rm golden";

/// Help of `tree`.
pub const TREE_EXAMPLES: &str = "\
Examples:
  fpagent tree
  fpagent tree demo
  fpagent tree @golden -o json
  fpagent tree --format mermaid";

/// Subcommands of `snapshot`.
#[derive(Debug, Subcommand)]
pub enum SnapshotCommand {
    /// Take a snapshot of a VM. The VM continues afterwards. A snapshot with a name is on disk when
    /// the command returns.
    #[command(after_help = "\
Examples:
  fpagent snapshot create demo before-test
  fpagent snapshot create demo golden --replicas 2 --wait")]
    Create {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        /// Name of the snapshot.
        #[arg(default_value = "", hide_default_value = true)]
        name: String,
        /// Why the snapshot is taken: one line, which `fpagent log` shows.
        #[arg(short, long, value_name = "TEXT")]
        message: Option<String>,
        /// Whether the VM is copied while it runs or while it is paused.
        #[arg(long, value_enum, default_value_t)]
        mode: Mode,
        /// Number of hosts that hold the snapshot, including the VM's host.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        replicas: Option<u32>,
        /// Wait until the snapshot is on the disks of as many hosts as --replicas asks for.
        #[arg(long)]
        wait: bool,
        /// Return as soon as the snapshot can be forked. Until it is on disk, a crash of its host loses it.
        #[arg(long, conflicts_with = "wait")]
        no_wait: bool,
        #[command(flatten)]
        keep: KeepArgs,
        #[command(flatten)]
        owner: OwnerArg,
        #[command(flatten)]
        change: Change,
    },
    /// List the snapshots that can be forked, and those that were lost.
    #[command(after_help = "\
Examples:
  fpagent snapshot ls -o wide

ADDED is the disk space that the snapshot took when it was captured. FREES is what deleting
only this snapshot would free now. Both are for one copy.")]
    Ls {
        /// Also show the cache of builds. JSON and YAML always have it.
        #[arg(short, long)]
        all: bool,
        /// Also show checkpoints, and the states that undos have left.
        #[arg(long)]
        checkpoints: bool,
    },
    /// Write a snapshot to a file, with its image and layers. The file contains all that was in the guest's memory.
    #[command(after_help = archive::EXPORT_EXAMPLES)]
    Export(archive::ExportArgs),
    /// Read an exported snapshot. It has no network access until a fork gets some with --egress or --allow.
    #[command(after_help = archive::IMPORT_EXAMPLES)]
    Import(archive::ImportArgs),
    /// Show one snapshot.
    #[command(
        after_help = "Examples:\n  fpagent snapshot show golden\n  fpagent snapshot show demo@before-test"
    )]
    Show {
        /// Snapshot: NAME, id, @NAME or VM@NAME.
        #[arg(value_parser = crate::project::vm_name)]
        snapshot: String,
    },
    /// Name a snapshot. A named snapshot is kept when its last fork is deleted.
    #[command(after_help = "Examples:\n  fpagent snapshot tag 01J9ZK3A golden")]
    Tag {
        /// Name or id of the snapshot.
        #[arg(value_parser = crate::project::vm_name)]
        snapshot: String,
        /// New name of the snapshot.
        name: String,
        #[command(flatten)]
        change: Change,
    },
    /// Keep forks of a snapshot ready in advance, so that `fork` takes only a few milliseconds.
    #[command(after_help = "\
Examples:
  fpagent snapshot ready web@golden -n 10
  fpagent snapshot ready golden -n 0      # stop
  fpagent snapshot show golden           # how many are ready")]
    #[command(visible_alias = "warm")]
    Ready {
        /// Name, id or VM@NAME of the snapshot.
        #[arg(value_parser = crate::project::vm_name)]
        snapshot: String,
        /// Number of forks to keep ready on each node that holds the snapshot, 0 to 1000.
        #[arg(short = 'n', long, value_name = "N")]
        count: u32,
        #[command(flatten)]
        change: Change,
    },
    /// Set the number of hosts that hold a snapshot. Missing copies are made, and copies on lost
    /// hosts are replaced. The next build of a template inherits the number.
    #[command(after_help = "\
Examples:
  fpagent snapshot replicate golden --replicas 2
  fpagent snapshot replicate web@golden --replicas 3 --wait
  fpagent snapshot replicate api:stable --all-nodes
  fpagent snapshot show golden           # says replicated when done")]
    Replicate {
        /// Name, id or VM@NAME of the snapshot.
        #[arg(value_parser = crate::project::vm_name)]
        snapshot: String,
        /// Number of hosts. Additional copies are not deleted.
        #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
        #[arg(required_unless_present = "all_nodes")]
        replicas: Option<u32>,
        /// Copy it to all hosts, also to those that join later.
        #[arg(long, conflicts_with = "replicas")]
        all_nodes: bool,
        /// Wait until the snapshot is on the disks of all these hosts.
        #[arg(long)]
        wait: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Delete snapshots. Refused while VMs or snapshots depend on them.
    #[command(
        after_help = "Examples:\n  fpagent snapshot rm before-test\n  fpagent snapshot rm monday tuesday"
    )]
    Rm {
        /// Names or ids of the snapshots.
        #[arg(required = true, value_name = "SNAPSHOT")]
        snapshots: Vec<String>,
        #[command(flatten)]
        change: Change,
    },
}

/// Arguments of `tree`.
#[derive(Debug, Args)]
pub struct TreeArgs {
    /// Show only the descendants of this VM or snapshot.
    #[arg(value_name = "VM|SNAPSHOT", value_parser = crate::project::vm_name)]
    pub root: Option<String>,
    /// Print the source of a diagram.
    #[arg(long, value_enum, value_name = "LANGUAGE")]
    pub format: Option<DiagramLanguage>,
}

#[derive(Debug, Clone, Copy, clap::ValueEnum)]
pub enum DiagramLanguage {
    /// For Graphviz.
    Dot,
    /// For Markdown on GitHub and GitLab.
    Mermaid,
}
