//! Options for the size and the rate limits of VMs, and the arguments of `vm resize`.

use clap::{ArgGroup, Args, value_parser};
use proto::v1::{Rates, ResizeVmRequest};

use super::{Change, choices::nonzero_size, error::ValueError};

/// Help of `vm resize`.
pub const RESIZE_EXAMPLES: &str = "\
Examples:
  fpagent vm resize demo --cpus 2 --memory 4G
  fpagent vm resize demo --disk 20G
  fpagent vm resize demo --disk-iops 500 --disk-rate 50M --network-rate none
  fpagent vm resize demo --max-cpus 8 --max-memory 16G    # only while it is stopped

A running VM changes its CPUs and memory without a boot, within the maxima that `vm show`
prints. A VM without maxima must be stopped for that. Rate limits change in any state.

A disk never shrinks. The guest agent grows ext4, XFS and btrfs: at once in a running VM,
otherwise at the next boot. If the command fails or is interrupted, repeat it.";

/// The value that removes a rate limit.
const NO_LIMIT: &str = "none";

/// Arguments of `vm resize`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("what")
    .required(true)
    .multiple(true)
    .args(["cpus", "memory", "disk", "max_cpus", "max_memory"])
    .args(RateArgs::IDS))]
pub struct ResizeArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    vm: String,
    #[command(flatten)]
    size: SizeArgs,
    #[command(flatten)]
    maxima: MaximaArgs,
    #[command(flatten)]
    rates: RateArgs,
    #[command(flatten)]
    change: Change,
}

impl From<ResizeArgs> for ResizeVmRequest {
    fn from(args: ResizeArgs) -> Self {
        Self {
            vm: args.vm,
            cpus: args.size.cpus.unwrap_or(0),
            memory_bytes: args.size.memory.unwrap_or(0),
            disk_bytes: args.size.disk.unwrap_or(0),
            max_cpus: args.maxima.max_cpus.unwrap_or(0),
            max_memory_bytes: args.maxima.max_memory.unwrap_or(0),
            rates: args.rates.rates(),
            request_id: args.change.id(),
        }
    }
}

/// Changes the size that a VM has, or that forks inherit.
#[derive(Debug, Args)]
pub struct SizeArgs {
    /// New number of virtual CPUs, within the maximum [default: unchanged].
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub cpus: Option<u32>,
    /// New memory size, such as 4G, within the maximum [default: unchanged].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub memory: Option<u64>,
    /// New total size of the disk, such as 20G. A disk never shrinks [default: unchanged].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub disk: Option<u64>,
}

/// The largest size that a VM and its forks can take without a boot.
#[derive(Debug, Args)]
pub struct MaximaArgs {
    /// Most virtual CPUs that the VM and its forks can get without a boot.
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    pub max_cpus: Option<u32>,
    /// Most memory that the VM and its forks can get without a boot, such as 8G.
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub max_memory: Option<u64>,
}

/// Rate limits. As in the API, 0 removes a limit.
#[derive(Debug, Args)]
pub struct RateArgs {
    /// Limit for each VM's disk operations a second, reads and writes together.
    #[arg(long, value_name = "N|none", value_parser = operation_rate)]
    disk_iops: Option<u64>,
    /// Limit for each VM's disk bytes a second, read and written together, such as 50M.
    #[arg(long, value_name = "SIZE|none", value_parser = byte_rate)]
    disk_rate: Option<u64>,
    /// Limit for each VM's network bytes (not bits) a second, in each direction, such as 10M.
    #[arg(long, value_name = "SIZE|none", value_parser = byte_rate)]
    network_rate: Option<u64>,
}

impl RateArgs {
    /// The ids of the options, for groups.
    pub(super) const IDS: [&str; 3] = ["disk_iops", "disk_rate", "network_rate"];

    /// True if the command line has one of these options.
    pub fn is_stated(&self) -> bool {
        self.disk_iops.is_some() || self.disk_rate.is_some() || self.network_rate.is_some()
    }

    /// Converts the options for the API.
    pub fn rates(&self) -> Option<Rates> {
        self.is_stated().then_some(Rates {
            disk_operations: self.disk_iops,
            disk_bytes: self.disk_rate,
            network_bytes: self.network_rate,
        })
    }
}

/// Refuses 0, which could mean both "nothing" and "no limit".
fn operation_rate(text: &str) -> Result<u64, ValueError> {
    if text == NO_LIMIT {
        return Ok(0);
    }
    text.parse()
        .ok()
        .filter(|rate| *rate > 0)
        .ok_or(ValueError::OperationRate)
}

/// Like [`operation_rate`]. Also takes the form that `vm show` prints.
fn byte_rate(text: &str) -> Result<u64, ValueError> {
    if text == NO_LIMIT {
        return Ok(0);
    }
    nonzero_size(text.strip_suffix("/s").unwrap_or(text)).or(Err(ValueError::ByteRate))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_word_none_removes_a_limit() {
        assert_eq!(operation_rate("500"), Ok(500));
        assert_eq!(byte_rate("2M"), Ok(2 << 20));
        assert_eq!(byte_rate("2M/s"), Ok(2 << 20));
        assert_eq!([operation_rate("none"), byte_rate("none")], [Ok(0), Ok(0)]);

        for wrong in ["", "0", "-1", "100mbit"] {
            assert_eq!(operation_rate(wrong), Err(ValueError::OperationRate));
            assert_eq!(byte_rate(wrong), Err(ValueError::ByteRate));
        }
    }
}
