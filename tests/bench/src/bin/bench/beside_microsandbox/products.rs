//! The two products that `bench kvm` compares, with the operations that both have: Forky Pig and microsandbox.

use std::{
    fs,
    io::BufRead as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::mpsc,
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, signal},
    fpagent,
};
use rustix::process::Signal;

use crate::host;

/// Name of the image in both products.
const IMAGE: &str = "tiny";
/// Maximum number of attempts to fork a VM.
const FORK_ATTEMPTS: u32 = 3;
/// Interval of the marks that show when a guest runs, in milliseconds.
const BEAT_MS: &str = "10";
/// The same on an emulated host. More marks would take all of its processor.
const EMULATED_BEAT_MS: &str = "100";

/// A product that runs VMs and forks them while they run.
pub enum Product {
    /// Forky Pig: a cluster of one node.
    Ours(Box<Cluster>),
    /// microsandbox: the path of its program, `msb`.
    Microsandbox(PathBuf),
}

impl Product {
    /// Starts an agent with its usual options, and imports the image.
    pub fn ours() -> anyhow::Result<Self> {
        let mut cluster = Cluster::start(1)?;
        cluster.prints_logs = false;
        let agent = cluster.node_mut(1);
        agent.terminate()?;
        // The default of `fpagent run`. The test harness turns it off otherwise.
        agent.set_options(&["--waiting-processes", "4"]);
        agent.set_variable("RUST_LOG", "info,openraft=off");
        agent.start()?;
        agent.wait_answers()?;
        cluster.wait_online(1)?;
        cluster.import(IMAGE, "")?;
        Ok(Self::Ours(Box::new(cluster)))
    }

    /// Loads an image into microsandbox. `folder` contains `bin/msb` and `tiny.tar`.
    pub fn microsandbox(folder: &Path) -> anyhow::Result<Self> {
        let product = Self::Microsandbox(folder.join("bin/msb"));
        let image = folder.join("tiny.tar");
        let image = image.to_str().context("the path is not UTF-8")?;
        product.run(&["load", "-q", "-i", image])?;
        Ok(product)
    }

    /// The product's name.
    pub fn name(&self) -> &'static str {
        match self {
            Self::Ours(_) => "Forky Pig",
            Self::Microsandbox(_) => "microsandbox",
        }
    }

    fn command(&self, args: &[&str]) -> Command {
        let mut command = match self {
            Self::Ours(cluster) => {
                let mut command = Command::new(fpagent::binary());
                command.env("FPAGENT_ADDR", cluster.node(1).address());
                command
            }
            Self::Microsandbox(program) => Command::new(program),
        };
        command.args(args).stdin(Stdio::null());
        command
    }

    fn run(&self, args: &[&str]) -> anyhow::Result<String> {
        let output = self.command(args).output()?;
        anyhow::ensure!(
            output.status.success(),
            "{} {}: {}",
            self.name(),
            args.join(" "),
            String::from_utf8_lossy(&output.stderr).trim()
        );
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// Creates a VM with one processor and 256 MiB. Returns when it has booted.
    pub fn create(&self, vm: &str) -> anyhow::Result<()> {
        let args: &[&str] = match self {
            Self::Ours(_) => &[
                "vm",
                "create",
                vm,
                "--image",
                IMAGE,
                "--memory",
                "256M",
                "--wait",
                "--timeout",
                "10m",
            ],
            Self::Microsandbox(_) => &[
                "create", IMAGE, "-q", "-c", "1", "-m", "256M", "--pull", "never", "-n", vm,
            ],
        };
        self.run(args).map(drop)
    }

    /// Runs a program in a VM, and waits for its end.
    pub fn exec(&self, vm: &str, program: &[&str]) -> anyhow::Result<String> {
        let args: &[&str] = match self {
            Self::Ours(_) => &["exec", vm, "--"],
            Self::Microsandbox(_) => &["exec", "--no-stdin", vm, "--"],
        };
        self.run(&[args, program].concat())
    }

    /// Forks a running VM, and calls the copies NAME-1, NAME-2 and so on. Returns their names, and the time at which the
    /// successful request began. On a slow host microsandbox sometimes refuses copies, so the request is repeated.
    pub fn fork(
        &self,
        vm: &str,
        name: &str,
        count: usize,
    ) -> anyhow::Result<(Vec<String>, Instant)> {
        let names: Vec<String> = (1..=count)
            .map(|number| format!("{name}-{number}"))
            .collect();
        // An attempt with more copies can take many minutes.
        let allowed = match (self, count) {
            (Self::Microsandbox(_), 0..10) => FORK_ATTEMPTS,
            _ => 1,
        };
        let mut attempts = 0;
        loop {
            let begun = Instant::now();
            let Err(error) = self.request_fork(vm, name, &names) else {
                return Ok((names, begun));
            };
            attempts += 1;
            for copy in &names {
                // Some of the copies may exist.
                let _missing = self.remove(std::slice::from_ref(copy));
            }
            anyhow::ensure!(attempts < allowed, error);
            eprintln!("    trying again: {error}");
        }
    }

    fn request_fork(&self, vm: &str, name: &str, names: &[String]) -> anyhow::Result<()> {
        let count = names.len().to_string();
        let all: Vec<&str> = names.iter().map(String::as_str).collect();
        let args: Vec<&str> = match self {
            Self::Ours(_) if names.len() == 1 => {
                vec!["fork", vm, "--name", all[0], "--timeout", "10m"]
            }
            Self::Ours(_) => vec!["fork", vm, "--name", name, "-n", &count, "--timeout", "10m"],
            Self::Microsandbox(_) if names.len() == 1 => vec!["fork", "-q", vm, "-n", all[0]],
            Self::Microsandbox(_) => [&["fork", "-q", vm, "--names"][..], &all].concat(),
        };
        self.run(&args).map(drop)
    }

    /// Deletes VMs.
    pub fn remove(&self, vms: &[String]) -> anyhow::Result<()> {
        let command: &[&str] = match self {
            Self::Ours(_) => &["vm", "rm", "--force"],
            Self::Microsandbox(_) => &["rm", "-q", "-f"],
        };
        let names: Vec<&str> = vms.iter().map(String::as_str).collect();
        self.run(&[command, &names].concat()).map(drop)
    }

    /// Starts a program in the VM that prints marks at a constant rate.
    pub fn beats(&self, vm: &str) -> anyhow::Result<Beats> {
        let interval = match host::is_emulated()? {
            true => EMULATED_BEAT_MS,
            false => BEAT_MS,
        };
        let program = ["fpguest", "beat", "--interval-ms", interval];
        let mut command = match self {
            Self::Ours(_) => self.command(&["exec", vm, "--"]),
            Self::Microsandbox(_) => self.command(&["exec", "--stream", vm, "--"]),
        };
        let mut child = command
            .args(program)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()?;
        let output = child.stdout.take().context("no output")?;
        let (send, marks) = mpsc::channel();
        thread::spawn(move || {
            for _ in std::io::BufReader::new(output)
                .lines()
                .map_while(Result::ok)
            {
                if send.send(Instant::now()).is_err() {
                    break;
                }
            }
        });
        marks
            .recv_timeout(Duration::from_secs(60))
            .context("the VM prints no marks")?;
        Ok(Beats { child, marks })
    }

    /// Memory of the product's processes, each shared page counted in parts (PSS), in MiB.
    pub fn memory(&self) -> anyhow::Result<f64> {
        let ours = match self {
            Self::Ours(_) => ["fpagent", "qemu-system-x86_64"],
            Self::Microsandbox(_) => ["msb", "msb"],
        };
        let mut kib = 0;
        for process in fs::read_dir("/proc")? {
            let process = process?.path();
            // Processes may end meanwhile.
            let (Ok(program), Ok(memory)) = (
                fs::read_link(process.join("exe")),
                fs::read_to_string(process.join("smaps_rollup")),
            ) else {
                continue;
            };
            if program
                .file_name()
                .is_some_and(|name| ours.iter().any(|one| name == *one))
            {
                let line = memory.lines().find_map(|line| line.strip_prefix("Pss:"));
                let number = line.and_then(|line| line.split_whitespace().next());
                kib += number.context("no Pss")?.parse::<u64>()?;
            }
        }
        Ok(kib as f64 / 1024.0)
    }
}

/// Marks from a VM.
pub struct Beats {
    child: Child,
    marks: mpsc::Receiver<Instant>,
}

impl Beats {
    /// Ends the program, and returns the longest time between two marks since `begin`, in milliseconds.
    pub fn longest_gap(mut self, begin: Instant) -> anyhow::Result<f64> {
        let end = Instant::now();
        // After SIGKILL, our program would continue for 30 s, since the client might reconnect.
        signal(self.child.id(), Signal::TERM)?;
        self.child.wait()?;
        let all: Vec<Instant> = self.marks.iter().filter(|mark| *mark > begin).collect();
        let ends = all.iter().copied().chain([end]);
        let gaps = std::iter::once(begin)
            .chain(all.clone())
            .zip(ends)
            .map(|(a, b)| b - a);
        Ok(gaps.max().context("no marks")?.as_secs_f64() * 1e3)
    }
}
