//! The agent's side of one server process of the crate `volume`: its start, its commands and its end.

use std::{
    fs, io,
    os::unix::{ffi::OsStringExt as _, fs::symlink},
    path::{Path, PathBuf},
    time::Duration,
};

use os::{
    cgroups::Limits,
    files::remove_if_there,
    process::{Process, ProcessId},
};
use tokio::{io::AsyncReadExt as _, net::UnixStream, time::timeout};
use volume::control::{self, Command, Settings, Status};

use super::supervisor::{HelperProcess, is_absence};

/// The server's subcommand.
pub const NAME: &str = "volume-server";
/// A server that takes longer to answer a command is killed. Otherwise its guests would keep their access.
const TIMEOUT: Duration = Duration::from_secs(60);
/// A server has threads for each client, and all guests of a cluster may mount one volume.
const MAX_THREADS: u32 = 16_384;

/// Runs the subcommand, with the argument that [`ServerProcess::start`] passes.
pub fn run(settings: &str) -> anyhow::Result<()> {
    Ok(volume::run(&serde_json::from_str(settings)?)?)
}

/// A server, whether it runs or not.
#[derive(Debug)]
pub struct ServerProcess(HelperProcess);

impl ServerProcess {
    /// `kind` is the helper with the name [`NAME`].
    pub fn new(kind: &HelperProcess, id: &str) -> Self {
        let limits = Limits {
            pids: Some(MAX_THREADS),
            ..Limits::default()
        };
        Self(kind.instance(id, limits))
    }

    /// Starts the process, and waits for its first answer.
    pub async fn start(&self, settings: &Settings) -> io::Result<Status> {
        remove_if_there(&self.pid_file())?;
        let id = self.0.start([serde_json::to_string(settings)?.into()])?;
        if let Err(error) = record_process(&self.pid_file(), id) {
            kill(id)?;
            return Err(error);
        }

        let status = self.call(&Command::Status).await;
        status.map_err(|error| match self.0.log_tail() {
            tail if tail.is_empty() => error,
            tail => io::Error::other(format!("its server did not start{tail}")),
        })
    }

    /// Sends a command that continues with a stream.
    pub async fn open(&self, command: &Command) -> io::Result<UnixStream> {
        Ok(self.send(command).await?.0)
    }

    pub async fn call(&self, command: &Command) -> io::Result<Status> {
        Ok(self.send(command).await?.1)
    }

    async fn send(&self, command: &Command) -> io::Result<(UnixStream, Status)> {
        let mut stream = UnixStream::connect(self.0.socket()?.path()).await?;
        let status = self
            .wait_or_kill(control::call(&mut stream, command))
            .await??;
        Ok((stream, status))
    }

    async fn wait_or_kill<T>(&self, answer: impl Future<Output = T>) -> io::Result<T> {
        if let Ok(answer) = timeout(TIMEOUT, answer).await {
            return Ok(answer);
        }

        kill(recorded_process(&self.pid_file())?)?;
        Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "its server did not answer, and was killed",
        ))
    }

    fn pid_file(&self) -> PathBuf {
        self.0.log().with_extension("pid")
    }

    /// `None` if the server does not run.
    pub async fn status(&self) -> io::Result<Option<Status>> {
        match self.call(&Command::Status).await {
            Err(error) if is_absence(&error) => Ok(None),
            status => status.map(Some),
        }
    }

    /// Ends the process if it runs, and removes its socket and its log.
    pub async fn stop(&self) -> io::Result<()> {
        let connected = UnixStream::connect(self.0.socket()?.path()).await;
        match connected {
            Ok(mut stream) => {
                // The server also exits after a refusal, as when another node has deleted a shared volume.
                if let Err(error) = self
                    .wait_or_kill(control::call(&mut stream, &Command::Stop))
                    .await?
                    && error.kind() != io::ErrorKind::Other
                {
                    return Err(error);
                }
                let _closed_by_exit = self.wait_or_kill(stream.read_u8()).await?;
            }
            Err(error) if is_absence(&error) => {}
            Err(error) => return Err(error),
        }

        self.0.clear_away();
        remove_if_there(&self.pid_file())?;
        remove_if_there(&self.0.log())
    }

    /// See [`HelperProcess::log_tail`].
    pub fn log_tail(&self) -> String {
        self.0.log_tail()
    }
}

/// Stores the id as the target of a link, which fits into the inode and needs no free block. On a full disk, users need
/// the server to delete files.
fn record_process(path: &Path, id: ProcessId) -> io::Result<()> {
    symlink(serde_json::to_string(&id)?, path)
}

/// Data directories from 0.5.0 or earlier have a regular file instead of a link.
fn recorded_process(path: &Path) -> io::Result<ProcessId> {
    let json = if path.is_symlink() {
        fs::read_link(path)?.into_os_string().into_vec()
    } else {
        fs::read(path)?
    };
    Ok(serde_json::from_slice(&json)?)
}

fn kill(id: ProcessId) -> io::Result<()> {
    Process::adopt(id)?.map_or(Ok(()), |process| process.kill())
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt as _;

    use super::*;

    #[test]
    fn the_record_of_a_process_takes_no_block() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("server.pid");
        let id = ProcessId {
            pid: u32::MAX,
            started: u64::MAX,
        };

        record_process(&path, id).unwrap();
        assert_eq!(recorded_process(&path).unwrap(), id);

        // ext4 has the least room in its inodes. btrfs counts a block even for inline data.
        let record = path.symlink_metadata().unwrap();
        assert!(record.is_symlink() && record.size() < 60);
    }

    #[test]
    fn the_record_of_an_earlier_agent_is_read() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, r#"{"pid":7,"started":9}"#).unwrap();
        assert_eq!(recorded_process(file.path()).unwrap().pid, 7);
    }
}
