//! Helper processes beside the agent, which must outlive the agent because guests depend on them, as they depend on
//! QEMU. A node runs one process of each kind. The agent starts a helper when it is needed; the next agent finds a
//! running helper by its socket.

use std::{ffi::OsString, fs, io, path::PathBuf, sync::Arc};

use os::{cgroups::Limits, process::Process, sys::spawn::Spawn};
use qemu::{layout::SocketPath, machine::Engine};
use serde::Serialize;
use tokio_util::sync::CancellationToken;

use crate::tasks::TaskTracker;

/// One kind of helper process. It listens on `run/NAME.sock` in the data directory.
#[derive(Debug)]
pub struct HelperProcess {
    /// The helper's subcommand of `fpagent`, also the name of its control group.
    name: &'static str,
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
            name,
            engine,
            cancel,
            tasks,
        }
    }

    /// The path of the helper's socket.
    pub fn socket(&self) -> io::Result<SocketPath> {
        self.engine.layout.socket(&self.socket_name())
    }

    fn socket_name(&self) -> String {
        format!("run/{}.sock", self.name)
    }

    /// Starts the helper with `args`. The helper's socket accepts connections when this returns.
    pub fn start(&self, args: impl IntoIterator<Item = OsString>) -> io::Result<()> {
        let name = self.name;
        let listener = self.socket()?.listen()?;
        // Helpers wait in accept(2) for the next agent.
        listener.set_nonblocking(false)?;
        let log = fs::File::create(self.log())?;

        // The helper has its own control group, as guests have: ending all processes of the agent's group must not end
        // it.
        let group = self.engine.cgroups.prepare(name, &Limits::default())?;
        let procs = group.as_ref().map(|group| group.procs.try_clone());
        let process = Process::start(Spawn {
            args: std::iter::once(name.into()).chain(args).collect(),
            fds: vec![listener.into()],
            directory: std::path::absolute(self.engine.layout.root())?,
            // The helper inherits the agent's OOM score, so that the kernel kills it no earlier than the agent.
            oom_score: None,
            group: procs.transpose()?,
            ..Spawn::new("/proc/self/exe", &[], log)
        })?;
        tracing::debug!(name, pid = process.id().pid, "started a helper process");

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
        Ok(())
    }

    fn log(&self) -> PathBuf {
        self.engine
            .layout
            .root()
            .join(format!("run/{}.log", self.name))
    }

    /// The last line that the helper printed, as `": LINE"`, to append to an error message. Empty if there is none.
    pub fn log_tail(&self) -> String {
        let log = fs::read_to_string(self.log()).unwrap_or_default();
        match log.trim().lines().last() {
            Some(line) => format!(": {line}"),
            None => String::new(),
        }
    }

    /// Removes the socket and the control group of a helper that has ended, even if an earlier agent started it.
    pub fn clear_away(&self) {
        let socket = self.engine.layout.root().join(self.socket_name());
        match fs::remove_file(socket) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(name = self.name, %error, "cannot remove the socket of a helper process");
            }
            _ => {}
        }
        if let Some(group) = self.engine.cgroups.named(self.name) {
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
