//! One agent process of a [`Cluster`](super::Cluster): its options, its start and end, its log, and commands for it.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
};

use anyhow::Context as _;
use os::failpoint;
use qemu::layout::write_whole;
use rustix::process::Signal;
use serde_json::Value;

use crate::{
    fpagent::{self, Answer},
    network::Namespace,
    processes::signal,
    timeouts::{self, TIMEOUT},
    wait_for,
};

/// Option of `fpagent run`: with 0, the node keeps no spare zygote.
const WAITING: &str = "--waiting-processes";
/// Option of `fpagent run`: with 0, all forks are loaded.
const FORK_SERVERS: &str = "--fork-servers";

/// Environment variable with a transfer rate per second, such as `119M` for 1 Gbit/s. If set, the agents of each
/// cluster run on separate hosts, and each agent sends at most at this rate.
const LINK: &str = "FP_LINK";
/// Option of `fpagent run` that sets the transfer rate.
const RATE: &str = "--transfer-rate";

/// Returns the value of `FP_LINK`.
pub(super) fn link() -> Option<String> {
    std::env::var(LINK).ok()
}

/// An agent process.
#[derive(Debug)]
pub struct Agent {
    /// Name of the node.
    pub name: String,
    /// Data directory.
    pub data: PathBuf,
    /// Address for other nodes and clients, as HOST:PORT.
    pub listen: String,
    /// Host that the agent runs on; `None` for this machine.
    pub(super) host: Option<Arc<Namespace>>,
    /// Additional options of `fpagent run`.
    options: Vec<String>,
    /// Program to run instead of `fpagent`.
    program: Option<PathBuf>,
    variables: Vec<(String, String)>,
    child: Option<Child>,
}

impl Agent {
    /// Describes an agent that was not started yet. `data` is its data directory.
    pub(super) fn new(
        name: &str,
        data: PathBuf,
        listen: String,
        host: Option<Arc<Namespace>>,
    ) -> Self {
        Self {
            name: name.to_owned(),
            data,
            listen,
            host,
            options: Vec::new(),
            program: None,
            variables: Vec::new(),
            child: None,
        }
    }

    /// Address of the agent's Unix socket, for `FPAGENT_ADDR`.
    pub fn address(&self) -> String {
        format!("unix://{}", self.socket().display())
    }

    fn socket(&self) -> PathBuf {
        self.data.with_extension("sock")
    }

    fn log(&self) -> PathBuf {
        self.data.with_extension("log")
    }

    /// Starts the process.
    pub fn start(&mut self) -> anyhow::Result<()> {
        let log = File::options().create(true).append(true).open(self.log())?;
        let program = self.program.clone().unwrap_or_else(fpagent::binary);
        // `setsid` gives the agent a session of its own, as a service has. Otherwise the kernel may schedule it
        // together with the tests (autogroups). The spare zygote is disabled by default, because many
        // tests count processes.
        let waiting_processes: &[&str] = match self.options.iter().any(|option| option == WAITING) {
            true => &[],
            false => &[WAITING, "0"],
        };
        // Users with KVM run the load path, so tests take it unless they ask for copies. Released agents lack the option.
        let wants_copies = std::env::var_os("FP_TEST_COPIES").is_some()
            || self.options.iter().any(|option| option == FORK_SERVERS);
        let fork_servers = (!wants_copies).then_some(("FPAGENT_FORK_SERVERS", "0"));
        let rate = if self.options.iter().any(|option| option == RATE) {
            None
        } else {
            link()
        };
        let rate = rate.map(|rate| [RATE.to_owned(), rate]);
        let timeouts = timeouts::AGENT.into_iter().filter(|[name, _]| {
            self.host.is_none() && !self.options.iter().any(|option| option == name)
        });
        let child = self
            .command("setsid")
            .arg(program)
            .arg("run")
            .arg("--data-dir")
            .arg(&self.data)
            .arg("--socket")
            .arg(self.socket())
            .args(&self.options)
            .args(waiting_processes)
            .envs(fork_servers)
            .args(timeouts.flatten())
            .args(rate.into_iter().flatten())
            .env(
                "RUST_LOG",
                "info,openraft=off,agent=debug,qemu=debug,os=debug",
            )
            .env(failpoint::VARIABLE, self.failpoint())
            .envs(self.variables.iter().map(|(name, value)| (name, value)))
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .spawn()?;
        self.child = Some(child);
        Ok(())
    }

    /// Creates a command that runs on the agent's host.
    pub fn command(&self, program: &str) -> Command {
        match &self.host {
            Some(host) => host.command(program),
            None => Command::new(program),
        }
    }

    /// Process id; `None` if the agent was not started, or if this harness has noticed its end. Ends the long
    /// leases of the cluster, because the caller may send a signal.
    pub fn pid(&self) -> Option<u32> {
        self.disturb();
        self.child.as_ref().map(Child::id)
    }

    /// Sets additional options of `fpagent run`, from the next start on.
    pub fn set_options(&mut self, options: &[&str]) {
        self.options = options.iter().map(|option| (*option).to_owned()).collect();
    }

    /// Stops the agent, starts it with these additional options of `fpagent run`, and waits until it answers.
    pub fn restart_with(&mut self, options: &[&str]) -> anyhow::Result<()> {
        self.terminate()?;
        self.set_options(options);
        self.start()?;
        self.wait_answers()
    }

    /// Runs this program instead of `fpagent`, from the next start on.
    pub fn set_program(&mut self, program: &str) {
        self.program = Some(program.into());
    }

    /// Sets an environment variable, from the next start on.
    pub fn set_variable(&mut self, name: &str, value: &str) {
        self.variables.push((name.to_owned(), value.to_owned()));
    }

    /// Path of the file that arms a failpoint.
    fn failpoint(&self) -> PathBuf {
        self.data.with_extension("failpoint")
    }

    /// Ends the long leases of the cluster: from now on a silent node counts as offline after the usual time.
    fn disturb(&self) {
        // The file is missing after the first call. If it cannot be removed, the test's wait for the failure ends in
        // vain.
        drop(fs::remove_file(
            self.data.with_file_name(failpoint::UNDISTURBED),
        ));
    }

    /// Arms a failpoint. The action happens once, when the failpoint is first reached; [`failpoint::FULL`] happens each
    /// time. Works only if the program was built with failpoints.
    pub fn arm(&self, name: &str, action: &str) -> anyhow::Result<()> {
        self.disturb();
        let file = self.failpoint();
        remove_if_exists(&file.with_extension(failpoint::REACHED))?;
        Ok(write_whole(&file, format!("{name} {action}").as_bytes())?)
    }

    /// Makes a step take `milliseconds` longer each time, until the failpoint is disarmed.
    pub fn slow_down(&self, name: &str, milliseconds: u64) -> anyhow::Result<()> {
        self.arm(name, &format!("{} {milliseconds}", failpoint::SLOW))
    }

    /// Disarms the failpoint.
    pub fn disarm(&self) -> anyhow::Result<()> {
        remove_if_exists(&self.failpoint())
    }

    /// True if the failpoint armed last was reached.
    pub fn was_reached(&self) -> bool {
        self.failpoint().with_extension(failpoint::REACHED).exists()
    }

    /// True if the process has ended or was never started. Reaps the process.
    pub fn has_ended(&mut self) -> anyhow::Result<bool> {
        let Some(child) = &mut self.child else {
            return Ok(true);
        };
        let ended = child.try_wait()?.is_some();
        if ended {
            self.child = None;
        }
        Ok(ended)
    }

    /// Runs a command of `fpagent` that connects to this agent.
    pub fn fp(&self, args: &[&str]) -> anyhow::Result<Answer> {
        fpagent::run(Some(&self.address()), args)
    }

    /// Runs a command that must succeed, and returns its output as JSON.
    pub fn json(&self, args: &[&str]) -> anyhow::Result<Value> {
        let answer = self.fp(&[args, &["-o", "json"]].concat())?;
        answer
            .json()
            .with_context(|| format!("{}: fpagent {}", self.name, args.join(" ")))
    }

    /// Fetches the agent's metrics with curl, as a monitoring system would. `certs` contains the client's certificate
    /// and its authority's.
    pub fn metrics(&self, certs: &Path) -> anyhow::Result<String> {
        let output = self
            .command("curl")
            .args(["--silent", "--show-error", "--max-time", "10", "--http2"])
            .arg("--cacert")
            .arg(certs.join("ca.pem"))
            .arg("--cert")
            .arg(certs.join("cert.pem"))
            .arg("--key")
            .arg(certs.join("key.pem"))
            .arg("--connect-to")
            .arg(format!("agent.forkypig:443:{}", self.listen))
            .arg("https://agent.forkypig/metrics")
            .output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(String::from_utf8(output.stdout)?)
    }

    /// Kills the process with `SIGKILL`.
    pub fn kill(&mut self) -> anyhow::Result<()> {
        self.disturb();
        if let Some(mut child) = self.child.take() {
            child.kill()?;
            child.wait()?;
        }
        Ok(())
    }

    /// Stops the process with `SIGTERM` and waits until it has ended. Fails if its exit code is not 0.
    pub fn terminate(&mut self) -> anyhow::Result<()> {
        self.disturb();
        let Some(mut child) = self.child.take() else {
            return Ok(());
        };
        signal(child.id(), Signal::TERM)?;
        let status = wait_for("an agent to end after SIGTERM", TIMEOUT, || {
            Ok(child.try_wait()?)
        })?;
        anyhow::ensure!(
            status.success(),
            "{} ended with {status}:\n{}",
            self.name,
            self.log_tail()
        );
        Ok(())
    }

    /// Waits until the process ends by itself, and returns its log.
    pub fn wait_end(&mut self) -> anyhow::Result<String> {
        let what = format!("the end of {}", self.name);
        wait_for(&what, TIMEOUT, || Ok(self.has_ended()?.then_some(())))?;
        Ok(self.log_text())
    }

    /// Runs the agent and checks that it exits immediately with the code 1, and that the last line of its error
    /// contains all `words`.
    pub fn refuses_to_run(&self, words: &[&str]) -> anyhow::Result<()> {
        let (data, socket) = (self.data.display(), self.socket());
        let (data, socket) = (data.to_string(), socket.display().to_string());
        let answer = fpagent::run(None, &["run", "--data-dir", &data, "--socket", &socket])?;
        anyhow::ensure!(answer.code == 1, "{answer:?}");
        let last_line = answer.err.lines().last().unwrap_or_default();
        for word in words {
            anyhow::ensure!(last_line.contains(word), "{word:?} is not in: {last_line}");
        }
        Ok(())
    }

    /// The agent's log, without colour codes.
    pub fn log_text(&self) -> String {
        let text = fs::read_to_string(self.log()).unwrap_or_default();
        let mut pieces = text.split("\x1b[");
        let plain = pieces.next().unwrap_or_default().to_owned();
        pieces.fold(plain, |plain, piece| {
            plain + piece.split_once('m').map_or("", |(_, rest)| rest)
        })
    }

    /// The last 60 lines of the log.
    pub fn log_tail(&self) -> String {
        let text = self.log_text();
        let lines: Vec<&str> = text.lines().collect();
        lines[lines.len().saturating_sub(60)..].join("\n")
    }

    /// Waits until the agent answers requests. Fails if its process ends.
    pub fn wait_answers(&mut self) -> anyhow::Result<()> {
        let what = format!("an answer of {}", self.name);
        wait_for(&what, TIMEOUT, || {
            if let Some(child) = &mut self.child
                && let Some(status) = child.try_wait()?
            {
                anyhow::bail!("{} ended with {status}:\n{}", self.name, self.log_tail());
            }
            Ok((self.fp(&["status", "-o", "json"])?.code == 0).then_some(()))
        })
    }
}

fn remove_if_exists(file: &Path) -> anyhow::Result<()> {
    match fs::remove_file(file) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error.into()),
        _ => Ok(()),
    }
}
