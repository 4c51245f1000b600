//! Arguments of `bench`.

use std::time::Duration;

use clap::{Args, ValueEnum, value_parser};
use units::parse_duration;

use super::choices::nonzero_size;

pub const EXAMPLES: &str = "\
Examples:
  fpagent bench
  fpagent bench --image debian --node node2 --memory 8G --fill 4G
  fpagent bench --guest idle --forks 500 -o json

Boots an idle and a busy guest on one node, and forks them. This loads the node for about two
minutes. All is deleted at the end, or within a minute if this command is killed.

PAUSE is the time for which the parent is paused. A fork RUNS when QEMU has resumed it, and
ANSWERS when its first command has returned. MEMORY is what each fork then shares with no other.

\"speed\" compares how long a fork and its parent take to fill new memory. For \"sustained\", each
client makes a fork, runs a command in it and deletes it, again and again. The backlog is the
longest time that a snapshot of the writing parent has waited for the disk meanwhile.";

#[derive(Debug, Args)]
pub struct BenchArgs {
    /// Image to boot. It needs the guest agent, and for the busy guest sh, dd, mkdir, mount and sleep
    /// [default: tiny, or the only image].
    #[arg(long)]
    pub image: Option<String>,
    /// Node to measure [default: the least loaded one].
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Measure only this guest.
    #[arg(long, value_enum)]
    pub guest: Option<Workload>,
    /// Memory size of the guests.
    #[arg(long, value_name = "SIZE", default_value = "1G", value_parser = nonzero_size)]
    pub memory: u64,
    /// Memory that the busy guest fills, and then keeps overwriting [default: a quarter of --memory].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub fill: Option<u64>,
    /// Number of single forks of each guest after its first, and of its snapshot.
    #[arg(long, value_name = "N", default_value_t = 9, value_parser = value_parser!(u32).range(..=1000))]
    pub rounds: u32,
    /// Number of forks at once; 0 leaves this step out.
    #[arg(long, value_name = "N", default_value_t = 100, value_parser = value_parser!(u32).range(..=1000))]
    pub forks: u32,
    /// Time for which the busy guest is forked without a pause. 0s leaves this step out, and the speed of a fork.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_duration)]
    pub sustain: Duration,
}

/// What a guest does while it is forked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Workload {
    /// Does nothing.
    Idle,
    /// Writes up to 80 MiB/s to its memory. Stops just before the many forks, which would all go on writing.
    Busy,
}

impl Workload {
    pub fn name(self) -> &'static str {
        match self {
            Self::Idle => "idle",
            Self::Busy => "busy",
        }
    }
}
