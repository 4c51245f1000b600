//! A QMP session with a QEMU process: sends commands with a timeout and delivers events.
//!
//! - QEMU reads commands byte by byte (`monitor_can_read`, at least up to 10.0). This takes 4 µs per byte, often as
//!   long as executing the command. So commands are written without optional parts.
//! - QEMU reads the next command while it executes the current one. Commands that do not depend on each other's results
//!   are therefore sent together with `tokio::join!(biased; ...)`. QEMU executes and answers them in the order in which
//!   they were sent.
//!
//! Command ids distinguish the answers from those to an earlier session: QEMU sends late answers to the current
//! connection.
//!
//! A process accepts one session at a time. It belongs to the owner of the machine.

mod commands;
mod events;

use std::{
    collections::VecDeque,
    io,
    os::fd::BorrowedFd,
    path::Path,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use futures::StreamExt as _;
use os::process::Paging;
use parking_lot::{Mutex, MutexGuard};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::{
    io::AsyncWriteExt as _,
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{mpsc, oneshot},
    task::JoinHandle,
    time::Instant,
};
use tokio_util::codec::{FramedRead, LinesCodec};

pub use self::{
    commands::{
        AddClient, BlockResize, BlockSetIoThrottle, BlockStream, BlockdevAdd, BlockdevDel,
        BlockdevReopen, BlockdevSetActive, BlockdevSnapshot, Capability, Cont, DeviceAdd,
        DeviceDel, ExpandedCpu, GetFd, HumanMonitorCommand, Job, JobDismiss, JobFinalize,
        JobStatus, MigrateIncoming, MigrateSetCapabilities, QmpCapabilities, QmpCommand, QomList,
        QomSet, QueryBlock, QueryBlockstats, QueryCpuModelExpansion, QueryJobs, QueryMigrate,
        QueryRamblock, QueryStatus, RunState, SaveDevicesState, Screendump, SendInput, Stop,
        SystemPowerdown,
    },
    events::{Event, MigrationStatus, ShutdownCause},
};

/// Timeout of a command. Longer operations are started by a command and report their end as an event.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);

/// A process that waits for pages of its guest gets a time limit this many times at most.
pub(crate) const MAX_PERIODS: u32 = 6;

/// Capacity of the event channel. QEMU sends a handful of events for each command.
const EVENTS: usize = 256;

/// Maximum length of a line, bytes. The longest answers are lists of a few dozen block nodes.
const LINE_BYTES: usize = 4 << 20;

/// A QMP command failed.
#[derive(Debug, thiserror::Error)]
pub enum QmpError {
    /// The connection could not be opened or was closed.
    #[error("QMP {command}: the connection failed")]
    Connection {
        /// The command that was being executed.
        command: &'static str,
        #[source]
        source: io::Error,
    },
    /// QEMU rejected the command.
    #[error("QEMU refused {command}: {reason}")]
    Refused {
        command: &'static str,
        /// QEMU's error message.
        reason: String,
    },
    /// QEMU did not answer in time.
    #[error("QEMU did not answer {command} within {} s", timeout.as_secs())]
    TimedOut {
        command: &'static str,
        timeout: Duration,
    },
}

fn failed(command: &'static str, source: io::Error) -> QmpError {
    QmpError::Connection { command, source }
}

/// A QMP session. Dropping it closes the connection.
pub struct Qmp {
    write: tokio::sync::Mutex<OwnedWriteHalf>,
    waiting: Arc<Waiting>,
    version: String,
    /// QEMU's process.
    pid: u32,
    reader: JoinHandle<()>,
    /// Id of the next command. Each session starts with a number that earlier sessions have most likely not used.
    next: AtomicU64,
    /// Set after a command timed out. The state of the machine is unknown from then on.
    is_broken: AtomicBool,
}

impl Drop for Qmp {
    fn drop(&mut self) {
        self.reader.abort();
    }
}

/// A command in its written form.
#[derive(Serialize)]
struct EncodedCommand {
    execute: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    arguments: Option<Value>,
    id: u64,
}

/// A line from QEMU: an event or an answer.
#[derive(Deserialize)]
struct QmpLine {
    event: Option<String>,
    id: Option<u64>,
    #[serde(rename = "return")]
    done: Option<Value>,
    error: Option<Refusal>,
}

/// QEMU's first line.
#[derive(Deserialize)]
struct Greeting {
    #[serde(rename = "QMP")]
    qmp: About,
}

#[derive(Deserialize)]
struct About {
    version: Versions,
}

#[derive(Deserialize)]
struct Versions {
    qemu: Version,
}

#[derive(Deserialize)]
struct Version {
    major: u32,
    minor: u32,
    micro: u32,
}

/// QEMU's error answer.
#[derive(Deserialize)]
struct Refusal {
    desc: String,
}

type Answer = Result<Value, Refusal>;

/// Pending commands by id, each with the channel for its answer, in the order in which they were sent.
type Queue = VecDeque<(u64, oneshot::Sender<Answer>)>;

/// Pending commands; `None` after the session has ended.
struct Waiting(Mutex<Option<Queue>>);

impl Waiting {
    fn lock(&self) -> MutexGuard<'_, Option<Queue>> {
        // Every change is a single insertion or removal, so a panic cannot leave the queue inconsistent.
        self.0.lock()
    }

    fn add(&self, id: u64) -> Option<oneshot::Receiver<Answer>> {
        let (sender, receiver) = oneshot::channel();
        self.lock().as_mut()?.push_back((id, sender));
        Some(receiver)
    }

    /// Removes the pending command with this id. Returns `None` if the answer belongs to a command of an earlier
    /// session, which QEMU was still executing.
    fn take(&self, id: Option<u64>) -> Option<oneshot::Sender<Answer>> {
        let next = self
            .lock()
            .as_mut()?
            .pop_front_if(|(next, _)| Some(*next) == id)?;
        Some(next.1)
    }

    fn end(&self) {
        *self.lock() = None;
    }
}

type Lines = FramedRead<OwnedReadHalf, LinesCodec>;

async fn next_line(lines: &mut Lines) -> io::Result<String> {
    match lines.next().await {
        Some(Ok(line)) => Ok(line),
        Some(Err(error)) => Err(io::Error::other(error)),
        None => Err(io::ErrorKind::UnexpectedEof.into()),
    }
}

/// Delivers events and answers until the connection ends.
async fn read(
    mut lines: Lines,
    waiting: Arc<Waiting>,
    events: mpsc::Sender<Event>,
) -> io::Result<()> {
    // Answers to an earlier session all come before the first answer to this one.
    let mut is_established = false;
    loop {
        let line = next_line(&mut lines).await?;
        let heard: QmpLine = serde_json::from_str(&line)?;
        let answer = match (heard.event, heard.error) {
            (Some(name), _) => {
                match serde_json::from_str(&line).and_then(Event::read) {
                    // If the channel is full, nobody is handling the machine's events. Its next owner asks QEMU for the
                    // state.
                    Ok(Some(event)) => drop(events.try_send(event)),
                    Ok(None) => {}
                    Err(error) => tracing::warn!(name, %error, "cannot read a QMP event"),
                }
                continue;
            }
            (None, Some(refusal)) => Err(refusal),
            (None, None) => Ok(heard.done.unwrap_or_default()),
        };

        match waiting.take(heard.id) {
            Some(caller) => {
                is_established = true;
                // The send fails if the caller has stopped waiting.
                drop(caller.send(answer));
            }
            // QEMU could not parse a command, so the real answer will never come.
            None if heard.id.is_none() || is_established => {
                let reason = answer.err().map(|refusal| refusal.desc);
                tracing::warn!(id = ?heard.id, reason, "QEMU's answer belongs to no command; ending the QMP session");
                return Err(io::ErrorKind::InvalidData.into());
            }
            None => {
                tracing::debug!(id = ?heard.id, "received an answer to a command of an earlier session")
            }
        }
    }
}

fn first_id() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    since.map_or(0, |since| since.as_micros() as u64 % 100_000_000)
}

impl Qmp {
    /// Opens a session on `socket` and returns it with its events. QEMU sends its greeting as soon as its main loop
    /// runs; `timeout` is the time limit for that.
    pub async fn connect(
        socket: &Path,
        pid: u32,
        timeout: Duration,
    ) -> Result<(Self, mpsc::Receiver<Event>), QmpError> {
        let greet = async {
            let (read, write) = UnixStream::connect(socket).await?.into_split();
            let mut lines = FramedRead::new(read, LinesCodec::new_with_max_length(LINE_BYTES));
            let mut line = next_line(&mut lines).await?;
            // QEMU forgets the last client's session only when it greets the next, and sends events until then.
            while line.starts_with(r#"{"timestamp""#) {
                tracing::debug!(line, "ignoring an event of an earlier session");
                line = next_line(&mut lines).await?;
            }
            let greeting: Greeting = serde_json::from_str(&line)?;
            io::Result::Ok((lines, write, greeting.qmp.version.qemu))
        };
        let (lines, write, version) = tokio::time::timeout(timeout, greet)
            .await
            .map_err(|_| QmpError::TimedOut {
                command: "greeting",
                timeout,
            })?
            .map_err(|error| failed("greeting", error))?;

        let waiting = Arc::new(Waiting(Mutex::new(Some(VecDeque::new()))));
        let (sender, events) = mpsc::channel(EVENTS);
        let answers = Arc::clone(&waiting);
        let reader = tokio::spawn(async move {
            if let Err(error) = read(lines, Arc::clone(&answers), sender).await {
                tracing::debug!(%error, "QMP session ended");
            }
            answers.end();
        });

        let session = Self {
            write: tokio::sync::Mutex::new(write),
            waiting,
            version: format!("{}.{}.{}", version.major, version.minor, version.micro),
            pid,
            reader,
            next: AtomicU64::new(first_id()),
            is_broken: AtomicBool::new(false),
        };
        session.run(QmpCapabilities).await?;
        Ok((session, events))
    }

    /// Version of QEMU, such as "10.0.2".
    pub fn version(&self) -> &str {
        &self.version
    }

    /// Executes a command.
    ///
    /// Not cancellation safe: dropping the future may leave a partly written command. After a timeout all further
    /// commands fail, and the machine must be adopted again.
    pub async fn run<C: QmpCommand>(&self, command: C) -> Result<C::Answer, QmpError> {
        let arguments =
            serde_json::to_value(&command).map_err(|error| failed(C::NAME, error.into()))?;
        let answer = self.execute(C::NAME, arguments, None).await?;
        serde_json::from_value(answer).map_err(|error| failed(C::NAME, error.into()))
    }

    /// Gives QEMU a copy of a descriptor.
    pub async fn pass(&self, command: GetFd, fd: BorrowedFd<'_>) -> Result<(), QmpError> {
        let arguments =
            serde_json::to_value(&command).map_err(|error| failed(GetFd::NAME, error.into()))?;
        self.execute(GetFd::NAME, arguments, Some(fd)).await?;
        Ok(())
    }

    /// The part of [`Self::run`] that is compiled only once for all commands.
    async fn execute(
        &self,
        command: &'static str,
        arguments: Value,
        fd: Option<BorrowedFd<'_>>,
    ) -> Result<Value, QmpError> {
        if self.is_broken.load(Ordering::Relaxed) {
            return Err(failed(
                command,
                io::Error::other("an earlier command timed out"),
            ));
        }

        match self.exchange_in_time(command, arguments, fd).await? {
            Ok(value) => Ok(value),
            Err(refusal) => Err(QmpError::Refused {
                command,
                reason: refusal.desc.trim_end().to_owned(),
            }),
        }
    }

    /// QEMU answers nothing while a device waits for guest memory, which may come over a slow link. So the time limit
    /// begins again while pages arrive. A guest that continues may have to wait long for its first page.
    async fn exchange_in_time(
        &self,
        command: &'static str,
        arguments: Value,
        fd: Option<BorrowedFd<'_>>,
    ) -> Result<Answer, QmpError> {
        let mut answer = pin!(self.exchange(command, arguments, fd));
        let mut paging = Paging::of(self.pid);
        let begun = Instant::now();
        for _ in 0..MAX_PERIODS {
            if let Ok(answer) = tokio::time::timeout(COMMAND_TIMEOUT, &mut answer).await {
                return answer.map_err(|error| failed(command, error));
            }
            let is_starting = command == Cont::NAME && paging.is_waiting();
            if !paging.has_advanced() && !is_starting {
                break;
            }
        }

        self.is_broken.store(true, Ordering::Relaxed);
        Err(QmpError::TimedOut {
            command,
            timeout: begun.elapsed(),
        })
    }

    /// Sends a command and waits for its answer.
    async fn exchange(
        &self,
        command: &'static str,
        arguments: Value,
        fd: Option<BorrowedFd<'_>>,
    ) -> io::Result<Answer> {
        let has_any = arguments.as_object().is_some_and(|all| !all.is_empty());
        let id = self.next.fetch_add(1, Ordering::Relaxed);
        let mut line = serde_json::to_vec(&EncodedCommand {
            execute: command,
            arguments: has_any.then_some(arguments),
            id,
        })?;
        line.push(b'\n');

        let answer = {
            let mut write = self.write.lock().await;
            // Register the command while holding the write lock: answers arrive in the order in which the commands were
            // written.
            let answer = self.waiting.add(id).ok_or(io::ErrorKind::NotConnected)?;
            let sent = os::lines::send_start(write.as_ref(), &line, fd.as_slice()).await?;
            write.write_all(&line[sent..]).await?;
            answer
        };
        answer
            .await
            .map_err(|_| io::Error::from(io::ErrorKind::UnexpectedEof))
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, BufReader},
        net::{UnixListener, unix::OwnedReadHalf},
    };

    use super::*;

    const GREETING: &str = r#"{"QMP": {"version": {"qemu": {"micro": 2, "minor": 0, "major": 10}, "package": ""}, "capabilities": ["oob"]}}"#;

    /// Acts as QEMU.
    struct Peer {
        lines: tokio::io::Lines<BufReader<OwnedReadHalf>>,
        write: OwnedWriteHalf,
    }

    impl Peer {
        async fn say(&mut self, line: &str) {
            self.write.write_all(line.as_bytes()).await.unwrap();
            self.write.write_all(b"\r\n").await.unwrap();
        }

        /// Reads a command. Returns the command without its id, and the id.
        async fn hear(&mut self) -> (String, u64) {
            let line = self.lines.next_line().await.unwrap().unwrap();
            let (command, id) = line.rsplit_once(",\"id\":").unwrap();
            (
                format!("{command}}}"),
                id.trim_end_matches('}').parse().unwrap(),
            )
        }

        async fn done(&mut self, id: u64) {
            self.say(&format!(r#"{{"return": {{}}, "id": {id}}}"#))
                .await;
        }
    }

    async fn session() -> (Qmp, mpsc::Receiver<Event>, Peer) {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("qmp");
        let listener = UnixListener::bind(&path).unwrap();
        let peer = async {
            let (read, write) = listener.accept().await.unwrap().0.into_split();
            let lines = BufReader::new(read).lines();
            let mut peer = Peer { lines, write };
            peer.say(GREETING).await;
            // The answer to a command of an earlier agent, which was killed.
            peer.done(200_000_000).await;
            let (command, id) = peer.hear().await;
            assert_eq!(command, r#"{"execute":"qmp_capabilities"}"#);
            peer.done(200_000_001).await;
            peer.done(id).await;
            peer
        };
        let connected = Qmp::connect(&path, 0, COMMAND_TIMEOUT);
        let (connected, peer) = tokio::join!(connected, peer);
        let (qmp, events) = connected.unwrap();
        assert_eq!(qmp.version(), "10.0.2");
        (qmp, events, peer)
    }

    #[tokio::test]
    async fn commands_are_said_together_and_answered_in_their_order() {
        let (qmp, mut events, mut peer) = session().await;
        let add = BlockdevAdd(serde_json::json!({"driver": "null-co"}));
        let commands = async { tokio::join!(biased; qmp.run(Stop), qmp.run(add), qmp.run(Cont)) };
        let qemu = async {
            // QEMU receives all three commands before it answers the first.
            let (stop, first) = peer.hear().await;
            assert_eq!(stop, r#"{"execute":"stop"}"#);
            let (add, second) = peer.hear().await;
            let wanted = r#"{"execute":"blockdev-add","arguments":{"driver":"null-co"}}"#;
            assert_eq!(add, wanted);
            let (cont, third) = peer.hear().await;
            assert_eq!(cont, r#"{"execute":"cont"}"#);
            peer.say(r#"{"event": "FROM_THE_FUTURE", "data": {}, "timestamp": {"seconds": 1, "microseconds": 2}}"#)
                .await;
            peer.done(first).await;
            peer.say(r#"{"event": "STOP", "timestamp": {"seconds": 1, "microseconds": 2}}"#)
                .await;
            peer.say(&format!(r#"{{"error": {{"class": "GenericError", "desc": "no such driver"}}, "id": {second}}}"#))
                .await;
            peer.done(third).await;
        };
        let ((stopped, added, resumed), ()) = tokio::join!(commands, qemu);
        stopped.unwrap();
        resumed.unwrap();
        let refused = added.unwrap_err().to_string();
        assert_eq!(refused, "QEMU refused blockdev-add: no such driver");
        assert!(matches!(events.recv().await, Some(Event::Stop { .. })));
    }

    #[tokio::test]
    async fn whoever_waits_when_the_process_ends_is_told() {
        let (qmp, mut events, mut peer) = session().await;
        let qemu = async {
            peer.hear().await;
            drop(peer);
        };
        let (ended, ()) = tokio::join!(qmp.run(Cont), qemu);
        assert!(
            matches!(ended, Err(QmpError::Connection { .. })),
            "{ended:?}"
        );
        assert!(events.recv().await.is_none());
        let later = qmp.run(Cont).await;
        assert!(
            matches!(later, Err(QmpError::Connection { .. })),
            "{later:?}"
        );
    }

    #[tokio::test]
    async fn a_garbled_command_fails_without_a_timeout() {
        let unparsed = r#"{"error": {"class": "GenericError", "desc": "JSON parse error"}}"#;
        let other_id = r#"{"return": {}, "id": 200000002}"#;
        for answer in [unparsed, other_id, GREETING] {
            let (qmp, _events, mut peer) = session().await;
            let qemu = async {
                peer.hear().await;
                peer.say(answer).await;
            };

            let (stopped, ()) = tokio::join!(qmp.run(Stop), qemu);

            assert!(
                matches!(stopped, Err(QmpError::Connection { .. })),
                "{answer}"
            );
        }
    }
}
