//! The options of `fpagent run`.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use clap::{Args, ValueEnum};
use egress::upstream::UpstreamProxy;
use trust::names;
use units::{parse_duration, parse_size};

use crate::host::{density::MergeMemory, disk_limit::DiskLimit};

/// Format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum LogFormat {
    /// Text for people.
    #[default]
    Text,
    /// One JSON object for each line.
    Json,
}

/// Whether the kernel tracks writes to guests' memory.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum WriteTracking {
    /// If the kernel supports it.
    #[default]
    Auto,
    /// By marks on written pages, as Linux before 6.7 does it. Captures then pause a busy VM up to three times, and VMs
    /// do not use huge pages.
    Marks,
    /// Never. A VM is paused while its memory is copied.
    Off,
}

/// The accelerator of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Accel {
    /// KVM if it can run a vCPU, and otherwise software emulation.
    #[default]
    Auto,
    /// KVM. Fails if the host lacks it.
    Kvm,
    /// Software emulation. KVM is not used.
    Tcg,
}

/// The CPU model of the templates that a node builds.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum TemplateCpu {
    /// All features of this host's CPU.
    #[default]
    Best,
    /// Fewer features, with which the template also runs on other CPUs of the same vendor.
    Portable,
}

impl TemplateCpu {
    /// The CPU model for a VM's request.
    pub fn model(self) -> &'static str {
        match self {
            Self::Best => "",
            Self::Portable => "portable",
        }
    }
}

/// An option that is on or off.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Switch {
    /// On.
    On,
    /// Off.
    Off,
}

/// Minimum of `--transfer-rate`. With less, nodes that fetch large files would take this node for offline.
const LEAST_RATE: u64 = 1 << 20;

/// An invalid value of an option.
#[derive(Debug, thiserror::Error)]
enum OptionError {
    #[error(transparent)]
    Size(#[from] units::ParseError),
    #[error("must be 1M at least")]
    RateTooLow,
    #[error("must be longer than 0s")]
    NoTime,
    #[error("needs a unit, as in 2G")]
    NoUnit,
    #[error("{0:?} is not NODE=HOST:PORT")]
    Peer(String),
    #[error("must be the name of a system call, its number, or ioctl:NUMBER")]
    SystemCall,
    #[error(transparent)]
    Address(#[from] names::NameError),
}

fn parse_rate(text: &str) -> Result<u64, OptionError> {
    match parse_size(text)? {
        less if less < LEAST_RATE => Err(OptionError::RateTooLow),
        rate => Ok(rate),
    }
}

/// Refuses a small number without a unit, which was hardly meant as bytes.
fn parse_reserve(text: &str) -> Result<u64, OptionError> {
    if text
        .parse::<u64>()
        .is_ok_and(|bytes| (1..1 << 20).contains(&bytes))
    {
        return Err(OptionError::NoUnit);
    }
    Ok(parse_size(text)?)
}

/// Refuses 0, with which the cluster would give a node up at its first late heartbeat.
fn parse_timeout(text: &str) -> Result<Duration, OptionError> {
    let time = parse_duration(text)?;
    if time.is_zero() {
        return Err(OptionError::NoTime);
    }
    Ok(time)
}

fn system_call(text: &str) -> Result<String, OptionError> {
    if !qemu::confinement::is_system_call(text) {
        return Err(OptionError::SystemCall);
    }
    Ok(text.to_owned())
}

fn peer(text: &str) -> Result<(String, String), OptionError> {
    let wrong = || OptionError::Peer(text.to_owned());
    let (node, address) = text.split_once('=').ok_or_else(wrong)?;
    names::check_advertised(address)?;
    Ok((node.to_owned(), address.to_owned()))
}

/// Options of `fpagent run`.
#[derive(Debug, Clone, Args)]
pub struct RunOptions {
    /// The data directory that `fpagent init` or `fpagent join` prepared.
    #[arg(long, value_name = "DIR", env = "FPAGENT_DATA_DIR")]
    pub data_dir: PathBuf,
    /// New address on which the agent listens. It is saved for later starts.
    #[arg(long, value_name = "HOST:PORT")]
    pub listen: Option<String>,
    /// New address at which other nodes reach this node. It is saved for later starts. Without this option, a node that
    /// advertised its listen address advertises the new listen address.
    #[arg(long, value_name = "HOST:PORT")]
    pub advertise: Option<String>,
    /// A file with a join token. While the file exists, the agent joins at each start if it is not a member, also after it
    /// has left or was removed, and follows a change of the host's IP address.
    #[arg(long, value_name = "FILE")]
    pub join_token_file: Option<PathBuf>,
    /// Name of the node, if it joins with --join-token-file [default: the host's name, with a random suffix].
    #[arg(long, value_name = "NAME")]
    pub join_name: Option<String>,
    /// Current address of another node, which is given by name or number. Needed once, on one node, when all nodes of a
    /// cluster have new addresses.
    #[arg(long, value_name = "NODE=HOST:PORT", value_delimiter = ',', value_parser = peer)]
    pub peer: Vec<(String, String)>,
    /// The Unix socket for clients on this host. Its mode is 0600.
    #[arg(long, value_name = "PATH", default_value = "/run/fpagent/agent.sock")]
    pub socket: PathBuf,
    /// The options of the HTTP gateway.
    #[command(flatten)]
    pub gateway: gateway::Options,
    /// A file with further options, one a line: NAME = VALUE, as on the command line. Values may be quoted, and # begins
    /// a comment. Options on the command line take precedence.
    #[arg(long, value_name = "FILE")]
    pub config: Option<PathBuf>,
    /// Like --config, for the options that nothing else sets.
    #[arg(long, value_name = "FILE", hide = true)]
    pub defaults: Option<PathBuf>,
    /// Format of log lines. RUST_LOG selects which lines are written.
    #[arg(long, value_enum, default_value_t)]
    pub log_format: LogFormat,
    /// Time without an answer after which another node may replace a voter.
    #[arg(long, value_name = "TIME", default_value = "5m", value_parser = parse_duration, hide = true)]
    pub voter_away: Duration,
    /// Time without an answer from a node after which the requests that need it fail. Must be longer than an
    /// agent takes to restart.
    #[arg(long, value_name = "TIME", default_value = "20s", value_parser = parse_timeout)]
    pub lost_after: Duration,
    /// Time without an answer after which an ephemeral node is removed, unless it holds the last copy of something.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_timeout)]
    pub remove_dead_after: Duration,
    /// Time within which the agent of a newly joined host must start. The host has at least until its token expires.
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = parse_duration, hide = true)]
    #[arg(alias = "newcomer-patience")]
    pub first_start_timeout: Duration,
    /// File with the id of the host's boot. After a reboot, files that were not synced to disk are discarded.
    #[arg(long, value_name = "FILE", default_value = qemu::record::HOST_BOOT, hide = true)]
    pub host_boot_file: PathBuf,
    /// Memory reserved for the host. Requests that would leave less are refused, and guests that would leave less are
    /// paged out to disk. Forks are prepared in advance only while twice as much is available.
    #[arg(long, value_name = "SIZE", default_value = "256M", value_parser = parse_reserve)]
    pub reserve_memory: u64,
    /// Disk space reserved for the replicated log. Requests that would leave less are refused.
    #[arg(long, value_name = "SIZE", default_value = "32M", value_parser = parse_reserve)]
    pub reserve_disk: u64,
    /// Above this, spare copies of images and snapshots and the caches of builds are evicted, least recently used first.
    /// A share of the file system, or a size of the data directory, such as 200G. 100% turns eviction off.
    #[arg(long, value_name = "SHARE|SIZE", default_value = "85%")]
    pub evict_above: DiskLimit,
    /// Time after its last use for which nothing is evicted. At most 30s while the file system is over 95% full.
    #[arg(long, value_name = "TIME", default_value = "10m", value_parser = parse_duration)]
    pub evict_after: Duration,
    /// A directory on a file system that all hosts mount, such as NFS or CephFS. New volumes are created there, each
    /// node serves them itself, and they survive the loss of hosts. By default, each volume is in one node's data
    /// directory.
    #[arg(long, value_name = "DIR")]
    pub volumes: Option<PathBuf>,
    /// Maximum rate at which images, snapshots and the volumes of a drain are sent to other nodes, in bytes a second, such
    /// as 50M; at least 1M. Unlimited by default.
    #[arg(long, value_name = "SIZE", value_parser = parse_rate)]
    pub transfer_rate: Option<u64>,
    /// How this node runs the VMs that ask for no accelerator.
    #[arg(long, value_enum, env = "FPAGENT_ACCEL", default_value_t)]
    pub accel: Accel,
    /// Whether the VMs that are created on this node get nested virtualization and performance counters without asking,
    /// unless their owners must not have them. Both let a guest reach more of the host's kernel.
    #[arg(long, value_enum, default_value_t = Switch::Off)]
    pub nested: Switch,
    /// The QEMU program. If the default is not installed, the agent also looks for Red Hat's /usr/libexec/qemu-kvm.
    #[arg(long, value_name = "PROGRAM", default_value = qemu::program::USUAL_NAME)]
    pub qemu: PathBuf,
    /// The qemu-img program.
    #[arg(long, value_name = "PROGRAM", default_value = "qemu-img")]
    pub qemu_img: PathBuf,
    /// The program fpguest, which is installed in the guests of cloud images.
    #[arg(
        long,
        value_name = "PROGRAM",
        env = "FPAGENT_GUEST_PROGRAM",
        default_value_os_t = client::installed::guest_program()
    )]
    pub guest_program: PathBuf,
    /// Directory with the tiny image. Its kernel runs templates, and installs fpguest on disks without cloud-init.
    #[arg(
        long,
        value_name = "DIR",
        env = "FPAGENT_GUEST",
        default_value_os_t = client::installed::tiny_image()
    )]
    pub guest: PathBuf,
    /// URL of a mirror of Docker Hub, for the builds of templates; repeatable [default: those in /etc/docker/daemon.json].
    #[arg(
        long,
        value_name = "URL",
        env = "FPAGENT_REGISTRY_MIRRORS",
        value_delimiter = ','
    )]
    pub registry_mirror: Vec<String>,
    /// The CPU model of the templates that this node builds. Use the same value on all nodes.
    #[arg(long, value_enum, default_value_t)]
    pub template_cpu: TemplateCpu,
    /// Copy each new template to all nodes instead of two. Use the same value on all nodes.
    #[arg(long)]
    pub templates_on_all_nodes: bool,
    /// Whether the kernel tracks writes to guests' memory.
    #[arg(long, value_enum, default_value_t)]
    pub write_tracking: WriteTracking,
    /// Whether the memory of booted VMs is copied to disk while they are quiet, if their first fork needs a copy: with
    /// `--merge-memory`, or for VMs with a memory limit. It takes as much disk space as the VM uses memory, at most an
    /// eighth of the free space.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub copy_early: Switch,
    /// Whether the kernel merges equal memory pages of VMs. Applies to VMs that are started from now on. With merging,
    /// a guest can find out by timing whether another guest has a page with known content: use it only if all VMs of
    /// this host trust each other.
    #[arg(long, value_enum, default_value_t)]
    pub merge_memory: MergeMemory,
    /// Whether QEMU processes get random memory layouts (ASLR). Applies to processes that are started from now on.
    /// Without ASLR, the processes contain the same pointers, and more than twice as much of their memory can be
    /// merged; but an attacker who escapes from a guest into its QEMU knows all addresses.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub qemu_aslr: Switch,
    /// Whether forks get their QEMU processes as copies of a zygote, a process that has loaded QEMU's libraries
    /// already. This halves their start. VMs of one owner that start within ten seconds then share a memory layout.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub zygotes: Switch,
    /// How many recent snapshots of emulated guests keep a fork server, a paused copy of their QEMU process. Their forks
    /// are copies of it, and need not translate the guest's code again, but share a user and a memory layout with their
    /// parent. With 0, all forks load their snapshot, as they always do under KVM.
    #[arg(
        long,
        value_name = "COUNT",
        env = "FPAGENT_FORK_SERVERS",
        default_value_t = 32
    )]
    pub fork_servers: usize,
    /// System calls that QEMU processes may make beyond the built-in list, as `fpagent doctor` names them. Applies to
    /// processes that are started from now on.
    #[arg(long, value_name = "CALL", value_delimiter = ',', value_parser = system_call)]
    pub qemu_allow_calls: Vec<String>,
    /// Whether the first fork or snapshot of a booted VM waits until the kernel confirms that its QEMU process can no
    /// longer write to the memory that the forks share. This takes up to 50 ms for each GiB in use if the guest has no
    /// huge pages. With `off`, a guest that has taken over its process can change the memory of its forks.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub verify_seal: Switch,
    /// Memory counts as low when less than this percentage is available.
    #[arg(long, value_name = "PERCENT", default_value_t = 15, value_parser = clap::value_parser!(u8).range(..=100))]
    pub pressure_some: u8,
    /// Memory counts as short when less than this percentage is available. New VMs and forks are then refused, and
    /// forks that were prepared in advance are discarded.
    #[arg(long, value_name = "PERCENT", default_value_t = 5, value_parser = clap::value_parser!(u8).range(..=100))]
    pub pressure_high: u8,
    /// Whether each VM runs on one NUMA node, if it fits there. Applies to processes that are started from now on.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub numa: Switch,
    /// The control group (a cgroup v2 directory) in which the groups of VMs are created. By default the one that
    /// systemd has delegated to the agent, or else the root group.
    #[arg(long, value_name = "DIR")]
    pub cgroup: Option<PathBuf>,
    /// Maximum number of forks that are prepared in advance for snapshots that are forked again and again; 0 for none.
    /// Forks that `snapshot ready` prepares are not counted.
    #[arg(long, value_name = "N", default_value_t = 8, value_parser = clap::value_parser!(u32).range(..=1000))]
    pub ready_forks: u32,
    /// With 0, the node keeps no spare zygote, and a fork may have to wait for one. All other numbers keep one.
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = clap::value_parser!(u32).range(..=100))]
    pub waiting_processes: u32,
    /// Whether VMs of container images start from a starter: a snapshot of their kernel, which this node makes once for
    /// each owner and machine size. With `off`, each of them boots, and the node deletes its starters.
    #[arg(long, value_enum, default_value_t = Switch::On)]
    pub starters: Switch,
    /// The proxy through which guests reach public addresses: http://[USER:PASSWORD@]HOST:PORT, or the same with socks5.
    /// Only TCP can use it. The host must still resolve names.
    #[arg(
        long,
        value_name = "URL",
        env = "FPAGENT_EGRESS_PROXY",
        hide_env_values = true
    )]
    pub egress_proxy: Option<UpstreamProxy>,
    /// A PEM file with authorities that may sign for hosts with header rules, in addition to those of this host.
    #[arg(long, value_name = "FILE")]
    pub egress_ca: Option<PathBuf>,
    /// Maximum number of TCP connections of a VM, and of its UDP sockets.
    #[arg(long, value_name = "N", default_value_t = 2048, value_parser = clap::value_parser!(u32).range(1..))]
    pub egress_connections: u32,
    /// The file with the name servers and search domains for guests.
    #[arg(long, value_name = "FILE", default_value = "/etc/resolv.conf")]
    pub resolv_conf: PathBuf,
    /// First of the 65,536 user ids under which VMs run, one for each VM.
    // Above the ids that systems assign to people and containers, and below 2^31: some tools treat larger ids as
    // negative.
    #[arg(long, value_name = "UID", default_value_t = 1_879_048_192, value_parser = clap::value_parser!(u32).range(65_536..=2_147_418_112))]
    pub vm_uid_base: u32,
}

impl RunOptions {
    /// The file with the join token, if it exists.
    pub fn present_token_file(&self) -> Option<&Path> {
        self.join_token_file.as_deref().filter(|file| file.exists())
    }
}
