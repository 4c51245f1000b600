//! Arguments of `limit isolation`.

use clap::{ArgGroup, Args, ValueEnum};
use proto::v1;

use super::common::Change;

pub const ISOLATION_EXAMPLES: &str = "\
Examples:
  fpagent limit isolation    # lists the limits
  fpagent limit isolation everyone --nested never --emulation never
  fpagent limit isolation ci --nested on-request
  fpagent limit isolation ci --reset

`everyone` is the default for all owners; `admin` can still ask for what it forbids. A new
cluster has on-request for both, and an upgraded one has always. Existing VMs keep their
vCPUs. With --nested never, an owner cannot fork what may have nested virtualization,
except with --boot-disk.";

/// When an owner's VMs get something that weakens their isolation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum AllowanceArg {
    /// Also without a request.
    Always,
    /// Only on request.
    OnRequest,
    /// Requests are refused.
    Never,
}

impl From<AllowanceArg> for v1::Allowance {
    fn from(allowance: AllowanceArg) -> Self {
        match allowance {
            AllowanceArg::Always => Self::Always,
            AllowanceArg::OnRequest => Self::OnRequest,
            AllowanceArg::Never => Self::Never,
        }
    }
}

/// Arguments of `limit isolation`.
#[derive(Debug, Args)]
#[command(group = ArgGroup::new("parts")
    .multiple(true)
    .requires("owner")
    .args(["nested", "emulation", "reset"]))]
pub struct IsolationArgs {
    /// Name of the owner whose limit is changed, or `everyone`.
    #[arg(requires = "parts")]
    pub owner: Option<String>,
    /// When new VMs get nested virtualization and performance counters. A request is `--nested` of the VM or its node.
    #[arg(long, value_enum, value_name = "WHEN")]
    pub nested: Option<AllowanceArg>,
    /// When VMs run in software emulation, which is no security boundary. A request is `--accel tcg`, or `--node` with a
    /// node that has no KVM. While no node has KVM, on-request needs none.
    #[arg(long, value_enum, value_name = "WHEN")]
    pub emulation: Option<AllowanceArg>,
    /// Remove the owner's own limit. That of `everyone` applies again.
    #[arg(long, conflicts_with_all = ["nested", "emulation"])]
    pub reset: bool,
    #[command(flatten)]
    pub change: Change,
}
