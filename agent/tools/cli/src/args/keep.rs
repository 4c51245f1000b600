//! Arguments of `keep` and `lease`, and the options `--ttl` and `--lease`.

use std::time::Duration;

use clap::{Args, Subcommand, ValueEnum};
use proto::v1::{Keep, keep::HowLong};

use super::{Change, common::timeout as longer_than_nothing, owner::OwnerArg};

/// Help of `keep`.
pub const KEEP_EXAMPLES: &str = "\
Examples:
  fpagent keep vm demo --ttl 30m
  fpagent keep snapshot golden --ttl 7d
  fpagent keep vm demo --forever

When its time is over, a VM is deleted with its disk, even while it runs. A snapshot loses
its name, and is deleted with its last fork.";

/// Help of `lease`.
pub const LEASE_EXAMPLES: &str = "\
Examples:
  lease=$(fpagent lease create --ttl 1m -o json | jq -r .id)
  trap \"fpagent lease end $lease\" EXIT
  fpagent fork golden -n 20 --lease $lease
  fpagent lease renew $lease

When a lease ends, everything created under it is deleted. A lease ends with `lease end`,
or when it was not renewed for the time of --ttl. So a client that crashes leaves nothing
behind.";

/// The options `--ttl` and `--lease`: how long a new object is kept.
#[derive(Debug, Clone, Args)]
pub struct KeepArgs {
    /// Delete the object after this time, such as 30m or 2h: a VM even while it runs, and a snapshot once no fork needs
    /// it [default: never].
    #[arg(long, value_name = "TIME", value_parser = longer_than_nothing)]
    pub ttl: Option<Duration>,
    /// Delete the object when this lease ends.
    #[arg(long, value_name = "LEASE", conflicts_with = "ttl")]
    pub lease: Option<String>,
}

impl KeepArgs {
    /// Converts the options for the API. `None` keeps the object until it is deleted.
    pub fn keep(self) -> Option<Keep> {
        let how_long = match (self.ttl, self.lease) {
            (Some(ttl), _) => HowLong::TtlMs(units::millis(ttl)),
            (None, Some(lease)) => HowLong::Lease(lease),
            (None, None) => return None,
        };
        Some(Keep {
            how_long: Some(how_long),
        })
    }
}

/// Kinds of objects for `keep`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum KeepKind {
    /// A snapshot.
    Snapshot,
    /// A VM.
    Vm,
}

/// Arguments of `keep`.
#[derive(Debug, Args)]
pub struct KeepCommand {
    /// Kind of the object.
    #[arg(value_enum)]
    pub kind: KeepKind,
    /// Name or id of the object.
    #[arg(value_parser = crate::project::vm_name)]
    pub name: String,
    #[command(flatten)]
    pub keep: KeepArgs,
    /// Keep the object until it is deleted.
    #[arg(long, conflicts_with_all = ["ttl", "lease"], required_unless_present_any = ["ttl", "lease"])]
    pub forever: bool,
    #[command(flatten)]
    pub change: Change,
}

/// Subcommands of `lease`.
#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Create a lease.
    #[command(after_help = "Examples:\n  fpagent lease create --ttl 1m -o json | jq -r .id")]
    Create {
        /// Time after which the lease ends unless it is renewed, 10s to 24h.
        #[arg(long, value_name = "TIME", value_parser = longer_than_nothing)]
        ttl: Duration,
        #[command(flatten)]
        owner: OwnerArg,
        #[command(flatten)]
        change: Change,
    },
    /// List leases.
    #[command(after_help = "Examples:\n  fpagent lease ls")]
    Ls,
    /// Renew a lease for another --ttl.
    #[command(after_help = "Examples:\n  fpagent lease renew 01J9ZK3A")]
    Renew {
        /// Id of the lease.
        lease: String,
    },
    /// End a lease, and delete everything created under it.
    #[command(after_help = "Examples:\n  fpagent lease end 01J9ZK3A")]
    End {
        /// Id of the lease.
        lease: String,
        #[command(flatten)]
        change: Change,
    },
}
