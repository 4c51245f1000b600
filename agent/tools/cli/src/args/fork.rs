//! Arguments of `fork`.

use clap::Args;
use proto::v1;

use super::{
    Change,
    choices::Mode,
    common::{Queue, label},
    device::DeviceArgs,
    gateway::SleepAfter,
    guest::{SecretArg, secret},
    keep::KeepArgs,
    layer::LayerArgs,
    owner::OwnerArg,
    resources::{RateArgs, SizeArgs},
    volume::ForkVolumeArgs,
};

/// Help of `fork`.
pub const FORK_EXAMPLES: &str = "\
Examples:
  fpagent fork demo
  fpagent fork demo -n 10 --name worker
  fpagent fork demo -n 30 --spread
  fpagent fork @golden --node node2
  fpagent fork web -n 6 --spread --where disk=ssd --apart-from db
  fpagent fork web -n 3 --label app=web --apart-from app=web     # each on another node
  fpagent fork web@warm --layer /srv/app=v2
  fpagent fork @golden --volume /work=work --volume /data=samples:ro
  fpagent fork @golden --cpus 2 --memory 4G --disk 20G --network-rate 10M
  fpagent fork demo@before-test --paused
  fpagent fork @golden --boot-disk
  fpagent fork @golden --name work --checkpoints
  fpagent fork demo -n 3 --set role=worker --secret token=@token.txt
  fpagent fork @golden -n 3 -o json

One fork gets exactly the name NAME; several get NAME-1 to NAME-N. The exit code is 1 if
any fork failed.

Forks inherit size and rate limits. --cpus and --memory need a source with maxima: a
template, or a VM that was created with --max-cpus and --max-memory.

--where and --apart-from are checked now and not remembered. Without --node and --spread,
the forks then go to the matching node that has to fetch the least data.

In a fork, `fpguest get` prints the values of --set and --secret. Everyone who can see the
VM can see its settings. Secrets reach only the guest. A secret is the exact content of
its file, including a final newline.";

/// Restricts the nodes on which a command may place VMs.
#[derive(Debug, Clone, Args)]
pub struct ConstraintArgs {
    /// Use only nodes with this label. Repeatable: the node must have all of them.
    #[arg(long = "where", value_name = "KEY=VALUE", value_parser = label)]
    pub node_labels: Vec<(String, String)>,
    /// Avoid nodes that have this VM, or any VM with this label; repeatable.
    ///
    /// If the new VMs have the label themselves (--label), each node takes at most one of them.
    #[arg(long, value_name = "VM|KEY=VALUE", value_parser = crate::project::vm_name)]
    pub apart_from: Vec<String>,
}

impl From<ConstraintArgs> for v1::Constraints {
    fn from(args: ConstraintArgs) -> Self {
        Self {
            node_labels: args.node_labels.into_iter().collect(),
            apart_from: args.apart_from,
        }
    }
}

/// Arguments of `fork`.
#[derive(Debug, Args)]
pub struct ForkArgs {
    /// VM to fork, or a snapshot: VM@SNAPSHOT, @SNAPSHOT or VM~N.
    #[arg(value_parser = crate::project::vm_name)]
    pub parent: String,
    /// Number of forks.
    #[arg(short = 'n', long, value_name = "N", default_value_t = 1)]
    pub count: u32,
    /// Name of the fork, or prefix of the names of several forks [default: the parent's name and a
    /// number].
    #[arg(long, default_value = "", hide_default_value = true)]
    pub name: String,
    /// Name or number of the node for the forks [default: the node that has the parent].
    ///
    /// The node first fetches the data that it lacks.
    #[arg(
        long,
        value_name = "NODE",
        default_value = "",
        hide_default_value = true
    )]
    pub node: String,
    /// Spread the forks evenly over all suitable nodes: first over zones (the node label `zone`),
    /// then over nodes.
    #[arg(long, conflicts_with = "node")]
    pub spread: bool,
    #[command(flatten)]
    pub constraints: ConstraintArgs,
    #[command(flatten)]
    pub policy: super::egress::EgressArgs,
    #[command(flatten)]
    pub size: SizeArgs,
    #[command(flatten)]
    pub rates: RateArgs,
    #[command(flatten)]
    pub checkpoints: super::history::CheckpointArgs,
    #[command(flatten)]
    pub volumes: ForkVolumeArgs,
    #[command(flatten)]
    pub layers: LayerArgs,
    #[command(flatten)]
    pub devices: DeviceArgs,
    /// Whether the parent is copied while it runs or while it is paused.
    #[arg(long, value_enum, default_value_t)]
    pub mode: Mode,
    /// Leave the forks paused.
    #[arg(long)]
    pub paused: bool,
    /// Boot the snapshot's disk in place of loading its memory, such as after an upgrade of QEMU.
    ///
    /// The forks have the snapshot's files, but none of its processes.
    #[arg(long, conflicts_with = "paused")]
    pub boot_disk: bool,
    /// Label of each fork; repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    pub labels: Vec<(String, String)>,
    /// Setting for the guests of the forks; repeatable.
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = label)]
    pub settings: Vec<(String, String)>,
    /// Secret for the guests of the forks, read from a file, or from standard input with KEY=@-;
    /// repeatable.
    #[arg(long = "secret", value_name = "KEY=@FILE", value_parser = secret)]
    pub secrets: Vec<SecretArg>,
    #[command(flatten)]
    pub keep: KeepArgs,
    #[command(flatten)]
    pub sleep: SleepAfter,
    #[command(flatten)]
    pub queue: Queue,
    #[command(flatten)]
    pub owner: OwnerArg,
    #[command(flatten)]
    pub change: Change,
}
