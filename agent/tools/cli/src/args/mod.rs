//! Command-line arguments, read with clap. Scripts depend on the names of commands and options:
//! never rename or remove one.

pub mod archive;
pub mod bench;
pub mod build;
pub mod choices;
pub mod cluster;
mod common;
pub mod dev;
pub mod device;
pub mod egress;
mod error;
pub mod event;
pub mod fork;
pub mod frequent;
pub mod gateway;
pub mod group;
pub mod guest;
pub mod history;
pub mod image;
pub mod isolation;
pub mod keep;
pub mod layer;
pub mod login;
pub mod map;
pub mod owner;
pub mod quickstart;
pub mod recovery;
pub mod resources;
pub mod screen;
pub mod snapshot;
pub mod space;
pub mod ssh;
pub mod store;
pub mod template;
pub mod vm;
pub mod volume;
pub mod watch;
pub mod work;

use std::{path::PathBuf, time::Duration};

use clap::{Args, Parser, Subcommand, ValueEnum};
use client::reach::Address;

pub use self::common::{Change, Queue};
use self::{
    cluster::{AuthorityCommand, CertCommand, InitArgs, JoinArgs, NodeCommand, TokenCommand},
    common::timeout,
    event::EventsArgs,
    fork::ForkArgs,
    group::GroupCommand,
    image::ImageCommand,
    keep::{KeepCommand, LeaseCommand},
    map::{MapArgs, MapsCommand},
    owner::{QuotaCommand, ShareArgs},
    recovery::{BackupArgs, RecoverArgs, RestoreArgs},
    snapshot::{SnapshotCommand, TreeArgs},
    vm::VmCommand,
    watch::{ConsoleArgs, LogsArgs, OperationCommand},
    work::{CpArgs, ExecArgs, ForwardArgs},
};

const EXAMPLES: &str = "\
Examples:
  fpagent quickstart
  fpagent vm create demo --image tiny --wait
  fpagent fork demo -n 3
  fpagent tree

Exit codes:
  0    success
  1    refused or failed
  2    wrong usage
  3    cluster not reachable
  124  timed out

`exec` and `vm wait --for exit` end with the exit code of the program or the guest.";

/// Fork running virtual machines in milliseconds: the agent of a host, and its command-line client.
#[derive(Debug, Parser)]
#[command(name = "fpagent", version, after_help = EXAMPLES, max_term_width = 110)]
pub struct Cli {
    /// Global options, accepted by every command.
    #[command(flatten)]
    pub global: Global,
    /// The command to run.
    #[command(subcommand)]
    pub command: CliCommand,
}

/// Global options, accepted by every command.
#[derive(Debug, Clone, Args)]
// Help lists a command's own options first.
#[command(next_display_order = 900)]
pub struct Global {
    /// Addresses of agents, comma-separated: unix:///PATH or https://HOST:PORT. The client tries
    /// them in order [default: the cluster of `fpagent login`, or unix:///run/fpagent/agent.sock].
    #[arg(
        long,
        global = true,
        env = "FPAGENT_ADDR",
        value_name = "ADDR",
        value_delimiter = ','
    )]
    pub addr: Vec<Address>,
    /// Directory with ca.pem, cert.pem and key.pem, for https addresses.
    #[arg(long, global = true, env = "FPAGENT_CERTS", value_name = "DIR")]
    pub certs: Option<PathBuf>,
    /// Use another login, or the HTTP gateway at a URL with the key in FORKYPIG_KEY. FORKYPIG_URL also names one.
    #[arg(long, global = true, value_name = "NAME|URL")]
    pub gateway: Option<String>,
    /// Output format.
    #[arg(
        long,
        short,
        global = true,
        value_enum,
        value_name = "FORMAT",
        default_value_t
    )]
    pub output: Format,
    /// Time limit for the answer, such as 30s or 5m [default: 60s].
    ///
    /// For `exec` and `map`, the time limit of the program; for `cp`, of the whole copy. These
    /// three have no limit by default.
    #[arg(long, global = true, value_name = "TIME", value_parser = timeout)]
    pub timeout: Option<Duration>,
}

impl Global {
    /// Time limit for an answer: the value of `--timeout`, or 60 s.
    pub fn timeout(&self) -> Duration {
        self.timeout.unwrap_or(Duration::from_secs(60))
    }
}

/// Output formats.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, ValueEnum)]
pub enum Format {
    /// Aligned columns.
    #[default]
    Table,
    /// Aligned columns, with additional ones.
    Wide,
    /// A JSON object. Lists are in its field `items`.
    Json,
    /// The same fields as JSON, in YAML.
    Yaml,
}

/// Arguments of `doctor`.
#[derive(Debug, Args)]
pub struct DoctorArgs {
    /// List what another QEMU could not load, in place of checking the host. A version such as
    /// 11.0, or a program on this computer, which also tells its machine types.
    #[arg(long, value_name = "PROGRAM|VERSION", conflicts_with = "boot")]
    pub qemu: Option<String>,
    /// Check instead what is open to guests that nobody trusts, on this host and in the cluster. Each open point is a
    /// failed check. Only for administrators; run it on each host.
    #[arg(long, conflicts_with_all = ["boot", "qemu"])]
    pub untrusted: bool,
    /// Also boot, fork and delete a small guest, and print how long each step took.
    #[arg(long)]
    pub boot: bool,
    /// Directory with the guest's kernel, initrd and disk, as built by `deploy/build-image.sh
    /// tiny`.
    #[arg(
        long,
        value_name = "DIR",
        env = "FPAGENT_GUEST",
        default_value_os_t = client::installed::tiny_image()
    )]
    pub guest: PathBuf,
}

impl DoctorArgs {
    /// The value of `--qemu`, unless it is a version.
    pub fn qemu_program(&self) -> Option<&str> {
        let is_version = |text: &str| {
            !text.is_empty()
                && text
                    .bytes()
                    .all(|byte| byte.is_ascii_digit() || byte == b'.')
        };
        self.qemu.as_deref().filter(|text| !is_version(text))
    }
}

/// All commands. Each visible one also needs a place in a group of [`crate::help`].
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run the agent of this host (the daemon).
    #[command(after_help = "\
Examples:
  fpagent run --data-dir /var/lib/fpagent
  fpagent run --data-dir /var/lib/fpagent --log-format json
  fpagent run --data-dir /var/lib/fpagent --http 127.0.0.1:7480
  fpagent run --data-dir /var/lib/fpagent --listen 10.0.0.9:7400

SIGTERM shuts the agent down. Its VMs keep running, and the next start takes them over.
After the host's address changed, start the agent once with --listen or --advertise: the
other nodes learn the new address, and the node's certificate stays valid.")]
    // `setup::program` adds the options, which belong to the daemon.
    Run,
    /// Serve files while they are still being fetched from other nodes. Started by the agent.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent page-server --data-dir /var/lib/fpagent

Expects a listening socket as file descriptor 3."
    )]
    PageServer {
        /// Data directory of the agent.
        #[arg(long, value_name = "DIR")]
        data_dir: PathBuf,
    },
    /// Stop VMs that another node may have restored. Started by the agent.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent watchdog

Expects a listening socket as file descriptor 3."
    )]
    Watchdog,
    /// Forward network frames between the members of a group. Started by the agent.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent switch --user 200002 --group 200002

Expects a listening socket as file descriptor 3."
    )]
    Switch {
        /// User id to run as.
        #[arg(long, value_name = "UID", requires = "group")]
        user: Option<u32>,
        /// Group id to run as.
        #[arg(long, value_name = "GID", requires = "user")]
        group: Option<u32>,
    },
    /// Carry the connections of guests. The agent starts this command.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent egress-proxy --user 200003

Runs in the data directory. Expects a listening socket as file descriptor 3."
    )]
    EgressProxy {
        /// User and group id to run as.
        #[arg(long, value_name = "UID")]
        user: u32,
    },
    /// Serve the files of one volume. The agent starts this command.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent volume-server SETTINGS

Expects a listening socket as file descriptor 3."
    )]
    VolumeServer {
        /// The directory, the user and the limits, as JSON.
        settings: String,
    },
    /// Build a template, or push or pull a snapshot. The agent starts this command.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent build-worker

Expects a socket with its job as file descriptor 3."
    )]
    BuildWorker,
    /// Fail if no VM could start on this computer. The container image runs this first.
    #[command(hide = true, after_help = "Examples:\n  fpagent check-kernel")]
    CheckKernel,
    /// Save the address of a cluster with an API key, or switch between clusters.
    #[command(after_help = login::LOGIN_EXAMPLES)]
    Login(login::LoginArgs),
    /// Forget a login and its key.
    #[command(after_help = login::LOGOUT_EXAMPLES)]
    Logout {
        /// Name of the login [default: the current one].
        name: Option<String>,
    },
    /// Go from a fresh host to a running node and the first forks.
    #[command(after_help = quickstart::EXAMPLES)]
    Quickstart(quickstart::QuickstartArgs),
    /// Create a new cluster with this host as its first node.
    #[command(after_help = cluster::INIT_EXAMPLES)]
    Init(InitArgs),
    /// Add this host to an existing cluster.
    #[command(after_help = cluster::JOIN_EXAMPLES)]
    Join(JoinArgs),
    /// Recover a cluster that lost most of its voters for good.
    #[command(after_help = recovery::RECOVER_EXAMPLES)]
    Recover(RecoverArgs),
    /// Save the cluster's state to a file.
    #[command(after_help = recovery::BACKUP_EXAMPLES)]
    Backup(BackupArgs),
    /// Restore the cluster's state from a backup, on an existing or a new node.
    #[command(after_help = recovery::RESTORE_EXAMPLES)]
    Restore(RestoreArgs),
    /// Keep snapshots, suspended VMs and backups in a bucket, so that they outlive their hosts.
    #[command(subcommand, after_help = store::STORE_EXAMPLES)]
    Store(store::StoreCommand),
    /// Manage the tokens with which hosts join.
    #[command(subcommand, after_help = cluster::TOKEN_EXAMPLES)]
    Token(TokenCommand),
    /// Manage the certificates of users and programs.
    #[command(subcommand, after_help = cluster::CERT_EXAMPLES)]
    Cert(CertCommand),
    /// Manage the API keys of the HTTP gateway.
    #[command(subcommand, after_help = gateway::KEY_EXAMPLES)]
    Key(gateway::KeyCommand),
    /// Show and replace the certificate authority of the cluster.
    #[command(subcommand, after_help = cluster::AUTHORITY_EXAMPLES)]
    Authority(AuthorityCommand),
    /// Show the state of this node and of the cluster, with problems.
    #[command(after_help = "\
Examples:
  fpagent status
  fpagent status -o json --addr https://10.0.0.2:7400 --certs ./admin")]
    Status,
    /// Check the agent's host, and print a hint for each problem.
    #[command(after_help = "\
Examples:
  fpagent doctor
  fpagent doctor --boot        # recommended on every new host
  fpagent doctor --untrusted   # before the host runs guests that nobody trusts
  fpagent doctor --qemu 11.0   # before an upgrade of QEMU
  fpagent doctor --qemu /opt/qemu/bin/qemu-system-x86_64
  fpagent doctor -o json

If no agent is running, --boot starts one for the test, which needs root. Exit code 1
means that a check failed.")]
    Doctor(DoctorArgs),
    /// Measure how fast forks are on your hardware.
    #[command(after_help = bench::EXAMPLES)]
    Bench(bench::BenchArgs),
    /// Manage the nodes (hosts) of the cluster.
    #[command(subcommand, after_help = cluster::NODE_EXAMPLES)]
    Node(NodeCommand),
    /// Show what takes the disk space of the nodes, and what can be freed.
    #[command(after_help = space::DF_EXAMPLES)]
    Df(space::DfArgs),
    /// Free disk space: evict spare copies and the caches of builds.
    #[command(after_help = space::PRUNE_EXAMPLES)]
    Prune(space::PruneArgs),
    /// Manage images, from which VMs are created.
    #[command(subcommand, after_help = image::IMAGE_EXAMPLES)]
    Image(ImageCommand),
    /// Manage application layers: directories that VMs mount without a copy.
    #[command(subcommand, after_help = layer::LAYER_EXAMPLES)]
    Layer(layer::LayerCommand),
    /// Manage volumes: directories that outlive VMs, and that many VMs can mount at once.
    #[command(subcommand, after_help = volume::VOLUME_EXAMPLES)]
    Volume(volume::VolumeCommand),
    /// Manage GPUs and other PCI devices of the hosts.
    #[command(subcommand, after_help = device::DEVICE_EXAMPLES)]
    Device(device::DeviceCommand),
    /// Manage virtual machines.
    #[command(subcommand, after_help = vm::VM_EXAMPLES)]
    Vm(VmCommand),
    /// Make running copies of a running VM or of a snapshot.
    #[command(after_help = fork::FORK_EXAMPLES)]
    Fork(Box<ForkArgs>),
    /// Manage groups: VMs that share a private network and are forked together.
    #[command(subcommand, after_help = group::GROUP_EXAMPLES)]
    Group(GroupCommand),
    /// Run a program in a VM.
    #[command(after_help = work::EXEC_EXAMPLES)]
    Exec(ExecArgs),
    /// Run a program in this worktree's own machine, and bring its changes back.
    #[command(after_help = dev::EXAMPLES)]
    Dev(dev::DevArgs),
    /// Run a program in many forks, and collect the results. For detached runs, see `maps`.
    #[command(after_help = map::MAP_EXAMPLES)]
    Map(Box<MapArgs>),
    /// Manage detached maps, which run without a client. To start one, see `map`.
    #[command(subcommand, after_help = map::MAPS_EXAMPLES)]
    Maps(MapsCommand),
    /// Copy files into or out of a VM or a volume.
    #[command(after_help = work::CP_EXAMPLES)]
    Cp(CpArgs),
    /// Forward local TCP ports to a VM, until interrupted.
    #[command(after_help = work::FORWARD_EXAMPLES)]
    Forward(ForwardArgs),
    /// Log in to a VM with OpenSSH. The VM needs no SSH server, key or network.
    #[command(after_help = ssh::SSH_EXAMPLES)]
    Ssh(ssh::SshArgs),
    /// Print settings with which ssh, scp, rsync, git and editors reach all VMs.
    #[command(after_help = ssh::CONFIG_EXAMPLES)]
    SshConfig(ssh::ConfigArgs),
    /// Serve one connection of SSH on standard input and output. OpenSSH starts this command.
    #[command(
        hide = true,
        after_help = "\
Examples:
  ssh -o 'ProxyCommand=fpagent ssh-server demo' root@demo"
    )]
    SshServer(ssh::ServerArgs),
    /// Read a Dockerfile or a Compose project. The Python package starts this command.
    #[command(
        hide = true,
        after_help = "Examples:\n  fpagent read-project <request.json"
    )]
    ReadProject,
    /// Save the picture of a VM's screen, at once or when it has changed or is still.
    #[command(after_help = screen::SCREENSHOT_EXAMPLES)]
    Screenshot(screen::ScreenshotArgs),
    /// Click, drag, scroll, press keys and type in a VM with a screen.
    #[command(after_help = screen::INPUT_EXAMPLES)]
    Input(screen::InputArgs),
    /// Serve a VM's screen to a VNC viewer on this computer, until interrupted.
    #[command(after_help = screen::VNC_EXAMPLES)]
    Vnc(screen::VncArgs),
    /// Manage snapshots of VMs.
    #[command(subcommand, after_help = snapshot::SNAPSHOT_EXAMPLES)]
    Snapshot(SnapshotCommand),
    /// Show which VM was forked from which, as a tree.
    #[command(after_help = snapshot::TREE_EXAMPLES)]
    Tree(TreeArgs),
    /// Watch the hosts and the tree of forks in the terminal.
    #[command(after_help = "\
Examples:
  fpagent top

Keys: arrows or j and k scroll, Page Up and Page Down turn pages, g and G go to the ends, q quits.
In a pipe, prints everything once.")]
    Top,
    /// Print a sign-in link for the web console. For a VM's serial console, see `console`.
    #[command(after_help = "\
Examples:
  fpagent open
  fpagent open --url https://console.vms.example.net

The link works once, within 15 minutes. The session has your role, and lasts 12 hours.")]
    Open {
        /// Address of an HTTP gateway [default: that of the login, or of the agent].
        #[arg(long, env = "FORKYPIG_URL")]
        url: Option<String>,
    },
    /// Show the steps and snapshots that led to a VM or a snapshot. For console output, see `logs`.
    #[command(visible_alias = "history",after_help = history::LOG_EXAMPLES)]
    Log {
        /// VM, @SNAPSHOT or VM@SNAPSHOT.
        #[arg(value_parser = crate::project::vm_name)]
        source: String,
    },
    /// Compare the files, programs and listening ports of two VMs or snapshots.
    #[command(after_help = history::DIFF_EXAMPLES)]
    Diff(history::DiffArgs),
    /// Take a snapshot after each step of a VM, for `undo` and `bisect`.
    #[command(subcommand, after_help = history::CHECKPOINTS_EXAMPLES)]
    Checkpoints(history::CheckpointsCommand),
    /// Take back the last steps of a VM: its files, processes and memory.
    #[command(after_help = history::UNDO_EXAMPLES)]
    Undo(history::UndoArgs),
    /// Find the step since which a test fails.
    #[command(after_help = history::BISECT_EXAMPLES)]
    Bisect(history::BisectArgs),
    /// Merge the files that a fork has changed into a directory, here or in another VM.
    #[command(after_help = history::APPLY_EXAMPLES)]
    Apply(history::ApplyArgs),
    /// Send a snapshot to a container registry. It contains all that was in the guest's memory.
    #[command(after_help = archive::PUSH_EXAMPLES)]
    Push(archive::PushArgs),
    /// Fetch a snapshot from a container registry.
    #[command(after_help = archive::PULL_EXAMPLES)]
    Pull(archive::PullArgs),
    /// Set how long a VM or a snapshot is kept.
    #[command(after_help = keep::KEEP_EXAMPLES)]
    Keep(KeepCommand),
    /// Manage leases. When a lease ends, the objects created under it are deleted.
    #[command(subcommand, after_help = keep::LEASE_EXAMPLES)]
    Lease(LeaseCommand),
    /// Share an image, a snapshot, a VM or a volume with other owners.
    #[command(after_help = owner::SHARE_EXAMPLES)]
    Share(ShareArgs),
    /// Stop sharing an image, a snapshot, a VM or a volume.
    #[command(after_help = owner::UNSHARE_EXAMPLES)]
    Unshare(owner::GrantArgs),
    /// Manage how many VMs and resources each owner may use. For what they connect to, see `limit`.
    #[command(subcommand, after_help = owner::QUOTA_EXAMPLES)]
    Quota(QuotaCommand),
    /// Manage what the VMs of each owner may connect to, and how they are isolated. For resources, see `quota`.
    #[command(subcommand, visible_alias = "egress-limit", after_help = egress::LIMIT_EXAMPLES)]
    Limit(egress::LimitCommand),
    /// Manage secrets, which are added to guests' HTTPS requests outside the guests.
    #[command(subcommand, after_help = egress::SECRET_EXAMPLES)]
    Secret(egress::SecretCommand),
    /// Manage the templates of E2B's clients, their tags and their builds.
    #[command(subcommand, after_help = template::TEMPLATE_EXAMPLES)]
    Template(template::TemplateCommand),
    /// Show and cancel operations, such as forks, snapshots and moves.
    #[command(subcommand, after_help = watch::OPERATION_EXAMPLES)]
    Op(OperationCommand),
    /// Show the events of the cluster.
    #[command(after_help = event::EVENTS_EXAMPLES)]
    Events(EventsArgs),
    /// Print the console output of a VM. For its history of snapshots, see `log`.
    #[command(after_help = watch::LOGS_EXAMPLES)]
    Logs(LogsArgs),
    /// Open the serial console of a VM. Ctrl-] leaves it. For the web console, see `open`.
    #[command(after_help = watch::CONSOLE_EXAMPLES)]
    Console(ConsoleArgs),
    /// Offer VMs to an AI assistant: a Model Context Protocol server on standard input and output.
    #[command(after_help = gateway::MCP_EXAMPLES)]
    Mcp(gateway::McpArgs),
    /// Write the manual pages of all commands.
    #[command(
        hide = true,
        after_help = "\
Examples:
  fpagent man /usr/share/man/man1"
    )]
    Man {
        /// Directory for the pages.
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Print a completion script for a shell.
    #[command(after_help = "\
Examples:
  fpagent completion bash > /etc/bash_completion.d/fpagent
  source <(fpagent completion zsh)")]
    Completion {
        /// Name of the shell.
        shell: clap_complete::Shell,
    },
}

#[cfg(test)]
mod tests;
