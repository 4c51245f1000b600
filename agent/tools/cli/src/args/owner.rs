//! Arguments of `share`, `unshare` and `quota`, and the option `--owner`.

use clap::{ArgGroup, Args, Subcommand, ValueEnum};
use units::parse_size;

use super::{Change, resources::RateArgs};

/// Help of `share`.
pub const SHARE_EXAMPLES: &str = "\
Examples:
  fpagent share image tiny --with everyone
  fpagent share snapshot golden --with team-b
  fpagent share vm web --with ann
  fpagent share vm web --with ann --stop
  fpagent share volume work --with ann --writable

The other owner sees the object as OWNER/NAME or by its name, and can use it as far as its
role allows: create VMs from an image, fork a snapshot or a VM, and run programs in a VM.
Only the owner and administrators can change, delete or share it. Sharing a snapshot or a
VM reveals everything in its memory and on its disk, including secrets. A shared volume is
found only as OWNER/NAME, and is read-only without --writable.";

/// Help of `unshare`.
pub const UNSHARE_EXAMPLES: &str = "\
Examples:
  fpagent unshare vm web --with ann
  fpagent unshare image tiny --with everyone

The same as `share --stop`: consoles, programs and ports that are open in the VM are
closed. Objects made from it are kept.";

/// Help of `quota`.
pub const QUOTA_EXAMPLES: &str = "\
Examples:
  fpagent quota set ann --vms 20 --cpus 8 --memory 16G --disk 200G --snapshots 50 --images 5
  fpagent quota ls
  fpagent quota show ann
  fpagent quota rm ann

CPUs and memory count only for running and paused VMs. Disks count for all VMs, at the
size that guests see, and volumes with their size limits. Rate limits apply to each VM of
the owner, also to running ones; a VM can have lower limits, but no higher ones. A new quota
deletes nothing, even if the owner already exceeds it. Without a quota there is no limit.";

#[derive(Debug, Clone, Args)]
pub struct OwnerArg {
    /// Owner to act for; only for administrators [default: the caller's owner].
    #[arg(
        long,
        value_name = "OWNER",
        default_value = "",
        hide_default_value = true
    )]
    pub owner: String,
}

/// Kinds of objects that can be shared.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Shared {
    /// An image.
    Image,
    /// An application layer.
    Layer,
    /// A snapshot.
    Snapshot,
    /// A VM.
    Vm,
    /// A volume.
    Volume,
}

/// Arguments of `share`.
#[derive(Debug, Args)]
pub struct ShareArgs {
    #[command(flatten)]
    pub grant: GrantArgs,
    /// Stop sharing: consoles, programs and ports that are open in the VM are closed. Objects made
    /// from it are kept.
    #[arg(long)]
    pub stop: bool,
    /// Let the other owner change the files of a volume. To take that back, share it again without this option.
    #[arg(long, conflicts_with = "stop")]
    pub writable: bool,
}

/// The object and the other owner, for `share` and `unshare`.
#[derive(Debug, Args)]
pub struct GrantArgs {
    /// Kind of the object.
    #[arg(value_enum)]
    pub kind: Shared,
    /// Name or id of the object.
    #[arg(value_parser = crate::project::vm_name)]
    pub name: String,
    /// The other owner, or `everyone`.
    #[arg(long, value_name = "OWNER")]
    pub with: String,
    #[command(flatten)]
    pub change: Change,
}

/// Subcommands of `quota`.
#[derive(Debug, Subcommand)]
pub enum QuotaCommand {
    /// Set the quota of an owner. Limits that are not given stay unchanged.
    #[command(after_help = "\
Examples:
  fpagent quota set ann --vms 20 --memory 16G
  fpagent quota set ann --snapshot-space 100G
  fpagent quota set ann --volumes 10 --volume-space 500G
  fpagent quota set ann --disk-iops 2000 --disk-rate 100M --network-rate 20M
  fpagent quota set ci --images 0")]
    Set(Box<SetArgs>),
    /// List the usage and the quotas of all owners.
    #[command(after_help = "Examples:\n  fpagent quota ls -o json")]
    Ls,
    /// Show the usage and the quota of one owner.
    #[command(after_help = "Examples:\n  fpagent quota show\n  fpagent quota show ann")]
    Show {
        /// Name of the owner [default: the caller's owner].
        #[arg(default_value = "", hide_default_value = true)]
        owner: String,
    },
    /// Remove the quota of an owner.
    #[command(after_help = "Examples:\n  fpagent quota rm ann")]
    Rm {
        /// Name of the owner.
        owner: String,
        #[command(flatten)]
        change: Change,
    },
}

/// Arguments of `quota set`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("limits")
    .required(true)
    .multiple(true)
    .args(["vms", "cpus", "memory", "disk", "snapshots", "images", "volumes"])
    .args(["snapshot_space", "image_space", "volume_space"])
    .args(RateArgs::IDS))]
pub struct SetArgs {
    /// Name of the owner.
    pub owner: String,
    /// The limits to set.
    #[command(flatten)]
    pub amounts: AmountArgs,
    #[command(flatten)]
    pub rates: RateArgs,
    #[command(flatten)]
    pub change: Change,
}

/// The limits for all objects of an owner together.
#[derive(Debug, Args)]
pub struct AmountArgs {
    /// Number of VMs, in any state.
    #[arg(long, value_name = "N")]
    pub vms: Option<u64>,
    /// Virtual CPUs of running and paused VMs.
    #[arg(long, value_name = "N")]
    pub cpus: Option<u64>,
    /// Memory of running and paused VMs, such as 16G.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub memory: Option<u64>,
    /// Disk size of all VMs, such as 200G.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub disk: Option<u64>,
    /// Number of snapshots, including those that belong to forks and suspended VMs.
    #[arg(long, value_name = "N")]
    pub snapshots: Option<u64>,
    /// Number of images.
    #[arg(long, value_name = "N")]
    pub images: Option<u64>,
    /// Disk space of all snapshots, such as 100G. When it is used up, VMs can no longer be
    /// captured; existing snapshots can still be forked.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub snapshot_space: Option<u64>,
    /// Size of all images, such as 200G. A layer that several of them share counts once.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub image_space: Option<u64>,
    /// Number of volumes.
    #[arg(long, value_name = "N")]
    pub volumes: Option<u64>,
    /// Sum of the size limits of all volumes, such as 500G.
    #[arg(long, value_name = "SIZE", value_parser = parse_size)]
    pub volume_space: Option<u64>,
}
