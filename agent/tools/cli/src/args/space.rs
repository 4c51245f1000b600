//! Arguments of `df` and `prune`.

use std::time::Duration;

use clap::Args;
use units::parse_duration;

pub const DF_EXAMPLES: &str = "\
Examples:
  fpagent df
  fpagent df --verbose --node node2
  fpagent df -o json

SIZE counts each file once. SHARED is the part that several objects use. FREEABLE is what
`prune --node` would free there. Only administrators see the objects of other owners.";

pub const PRUNE_EXAMPLES: &str = "\
Examples:
  fpagent prune --dry-run
  fpagent prune --node node2
  fpagent prune --unused-for 7d

Last copies, requested copies and all that VMs need stay. A node fetches an evicted copy again
when it needs it, and builds repeat evicted steps. Only for administrators.";

#[derive(Debug, Args)]
pub struct DfArgs {
    /// Show only this node.
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// List each image, template, snapshot, VM and volume, and say why it is kept.
    #[arg(short, long)]
    pub verbose: bool,
}

#[derive(Debug, Args)]
pub struct PruneArgs {
    /// Prune only this node.
    #[arg(long, value_name = "NODE")]
    pub node: Option<String>,
    /// Evict only what was not used on its node for this long, such as 12h or 7d.
    #[arg(long, value_name = "TIME", value_parser = parse_duration)]
    pub unused_for: Option<Duration>,
    /// Only show what would be evicted.
    #[arg(long)]
    pub dry_run: bool,
}
