//! Arguments of `group`.

use clap::{Args, Subcommand};

use super::{Change, keep::KeepArgs, owner::OwnerArg};
use crate::args::choices::Mode;

/// Help of `group`.
pub const GROUP_EXAMPLES: &str = "\
Examples:
  fpagent vm create db --group app --image tiny --wait
  fpagent vm create web --group app --image tiny --wait
  fpagent group fork app -n 3
  fpagent group ls
  fpagent group rm app-1 --force

A group is created with its first VM and deleted with its last. Its members live on one
node. Each has a second network card, on a private network of the group: member N has the
address 10.87.0.N there, in every copy. A fork of a single member (`fpagent fork db`)
belongs to no group and has no such network.";

/// Subcommands of `group`.
#[derive(Debug, Subcommand)]
pub enum GroupCommand {
    /// Make copies of a group. All members are captured at the same instant.
    #[command(after_help = "\
Examples:
  fpagent group fork app
  fpagent group fork app -n 3
  fpagent group fork app -n 3 --name try -o json

Without --name, the copies of app are app-1, app-2, …, and their members db-1, web-1, …,
with the next free numbers. With --name try, they are try-1, try-2, … (a single copy is
try), and their members try-1-db, try-1-web, … The exit code is 1 if a copy failed. A copy
fails if any of its members fails.")]
    Fork(Box<GroupForkArgs>),
    /// List all groups.
    #[command(after_help = "Examples:\n  fpagent group ls\n  fpagent group ls -o json")]
    Ls,
    /// Show one group and its members.
    #[command(after_help = "Examples:\n  fpagent group show app")]
    Show {
        /// Name, OWNER/NAME or id of the group.
        group: String,
    },
    /// Delete all members of a group with their disks. Copies of the group are kept.
    #[command(after_help = "Examples:\n  fpagent group rm app-1 --force")]
    Rm {
        /// Name, OWNER/NAME or id of the group.
        group: String,
        /// Also delete running members.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// Arguments of `group fork`.
#[derive(Debug, Args)]
pub struct GroupForkArgs {
    /// Name, OWNER/NAME or id of the group.
    pub group: String,
    /// Number of copies.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1)]
    pub count: u32,
    /// Name of the copy, or prefix of the names of several copies.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub name: String,
    /// Whether members are copied while they run or while they are paused.
    #[arg(long, value_enum, default_value_t)]
    pub mode: Mode,
    #[command(flatten)]
    pub owner: OwnerArg,
    #[command(flatten)]
    pub keep: KeepArgs,
    #[command(flatten)]
    pub change: Change,
}
