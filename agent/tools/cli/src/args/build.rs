//! Arguments of `image build`.

use std::{collections::BTreeSet, path::PathBuf, time::Duration};

use clap::Args;

use super::{
    choices::{Accel, nonzero_size},
    common::timeout,
};

/// Help of `image build`.
pub const BUILD_EXAMPLES: &str = "\
Examples:
  fpagent image build -t db .
  fpagent image build -t web -f docker/Dockerfile --build-arg VERSION=2 --publish 80 .
  fpagent image build -t app --pull --secret id=token,env=TOKEN .
  fpagent image build -t job --max-cpus 16 --max-memory 64G .
  fpagent image build --compose compose.yaml
  fpagent image build --compose compose.yaml --compose test.yaml --profile debug --memory 4G
  fpagent fork @db -n 10
  fpagent vm create cold --image db --memory 1G";

#[derive(Debug, Args)]
pub struct TinyArg {
    /// Directory with the kernel and initrd for container images, as built by `deploy/build-image.sh tiny`.
    /// If the default is missing, they are fetched from the cluster.
    #[arg(
        long = "guest",
        value_name = "DIR",
        env = "FPAGENT_GUEST",
        default_value_os_t = client::installed::tiny_image()
    )]
    pub folder: PathBuf,
    /// URL of a mirror of Docker Hub; repeatable [default: those in /etc/docker/daemon.json].
    #[arg(
        long = "registry-mirror",
        value_name = "URL",
        env = "FPAGENT_REGISTRY_MIRRORS",
        value_delimiter = ','
    )]
    pub mirrors: Vec<String>,
}

/// Arguments of `image build`.
#[derive(Debug, Args)]
pub struct BuildArgs {
    /// For `dev`: the only paths that a Compose build gets of its directory, with the directories above them.
    #[arg(skip)]
    pub only: Option<BTreeSet<PathBuf>>,
    /// Directory with the files for COPY and ADD. With --compose, the directory that the VM gets [default there: that
    /// of the first file].
    #[arg(value_name = "DIR", required_unless_present = "compose")]
    pub context: Option<PathBuf>,
    /// Start a Compose project in a VM with Docker, in place of a Dockerfile; repeatable, as Compose's -f. For a
    /// directory, Compose finds the files. The result is only a snapshot.
    ///
    /// The VM also gets the files outside DIR that the project names. Variables come from --build-arg, the environment,
    /// and .env.
    #[arg(long, value_name = "FILE|DIR", conflicts_with_all = ["file", "target", "secrets"])]
    pub compose: Vec<PathBuf>,
    /// Profile of the Compose project to enable; repeatable.
    #[arg(long = "profile", value_name = "NAME", requires = "compose")]
    pub profiles: Vec<String>,
    /// Build nothing. Write the files that the VM of a Compose project would get to this tar archive, and print its
    /// variables.
    #[arg(long, value_name = "FILE", requires = "compose")]
    pub save_project: Option<PathBuf>,
    /// The Dockerfile [default: DIR/Dockerfile].
    #[arg(short, long, value_name = "FILE")]
    pub file: Option<PathBuf>,
    /// Name of the snapshot and the image. Replaces those of an earlier build [default: the name of DIR].
    #[arg(short = 't', long, visible_alias = "tag")]
    pub name: Option<String>,
    /// Value for an ARG; repeatable. Without a value, takes it from the environment.
    #[arg(long = "build-arg", value_name = "NAME[=VALUE]")]
    pub arguments: Vec<String>,
    /// Stage to build [default: the last].
    #[arg(long, value_name = "STAGE")]
    pub target: Option<String>,
    /// Run all instructions, also unchanged ones.
    #[arg(long)]
    pub no_cache: bool,
    /// Ask the registry for the images of FROM, also if they were pulled before.
    #[arg(long)]
    pub pull: bool,
    /// Secret for `RUN --mount=type=secret`; repeatable. By default, it is in the variable or the file with its id.
    ///
    /// The VM reboots after such a step, so that no snapshot has the secret in its memory.
    #[arg(long = "secret", value_name = "id=ID[,src=FILE|env=NAME]")]
    pub secrets: Vec<String>,
    /// Time for which the snapshot of a step is kept after its last use.
    #[arg(long, value_name = "TIME", value_parser = timeout, default_value = "7d")]
    pub cache_ttl: Duration,
    /// Time within which the command of READY must succeed, or all services must be healthy.
    #[arg(long, value_name = "TIME", value_parser = timeout, default_value = "5m")]
    pub ready_timeout: Duration,
    /// vCPUs of the VM, and so of its forks.
    #[arg(long, value_name = "N", default_value_t = 1)]
    pub cpus: u32,
    /// Memory of the VM, and so of its forks.
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size, default_value = "1G")]
    pub memory: u64,
    /// Most vCPUs that a fork can have [default: that of templates].
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub max_cpus: Option<u32>,
    /// Most memory that a fork can have [default: that of templates].
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size)]
    pub max_memory: Option<u64>,
    /// Free space on the VM's disk after FROM.
    #[arg(long, value_name = "SIZE", value_parser = nonzero_size, default_value = "10G")]
    pub disk: u64,
    /// Accelerator that runs the guest's code. Software emulation is no security boundary.
    #[arg(long, value_enum, default_value_t)]
    pub accel: Accel,
    /// QEMU's CPU model. With `portable`, the result also runs on other CPUs of the same vendor.
    #[arg(long, value_name = "MODEL")]
    pub cpu_model: Option<String>,
    /// Keep nested virtualization and performance counters in the CPU model. Both let the guest reach more of the host's
    /// kernel. Forks inherit them.
    #[arg(long)]
    pub nested: bool,
    /// Give the VM a screen of this size, a keyboard and a pointer. Forks inherit them.
    #[arg(long, value_name = "WIDTHxHEIGHT", value_parser = super::screen::size)]
    pub screen: Option<proto::v1::ScreenSize>,
    /// TCP port that the VM and each of its forks publish on a free port of their node; repeatable.
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u32).range(1..=65535))]
    pub publish: Vec<u32>,
    #[command(flatten)]
    pub policy: super::egress::EgressArgs,
    #[command(flatten)]
    pub tiny: TinyArg,
}
