//! Arguments of `dev`.

use std::ffi::OsString;

use clap::Args;

pub const EXAMPLES: &str = "\
Examples:
  fpagent dev -- python manage.py makemigrations
  fpagent dev              # prints the addresses, and keeps sending changes
  fpagent dev --restart    # starts the entry point again
  fpagent dev --fresh      # a new machine, without this one's data
  fpagent undo .           # in other commands, . is this worktree's VM
  fpagent dev --rm

The file forkypig.toml describes the machine. Without one, this command prints an example.

The command sees the files that Git tracks or does not ignore, and its changes to them come
back. `fpagent apply --undo .` takes them back. The exit code is the command's own, but
not 0 if `refresh` has failed.";

#[derive(Debug, Args)]
pub struct DevArgs {
    /// End the entry point or the services, and start them again. The machine and its data stay.
    #[arg(long, group = "machine")]
    pub restart: bool,
    /// Replace the machine with one that has none of its data. Its changes to files come back first.
    #[arg(long, group = "machine")]
    pub fresh: bool,
    /// Build again with the newest base images, and replace the machine. Only its volumes and what `keep` names are carried over.
    #[arg(long, group = "machine")]
    pub rebuild: bool,
    /// Delete the machine, and the snapshot of the previous one. Its changes to files come back first.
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
    /// For test fixtures: fork a stack with the worktree's files, print its addresses as JSON, and delete it at the first
    /// line of standard input, or at its end. The line `keep` keeps it for an hour. SNAPSHOT is from the JSON of an earlier stack.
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
