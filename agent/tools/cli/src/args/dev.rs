//! Arguments of `dev`.

use std::ffi::OsString;

use clap::Args;

pub const EXAMPLES: &str = "\
Examples:
  fpagent dev -- python manage.py makemigrations
  fpagent dev              # prints the addresses, and keeps sending changes
  fpagent dev --fresh      # starts again from the warm snapshot
  fpagent undo .           # in other commands, . is this worktree's VM
  fpagent dev --rm

The file forkypig.toml describes the machine. Without one, this command prints an example.

The command sees the files that Git tracks or does not ignore, and its changes to them come
back. `fpagent apply --undo .` takes them back. The exit code is the command's own.";

#[derive(Debug, Args)]
pub struct DevArgs {
    /// Replace the machine with a new fork of the warm snapshot, and start its entry point anew. Its changes to files come back first.
    #[arg(long, group = "machine")]
    pub fresh: bool,
    /// Like --fresh, but first build the warm snapshot again, with the newest base images.
    #[arg(long, group = "machine")]
    pub rebuild: bool,
    /// Delete the machine. Its changes to files come back first.
    #[arg(long, group = "machine", conflicts_with = "command")]
    pub rm: bool,
    /// Write conflict markers into files that were changed both here and in the machine.
    #[arg(long, group = "conflict")]
    pub markers: bool,
    /// In a conflict, keep the worktree's version.
    #[arg(long, group = "conflict")]
    pub ours: bool,
    /// In a conflict, take the machine's version.
    #[arg(long, group = "conflict")]
    pub theirs: bool,
    /// For test fixtures: fork a stack with the worktree's files, print its addresses as JSON, and delete it when standard
    /// input ends. The line `keep` keeps it for an hour. SNAPSHOT is from the JSON of an earlier stack.
    #[arg(
        long,
        group = "machine",
        value_name = "SNAPSHOT",
        conflicts_with = "command"
    )]
    pub stack: Option<Option<String>>,
    /// Program to run, with its arguments.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<OsString>,
}
