//! Arguments of `vm`.

use std::{path::PathBuf, time::Duration};

use clap::{Args, Subcommand};
use proto::v1;
use units::{millis, parse_processors};

use super::{
    Change,
    build::TinyArg,
    choices::{Accel, HaArg, MachineArg, Restart, accelerator, nonzero_size},
    common::{Queue, label, timeout},
    device::DeviceArgs,
    error::ValueError,
    fork::ConstraintArgs,
    gateway::{ExposeArgs, SleepAfter, SleepArgs},
    guest::{GuestArgs, SecretFrom, WAIT_EXAMPLES, WaitArgs, secret_from},
    keep::KeepArgs,
    layer::{LayerArgs, stacked},
    owner::OwnerArg,
    resources::{MaximaArgs, RESIZE_EXAMPLES, RateArgs, ResizeArgs},
    screen, volume,
};

/// Help of `vm`.
pub const VM_EXAMPLES: &str = "\
Examples:
  fpagent vm create demo --image tiny --cpus 2 --memory 512M --wait
  fpagent vm ls -o wide
  fpagent vm stop demo
  fpagent vm move demo --node host-b
  fpagent vm rm demo demo-1 demo-2 --force";

/// Subcommands of `vm`.
#[derive(Debug, Subcommand)]
pub enum VmCommand {
    /// Create a VM from an image and start it.
    #[command(after_help = "\
Examples:
  fpagent vm create demo --image tiny --wait
  fpagent vm create web --image docker://nginx:stable    # imports the image if it is missing
  fpagent vm create web --image tiny --restart on-failure    # waits 1 s, 2 s, 4 s, … up to 5 min
  fpagent vm create web --image tiny --publish 80 443 --no-egress
  fpagent vm create web2 --image tiny --publish 8080:80    # forwards port 8080 of the node
  fpagent vm create try --image tiny --ttl 2h
  fpagent vm create dev --image tiny --volume /work=work --volume /data=samples:ro
  fpagent vm create job --image tiny --max-cpus 4 --max-memory 4G    # forks can be larger
  fpagent vm create ci --image debian --nested    # the guest can run VMs itself
  fpagent vm create desk --image desktop --memory 2G --screen 1280x800
  fpagent vm create new --cdrom installer.iso --disk 20G    # then: fpagent vnc new
  fpagent vm create pg --image postgres --env POSTGRES_PASSWORD=test -- postgres -c fsync=off
  fpagent vm create db --image tiny --group app    # shares a network with group app
  fpagent vm create job --image tiny --allow-self-fork 39    # the guest may fork its own VM
  fpagent vm create db2 --image tiny --where zone=west --apart-from db1    # restricts the nodes
  fpagent vm create demo --image tiny --cpus 2 --memory 1G --disk 4G --node host-b \\
      --label team=blue")]
    Create(Box<CreateArgs>),
    /// List all VMs.
    #[command(after_help = "Examples:\n  fpagent vm ls\n  fpagent vm ls -o json")]
    Ls,
    /// Show one VM.
    #[command(after_help = "Examples:\n  fpagent vm show demo")]
    Show {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
    },
    /// Wait until a VM runs, is ready, has ended, or accepts connections.
    #[command(after_help = WAIT_EXAMPLES)]
    Wait(WaitArgs),
    /// Start a stopped or failed VM from its disk.
    #[command(after_help = "Examples:\n  fpagent vm start demo")]
    Start(PowerArgs),
    /// Shut a VM down. Its programs can save their work, and its files are kept.
    ///
    /// Presses the power button. A paused or suspended VM is resumed first. If the guest has not
    /// shut down after 45 s, the command ends the VM, and says what may be lost.
    #[command(after_help = "Examples:\n  fpagent vm stop demo\n  fpagent vm stop demo --force")]
    Stop {
        /// The VM, and how to wait.
        #[command(flatten)]
        power: PowerArgs,
        /// End the VM at once. Data that the guest has not written to disk is lost.
        #[arg(long)]
        force: bool,
    },
    /// Pause a VM.
    #[command(after_help = "Examples:\n  fpagent vm pause demo")]
    Pause(PowerArgs),
    /// Resume a paused or suspended VM.
    #[command(after_help = "\
Examples:
  fpagent vm resume demo
  fpagent vm resume demo --queue 5m
  fpagent vm resume demo --boot-disk")]
    Resume {
        #[command(flatten)]
        power: PowerArgs,
        #[command(flatten)]
        queue: Queue,
        /// Boot a suspended VM's disk in place of loading its memory, such as after an upgrade of QEMU.
        ///
        /// Its processes are lost. If the boot fails, the VM stays suspended.
        #[arg(long)]
        boot_disk: bool,
    },
    /// Shut a VM down as `vm stop` does, and start it from its disk.
    #[command(after_help = "Examples:\n  fpagent vm restart demo")]
    Restart(PowerArgs),
    /// Change the CPUs, the memory, the disk size or the rate limits of a VM.
    #[command(after_help = RESIZE_EXAMPLES)]
    Resize(ResizeArgs),
    /// Let everybody reach a port of a VM through its web address, without a key.
    #[command(after_help = "\
Examples:
  fpagent vm expose web 8000
  fpagent vm expose web 8000 --stop

The address is https://8000-web.DOMAIN/ or http://8000-web.localhost:PORT/, at each node
that runs with --http. Forks do not inherit public ports.")]
    Expose(ExposeArgs),
    /// Change the idle time after which a VM sleeps.
    #[command(
        after_help = "Examples:\n  fpagent vm sleep web --after 10m\n  fpagent vm sleep web --never"
    )]
    Sleep(SleepArgs),
    /// Show or change what a VM may connect to.
    #[command(after_help = super::egress::EGRESS_EXAMPLES)]
    Egress(super::egress::SetEgressArgs),
    /// List the connections that a VM was allowed and refused, with the rule.
    #[command(after_help = super::egress::CONNECTIONS_EXAMPLES)]
    Connections(super::egress::ConnectionsArgs),
    /// Reset a VM to a snapshot: memory, devices and disk. The VM's later changes are lost.
    #[command(after_help = "\
Examples:
  fpagent snapshot create demo before-test
  fpagent vm reset demo --to before-test
  fpagent vm reset demo --to @golden --paused
  fpagent vm reset demo --to @golden --boot-disk

The snapshot must be of a VM with the same image, machine type, and size or maxima.
Its disk may be smaller. The files in volumes are not reset. If the reset fails, the VM
continues unchanged.")]
    Reset {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        /// Snapshot to reset to: SNAPSHOT, @SNAPSHOT or VM@SNAPSHOT.
        #[arg(long, value_name = "SNAPSHOT", value_parser = crate::project::vm_name)]
        to: String,
        /// Leave the VM paused.
        #[arg(long)]
        paused: bool,
        /// Boot the snapshot's disk in place of loading its memory, such as after an upgrade of QEMU.
        ///
        /// A running VM ends before the boot, so it does not continue if the boot fails.
        #[arg(long, conflicts_with = "paused")]
        boot_disk: bool,
        #[command(flatten)]
        change: Change,
    },
    /// Save the state of a VM to disk and end its process. `vm resume` continues it, also after a
    /// reboot of the host.
    #[command(after_help = "\
Examples:
  fpagent vm suspend demo
  fpagent vm resume demo

`vm stop --force` discards the saved state of a suspended VM. `vm start` then boots it from
its disk.")]
    Suspend {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        #[command(flatten)]
        change: Change,
    },
    /// Move a VM to another node, with its memory and disk.
    #[command(after_help = "\
Examples:
  fpagent vm move demo
  fpagent vm move demo --node host-b

The VM is copied while it runs, and is paused briefly at the end; the answer says for how
long. Commands, copies and consoles continue, but forwarded or published connections are
closed. If the move fails, the VM continues on its node. Stopped and suspended VMs can be
moved, too.")]
    Move {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        /// Name or number of the target node [default: the most suitable other node].
        #[arg(
            long,
            value_name = "NODE",
            default_value = "",
            hide_default_value = true
        )]
        node: String,
        #[command(flatten)]
        change: Change,
    },
    /// Protect a VM against the loss of its host: scheduled snapshots and automatic restore.
    #[command(
        group = clap::ArgGroup::new("what").required(true).multiple(true).args(["snapshot_every", "ha"]),
        after_help = "\
Examples:
  fpagent vm protect demo --ha restore
  fpagent vm protect demo --snapshot-every 5m --keep 3 --replicas 2
  fpagent vm protect demo --snapshot-every off
  fpagent vm protect demo --ha off
  fpagent snapshot ls -o wide

With --ha restore, another node restores the VM when its host is lost, from the newest
snapshot that is on another host. A VM without a schedule gets a snapshot every minute,
and each snapshot goes to at least two hosts. The schedule stays after --ha off.
`vm show -o wide` prints the age of that snapshot, and after a restore how much was lost.
A host that is cut off from the cluster pauses such a VM after 6 s, and resumes it later
unless it was restored elsewhere meanwhile.

Older snapshots beyond --keep are deleted once newer ones are on as many hosts as
--replicas asks for. A snapshot that is given a name (`snapshot tag`) is kept. All others
are deleted with the VM, also after `off`.")]
    Protect {
        /// Name or id of the VM.
        #[arg(value_parser = crate::project::vm_name)]
        vm: String,
        /// Take a snapshot at this interval while the VM runs, such as 5m (at least 10s); `off`
        /// stops the schedule.
        #[arg(long, value_name = "TIME|off", value_parser = every)]
        snapshot_every: Option<Every>,
        #[command(flatten)]
        kept: ScheduledArgs,
        /// What to do with the VM when its host is lost.
        #[arg(long, value_enum)]
        ha: Option<HaArg>,
        #[command(flatten)]
        change: Change,
    },
    /// Delete VMs with their disks. Forks of them are kept.
    #[command(
        after_help = "Examples:\n  fpagent vm rm demo\n  fpagent vm rm demo-1 demo-2 demo-3 --force"
    )]
    Rm {
        /// Names or ids of the VMs.
        #[arg(required = true, value_name = "VM", value_parser = crate::project::vm_name)]
        vms: Vec<String>,
        /// Also delete running VMs.
        #[arg(long)]
        force: bool,
        #[command(flatten)]
        change: Change,
    },
}

/// Value of `--snapshot-every`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Every {
    /// No scheduled snapshots.
    Off,
    /// The interval.
    Time(Duration),
}

fn every(text: &str) -> Result<Every, ValueError> {
    match text {
        "off" => Ok(Every::Off),
        time => timeout(time).map(Every::Time),
    }
}

/// How many scheduled snapshots are kept, and on how many hosts.
#[derive(Debug, Clone, Args)]
pub struct ScheduledArgs {
    /// Number of scheduled snapshots to keep [default: unchanged, at first 3].
    #[arg(long, value_name = "N", requires = "snapshot_every", value_parser = clap::value_parser!(u32).range(1..))]
    pub keep: Option<u32>,
    /// Number of hosts that hold each scheduled snapshot [default: unchanged, at first as for a named snapshot,
    /// usually 2; at least 2 with --ha restore].
    #[arg(long, value_name = "N", requires = "snapshot_every", value_parser = clap::value_parser!(u32).range(1..))]
    pub replicas: Option<u32>,
}

impl ScheduledArgs {
    /// Converts the options to the schedule of the API. Returns `None` without an interval.
    pub fn schedule(&self, every: Option<Every>) -> Option<v1::SnapshotSchedule> {
        match every {
            None | Some(Every::Off) => None,
            Some(Every::Time(every)) => Some(v1::SnapshotSchedule {
                every_ms: millis(every),
                keep: self.keep.unwrap_or_default(),
                replicas: self.replicas.unwrap_or_default(),
                next_at: None,
            }),
        }
    }
}

/// Arguments of `vm create`.
#[derive(Debug, Args)]
pub struct CreateArgs {
    /// Name of the VM, unique among the VMs of its owner.
    pub name: String,
    /// Name or id of the image, or a container image, which is imported if it is missing: docker://REGISTRY/NAME:TAG,
    /// docker-archive:FILE, oci:DIR or oci-archive:FILE.
    #[arg(
        long,
        required_unless_present = "cdrom",
        default_value = "",
        hide_default_value = true
    )]
    pub image: String,
    /// Boot this CD or DVD with an empty disk, plain hardware and a screen. Imports it if it is missing. Once the disk
    /// has a system, that boots instead.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["image", "pull"])]
    pub cdrom: Option<PathBuf>,
    /// Give the VM a screen of this size, a keyboard and a pointer. Forks inherit them.
    #[arg(long, value_name = "WIDTHxHEIGHT", value_parser = screen::size)]
    pub screen: Option<v1::ScreenSize>,
    /// Ask the registry for the container image, also if it was pulled before.
    #[arg(long)]
    pub pull: bool,
    /// Number of virtual CPUs.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub cpus: u32,
    /// Memory size, such as 256M or 2G [default: 256M; 1G for an image that boots from its disk].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub memory: Option<u64>,
    /// Total size of the disk, such as 2G [default: the size of the image's disk; 16G with a CD].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub disk: Option<u64>,
    #[command(flatten)]
    pub maxima: MaximaArgs,
    /// Mount a volume at a path of the guest, read-only with :ro; repeatable. Forks share it.
    #[arg(long = "volume", value_name = volume::MOUNT, value_parser = volume::mount)]
    pub volumes: Vec<v1::VolumeMount>,
    /// Name or id of the node [default: the least loaded suitable node].
    #[arg(long, default_value = "", hide_default_value = true)]
    pub node: String,
    #[command(flatten)]
    pub constraints: ConstraintArgs,
    #[command(flatten)]
    pub layers: LayerArgs,
    #[command(flatten)]
    pub devices: DeviceArgs,
    /// Group to put the VM into; created with its first VM.
    ///
    /// The members of a group live on one node, share a private network, and are forked together.
    #[arg(
        long,
        value_name = "GROUP",
        default_value = "",
        hide_default_value = true
    )]
    pub group: String,
    /// Machine type [default: microvm; q35 with a screen, or for an image that boots from its disk].
    #[arg(long, value_enum)]
    pub machine: Option<MachineArg>,
    /// Accelerator that runs the guest's code. Software emulation is no security boundary.
    #[arg(long, value_enum, default_value_t)]
    pub accel: Accel,
    /// CPU model, as QEMU names it [default: the best of the accelerator].
    /// With `portable`, snapshots of the VM also run on other CPUs of the same vendor.
    #[arg(
        long,
        value_name = "MODEL",
        default_value = "",
        hide_default_value = true
    )]
    pub cpu_model: String,
    /// Keep nested virtualization and performance counters in the CPU model. Both let the guest reach more of the host's
    /// kernel. Forks inherit them.
    #[arg(long)]
    pub nested: bool,
    /// Text to append to the image's kernel command line.
    #[arg(
        long,
        value_name = "TEXT",
        allow_hyphen_values = true,
        default_value = "",
        hide_default_value = true
    )]
    pub cmdline: String,
    /// CPU limit of the VM's process, such as 50% (half a CPU) or 1.5. Each fork gets the same
    /// limit.
    #[arg(long, value_name = "CPUS", value_parser = parse_processors)]
    pub cpu_limit: Option<u32>,
    /// Limit for memory that the VM does not share with its forks, at least 64M. The kernel ends a VM that
    /// exceeds it. Each fork gets the same limit.
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub memory_limit: Option<u64>,
    /// Limit for threads of the VM's process, at least 16. Each fork gets the same limit.
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(16..))]
    pub pids_limit: Option<u32>,
    #[command(flatten)]
    pub rates: RateArgs,
    #[command(flatten)]
    pub checkpoints: super::history::CheckpointArgs,
    /// When to start the VM again after it ended unexpectedly. A guest that reboots is always
    /// started again. Forks inherit the policy.
    #[arg(long, value_enum, value_name = "POLICY", default_value_t)]
    pub restart: Restart,
    /// Take a snapshot at this interval while the VM runs, such as 5m (at least 10s).
    #[arg(long, value_name = "TIME|off", value_parser = every)]
    pub snapshot_every: Option<Every>,
    #[command(flatten)]
    pub kept: ScheduledArgs,
    /// What to do with the VM when its host is lost. `restore` also schedules snapshots, and copies
    /// them to another host: see `vm protect`.
    #[arg(long, value_enum, default_value_t)]
    pub ha: HaArg,
    /// Options for the network and the rights of the guest.
    #[command(flatten)]
    pub guest: GuestArgs,
    /// Options for the first boot.
    #[command(flatten)]
    pub first_boot: FirstBootArgs,
    #[command(flatten)]
    pub tiny: TinyArg,
    /// Label of the VM; repeatable.
    #[arg(long = "label", value_name = "KEY=VALUE", value_parser = label)]
    pub labels: Vec<(String, String)>,
    #[command(flatten)]
    pub keep: KeepArgs,
    #[command(flatten)]
    pub sleep: SleepAfter,
    #[command(flatten)]
    pub queue: Queue,
    #[command(flatten)]
    pub owner: OwnerArg,
    /// Wait until the VM runs, and cloud-init has finished. Without this, the command returns as soon as the VM is
    /// registered.
    #[arg(long)]
    pub wait: bool,
    #[command(flatten)]
    pub change: Change,
}

impl CreateArgs {
    /// Builds the request. `first_boot` has the content of the files that the options name.
    pub fn request(self, first_boot: Option<v1::FirstBoot>) -> v1::CreateVmRequest {
        let ports = &self.guest.publish;
        let publish = ports.iter().map(|port| port.guest.into()).collect();
        let node_ports = ports
            .iter()
            .filter_map(|port| Some((port.guest.into(), port.node?.into())))
            .collect();

        v1::CreateVmRequest {
            first_boot,
            name: self.name,
            image: self.image,
            cpus: self.cpus,
            memory_bytes: self.memory.unwrap_or(0),
            disk_bytes: self.disk.unwrap_or(0),
            max_cpus: self.maxima.max_cpus.unwrap_or(0),
            max_memory_bytes: self.maxima.max_memory.unwrap_or(0),
            default_maxima: false,
            rates: self.rates.rates(),
            checkpoints: self.checkpoints.policy(),
            volumes: self.volumes,
            node: self.node,
            constraints: Some(self.constraints.into()),
            group: self.group,
            layers: stacked(self.layers.layers),
            devices: self.devices.request(),
            machine: self
                .machine
                .map_or(v1::Machine::Unspecified, v1::Machine::from)
                .into(),
            accelerator: accelerator(self.accel).into(),
            cpu_model: self.cpu_model,
            nested: self.nested,
            screen: self.screen,
            cmdline: self.cmdline,
            limits: Some(v1::Limits {
                cpu_percent: self.cpu_limit.unwrap_or(0),
                memory_bytes: self.memory_limit.unwrap_or(0),
                pids: self.pids_limit.unwrap_or(0),
            }),
            restart: v1::RestartPolicy::from(self.restart).into(),
            network: Some(self.guest.network()),
            publish,
            node_ports,
            self_fork: self.guest.allow_self_fork,
            unready: v1::Unready::from(self.guest.unready).into(),
            labels: self.labels.into_iter().collect(),
            wait: self.wait,
            owner: self.owner.owner,
            keep: self.keep.keep(),
            renews_ttl: false,
            sleep_after_ms: self.sleep.millis(),
            queue_ms: self.queue.millis(),
            sandbox: None,
            snapshots: self.kept.schedule(self.snapshot_every),
            on_host_loss: v1::OnHostLoss::from(self.ha).into(),
            request_id: self.change.id(),
        }
    }
}

/// Options for the first boot of a VM. cloud-init applies them, or else the guest's agent.
#[derive(Debug, Default, PartialEq, Eq, Args)]
pub struct FirstBootArgs {
    /// File with public SSH keys that may log in as the system's default user (root without cloud-init); repeatable.
    #[arg(long = "ssh-key", value_name = "FILE")]
    pub ssh_keys: Vec<PathBuf>,
    /// Password of the system's default user: @FILE, or @- for standard input.
    #[arg(long, value_name = "@FILE", value_parser = secret_from)]
    pub password: Option<SecretFrom>,
    /// File with settings or a script for cloud-init. Without cloud-init, only a script.
    #[arg(long, value_name = "FILE")]
    pub user_data: Option<PathBuf>,
    /// Do not install Forky Pig's agent in the guest. `exec`, `cp` and `forward` need it.
    #[arg(long)]
    pub no_agent: bool,
    /// Variable for the programs of a container image; repeatable. Without a value, takes it from the environment.
    #[arg(short, long, value_name = "NAME[=VALUE]")]
    pub env: Vec<String>,
    /// Program that replaces the entry point of a container image. Also removes the image's command.
    #[arg(long, value_name = "PROGRAM")]
    pub entrypoint: Option<String>,
    /// Command that replaces that of a container image.
    #[arg(last = true, value_name = "COMMAND")]
    pub command: Vec<String>,
}

/// Arguments of `vm start`, `stop`, `pause`, `resume` and `restart`.
#[derive(Debug, Args)]
pub struct PowerArgs {
    /// Name or id of the VM.
    #[arg(value_parser = crate::project::vm_name)]
    pub vm: String,
    /// Return at once, without waiting for the VM to reach the state.
    #[arg(long)]
    pub no_wait: bool,
    /// Wait for the VM to reach the state (the default).
    #[arg(long, conflicts_with = "no_wait")]
    pub wait: bool,
    #[command(flatten)]
    pub change: Change,
}
