//! Helper processes beside the agent, which must outlive the agent because guests depend on them, as they depend on
//! QEMU. The agent starts a helper when it is needed; the next agent finds a running helper by its socket.

use std::{
    ffi::OsString,
    fs, io,
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use common::tasks::TaskTracker;
use os::{
    cgroups::Limits,
    files::remove_if_there,
    process::{Process, ProcessId},
    sys::spawn::Spawn,
};
use qemu::{layout::SocketPath, machine::Engine};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

/// Most bytes that the agent reads of a log. A compromised helper can give its log any length.
const LOG_TAIL_BYTES: u64 = 4096;

/// One helper process. It listens on `run/NAME.sock` in the data directory.
#[derive(Debug)]
pub struct HelperProcess {
    /// The helper's subcommand of `fpagent`.
    command: &'static str,
    /// Names the helper's socket, log and control group.
    name: String,
    limits: Limits,
    nice: i32,
    env: Vec<(&'static str, OsString)>,
    engine: Arc<Engine>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

impl HelperProcess {
    /// Describes a kind of helper process of this node. `tasks` tracks the task that waits for a started helper; the
    /// task ends on `cancel`, while the helper runs on.
    pub fn new(
        name: &'static str,
        engine: Arc<Engine>,
        cancel: CancellationToken,
        tasks: TaskTracker,
    ) -> Self {
        Self {
            command: name,
            name: name.to_owned(),
            limits: Limits::default(),
            nice: 0,
            env: Vec::new(),
            engine,
            cancel,
            tasks,
        }
    }

    /// Gives the helper the agent's priority over guests.
    pub fn with_own_priority(self) -> Self {
        Self {
            nice: os::priority::own_nice(),
            ..self
        }
    }

    /// Gives the helper an environment variable.
    pub fn with_variable(mut self, name: &'static str, value: &str) -> Self {
        self.env.push((name, value.into()));
        self
    }

    /// Describes one of several helpers of this kind.
    pub fn instance(&self, id: &str, limits: Limits) -> Self {
        Self {
            name: format!("{}-{id}", self.command),
            limits,
            ..Self::new(
                self.command,
                self.engine.clone(),
                self.cancel.clone(),
                self.tasks.clone(),
            )
        }
    }

    /// The ids of the instances that have a socket. Their processes may have ended.
    pub fn instances(&self) -> io::Result<Vec<String>> {
        let prefix = format!("{}-", self.command);
        let mut ids = Vec::new();
        for entry in fs::read_dir(self.engine.layout.root().join("run"))? {
            let name = entry?.file_name();
            let id = name
                .to_str()
                .and_then(|name| name.strip_prefix(&prefix)?.strip_suffix(".sock"));
            ids.extend(id.map(str::to_owned));
        }
        Ok(ids)
    }

    /// The path of the helper's socket.
    pub fn socket(&self) -> io::Result<SocketPath> {
        self.engine.layout.socket(&self.socket_name())
    }

    fn socket_name(&self) -> String {
        format!("run/{}.sock", self.name)
    }

    /// Starts the helper with `args`. The helper's socket accepts connections when this returns.
    pub fn start(&self, args: impl IntoIterator<Item = OsString>) -> io::Result<ProcessId> {
        let name = self.name.clone();
        let listener = self.socket()?.listen()?;
        // Helpers wait in accept(2) for the next agent.
        listener.set_nonblocking(false)?;
        let log = fs::File::create(self.log())?;

        // The helper has its own control group, as guests have: ending all processes of the agent's group must not end
        // it.
        let group = self.engine.cgroups.prepare(&name, &self.limits)?;
        let procs = group.as_ref().map(|group| group.procs.try_clone());
        let process = Process::start(Spawn {
            args: std::iter::once(self.command.into()).chain(args).collect(),
            fds: vec![listener.into()],
            directory: std::path::absolute(self.engine.layout.root())?,
            // The helper inherits the agent's OOM score, so that the kernel kills it no earlier than the agent.
            oom_score: None,
            nice: self.nice,
            env: self.env.clone(),
            group: procs.transpose()?,
            ..Spawn::new("/proc/self/exe", &[], log)
        })?;
        let id = process.id();
        tracing::debug!(name, pid = id.pid, "started a helper process");

        let cancel = self.cancel.clone();
        let engine = Arc::clone(&self.engine);
        self.tasks.spawn(async move {
            let exit = tokio::select! {
                // The helper runs on for the next agent.
                () = cancel.cancelled() => return,
                exit = process.wait() => exit,
            };
            match exit {
                Ok(exit) => tracing::debug!(name, %exit, "a helper process has ended"),
                Err(error) => {
                    tracing::warn!(name, %error, "cannot wait for a helper process")
                }
            }
            if let Some(group) = group {
                engine.cgroups.remove(&group.path);
            }
        });
        Ok(id)
    }

    /// The file with the helper's output.
    pub fn log(&self) -> PathBuf {
        self.engine
            .layout
            .root()
            .join(format!("run/{}.log", self.name))
    }

    /// The last line that the helper printed, as `": LINE"`, to append to an error message. Empty if there is none.
    pub fn log_tail(&self) -> String {
        let log = read_tail(&self.log()).unwrap_or_default();
        match log.trim().lines().last() {
            Some(line) => format!(": {line}"),
            None => String::new(),
        }
    }

    /// Removes the socket and the control group of a helper that has ended, even if an earlier agent started it.
    pub fn clear_away(&self) {
        let socket = self.engine.layout.root().join(self.socket_name());
        if let Err(error) = remove_if_there(&socket) {
            tracing::warn!(name = self.name, %error, "cannot remove the socket of a helper process");
        }
        if let Some(group) = self.engine.cgroups.named(&self.name) {
            self.engine.cgroups.remove(&group);
        }
    }
}

/// True if a failed connection means that no process listens on the socket.
pub fn is_absence(error: &io::Error) -> bool {
    use io::ErrorKind::{ConnectionRefused, NotFound};
    matches!(error.kind(), NotFound | ConnectionRefused)
}

/// Serializes `message` as one line of JSON, the format that the agent and its helpers exchange.
pub fn line(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(message)?;
    line.push(b'\n');
    Ok(line)
}

fn read_tail(path: &Path) -> io::Result<String> {
    let log = fs::File::open(path)?;
    let start = log.metadata()?.len().saturating_sub(LOG_TAIL_BYTES);
    let mut tail = [0; LOG_TAIL_BYTES as usize];
    let length = log.read_at(&mut tail, start)?;
    Ok(String::from_utf8_lossy(&tail[..length]).into_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_end_of_a_long_log_is_read() {
        let log = tempfile::NamedTempFile::new().unwrap();
        log.as_file().write_all_at(b"last", 1 << 20).unwrap();

        let tail = read_tail(log.path()).unwrap();
        assert_eq!(tail.len() as u64, LOG_TAIL_BYTES);
        assert!(tail.ends_with("last"));
    }
}
