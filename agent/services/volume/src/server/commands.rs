//! Serves one connection: the agent's command, and the stream that follows it.

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
    sync::Arc,
    thread,
    time::{Duration, Instant},
};

use guest::volume::{Operation, Reply, Request, frame::MAX_DATA};
use parking_lot::Mutex;
use rustix::{fs::OFlags, net::sockopt::set_socket_send_buffer_size};

use super::gate::{Gate, Ticket};
use crate::{
    connection::{Connection, failure},
    control::{self, Answer, Command, MAX_MESSAGE, Refusal, Status},
    disk::beneath::{self, errno, if_present},
    files::orphans::Urgency,
    transfer::{export::Export, import::import},
    volume::{Usage, Volume},
    wire::{FrameReader, FrameWriter},
};

/// This file exists while another node may have taken over the volume, or while the volume is incomplete.
const FROZEN: &str = "frozen";
/// How long a reply waits for the replies to requests that have arrived with it.
const MAX_BATCH_TIME: Duration = Duration::from_millis(2);
/// How long the target of an export may accept nothing.
const EXPORT_TIMEOUT: Duration = Duration::from_mins(2);

/// Agents ask for the status often. With many orphans, measuring the usage takes at most one in so many parts of the time.
const MEASURE_SHARE: u32 = 20;
const MAX_USAGE_AGE: Duration = Duration::from_secs(5);

/// What the process does after a connection.
#[derive(PartialEq, Eq)]
pub enum Next {
    Continue,
    Exit,
}

pub struct Server {
    pub volume: Volume,
    pub gate: Gate,
    /// Held during an export or import.
    transferring: Mutex<()>,
    /// The last measured usage, and until when it is reported.
    usage: Mutex<Option<(Usage, Instant)>>,
}

impl Server {
    pub fn new(volume: Volume) -> io::Result<Self> {
        let gate = Gate::default();
        if is_frozen(&volume)? {
            gate.close();
        }
        Ok(Self {
            volume,
            gate,
            transferring: Mutex::default(),
            usage: Mutex::default(),
        })
    }

    pub fn serve(&self, stream: &Arc<UnixStream>) -> io::Result<Next> {
        match read_command(stream)? {
            Command::Connect {
                identity,
                read_only,
            } => match self.gate.admit(stream, identity, read_only) {
                Ok(ticket) => {
                    send(stream, &Ok(Status::default()))?;
                    // Not logged, because a guest could fill the log.
                    let _ended = self.serve_client(stream, &ticket, read_only);
                }
                Err(refusal) => send(stream, &Err(refusal))?,
            },
            Command::Status => self.answer(stream, Ok(()))?,
            Command::SetLimits(limits) => {
                self.volume.tree.ledger.set_limits(limits);
                self.answer(stream, Ok(()))?;
            }
            Command::Reclaim => {
                let reclaimed = self.reclaim();
                *self.usage.lock() = None;
                self.answer(stream, reclaimed)?;
            }
            Command::EndSessions(vms) => {
                self.gate.disconnect_vms(&vms);
                self.answer(stream, self.volume.end_sessions(&vms))?;
            }
            Command::Stop => {
                self.gate.close();
                *self.usage.lock() = None;
                let _exits_anyway = self.answer(stream, self.volume.publish());
                return Ok(Next::Exit);
            }
            Command::Export => self.export(stream)?,
            Command::Thaw => self.answer(stream, self.thaw())?,
            Command::Import => self.import(stream)?,
        }
        Ok(Next::Continue)
    }

    /// Tells the agent the outcome of its command, and returns it.
    fn answer(&self, stream: &UnixStream, outcome: io::Result<()>) -> io::Result<()> {
        match outcome.and_then(|()| self.status()) {
            Ok(status) => send(stream, &Ok(status)),
            Err(error) => send(stream, &Err(Refusal::Failed(error.to_string()))).and(Err(error)),
        }
    }

    /// Leaves a frozen volume as it is: its export may still send the orphans.
    fn reclaim(&self) -> io::Result<()> {
        if self.gate.is_closed() {
            return Ok(());
        }
        self.volume.reclaim(Urgency::Soon)
    }

    fn status(&self) -> io::Result<Status> {
        let Usage { used, deleted } = self.recent_usage()?;
        Ok(Status {
            used,
            deleted,
            connections: self.gate.connections(),
            sessions: self.volume.sessions.vms()?,
            is_frozen: is_frozen(&self.volume)?,
        })
    }

    fn recent_usage(&self) -> io::Result<Usage> {
        let mut cached = self.usage.lock();
        let now = Instant::now();
        if let Some((usage, _)) = cached.filter(|(_, until)| now < *until) {
            return Ok(usage);
        }

        let usage = self.volume.usage()?;
        *cached = Some((
            usage,
            now + MAX_USAGE_AGE.min(now.elapsed() * MEASURE_SHARE),
        ));
        Ok(usage)
    }

    fn serve_client(
        &self,
        stream: &UnixStream,
        ticket: &Ticket<'_>,
        is_read_only: bool,
    ) -> io::Result<()> {
        set_socket_send_buffer_size(stream, MAX_DATA)?;
        let mut reader = FrameReader::new(stream);
        let mut writer = FrameWriter::new(stream);

        let (first, _) = reader.read::<Request>()?;
        let Some(Operation::Hello(hello)) = first.operation else {
            return Err(io::ErrorKind::InvalidData.into());
        };
        ticket.claim_mount(hello.mount)?;
        let mut connection =
            match Connection::start(&self.volume, &ticket.identity, is_read_only, hello) {
                Ok(connection) => connection,
                Err(error) => {
                    return writer
                        .write(&failure(&first, errno(&error)), &[])
                        .and(writer.flush());
                }
            };
        writer.write(
            &Reply {
                id: first.id,
                epoch: connection.epoch(),
                ..Reply::default()
            },
            &[],
        )?;

        let mut flushed_at = Instant::now();
        loop {
            // A batch of replies wakes the guest once. A failing write also ends a client that was cut off.
            if !reader.has_frame() || flushed_at.elapsed() > MAX_BATCH_TIME {
                writer.flush()?;
            }
            let (request, data) = reader.read()?;
            if writer.is_flushed() {
                flushed_at = Instant::now();
            }

            let response = connection.answer(&request, data);
            if let Some(time) = response.not_before {
                thread::sleep(time.saturating_duration_since(Instant::now()));
            }
            writer.write(&response.reply, &response.data)?;
        }
    }

    fn freeze(&self) -> io::Result<()> {
        let own = &self.volume.tree.roots.own;
        beneath::open(own, FROZEN, OFlags::CREATE)?;
        own.sync_all()?;
        self.gate.close();
        Ok(())
    }

    fn thaw(&self) -> io::Result<()> {
        let own = &self.volume.tree.roots.own;
        if beneath::remove_file(own, FROZEN)? {
            self.gate.open();
            own.sync_all()?;
        }
        Ok(())
    }

    fn check_movable(&self) -> io::Result<()> {
        if !self.volume.tree.is_exclusive() {
            return Err(io::Error::other(
                "only a volume in a node's own directory can move",
            ));
        }
        Ok(())
    }

    fn export(&self, stream: &UnixStream) -> io::Result<()> {
        let _transferring = self.transferring.lock();
        self.answer(stream, self.check_movable())?;
        stream.set_write_timeout(Some(EXPORT_TIMEOUT))?;
        let mut export = Export::begin(&self.volume, stream)?;

        // After an earlier export, only the agent knows whether its target has taken over.
        let was_frozen = self.gate.is_closed();
        let result = self
            .freeze()
            .and_then(|()| export.send_rest())
            .and_then(|()| {
                if !self.gate.is_closed() {
                    return Err(io::Error::other("the volume was thawed during its export"));
                }
                export.end()
            });
        if result.is_err() && !was_frozen {
            self.thaw()?;
        }
        result
    }

    fn import(&self, stream: &UnixStream) -> io::Result<()> {
        let _transferring = self.transferring.lock();
        self.answer(stream, self.prepare_import())?;
        self.answer(
            stream,
            import(&self.volume, stream).and_then(|()| self.thaw()),
        )
    }

    fn prepare_import(&self) -> io::Result<()> {
        self.check_movable()?;
        if self.gate.is_closed() || beneath::entries(&self.volume.tree.top)?.next().is_some() {
            return Err(io::Error::other("an import needs a new directory"));
        }
        self.freeze()
    }
}

fn is_frozen(volume: &Volume) -> io::Result<bool> {
    Ok(if_present(beneath::open(&volume.tree.roots.own, FROZEN, OFlags::PATH))?.is_some())
}

fn read_command(mut stream: &UnixStream) -> io::Result<Command> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    let length = u32::from_be_bytes(length) as usize;
    if length > MAX_MESSAGE {
        return Err(io::ErrorKind::InvalidData.into());
    }

    let mut json = vec![0; length];
    stream.read_exact(&mut json)?;
    Ok(serde_json::from_slice(&json)?)
}

fn send(mut stream: &UnixStream, answer: &Answer) -> io::Result<()> {
    stream.write_all(&control::encode(answer)?)
}
