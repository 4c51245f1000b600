//! The agent's side of the switch: starts the switch when it is needed, or finds the one that an earlier agent started,
//! and connects VMs to it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use common::tasks::TaskTracker;
use domain::VmId;
use os::{lines, rate::Bandwidth};
use parking_lot::Mutex;
use qemu::{layout::SocketPath, machine::Engine};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    net::UnixStream,
    sync::Notify,
    time::timeout,
};
use tokio_util::sync::CancellationToken;

use super::wire::{ToAgent, ToSwitch};
use crate::supervisor::{HelperProcess, is_absence, line};

/// How long the switch may take to answer.
const TIMEOUT: Duration = Duration::from_secs(10);

/// A member of a group, as the switch identifies it.
#[derive(Debug)]
pub struct Member {
    /// Id of the group, which is the id of its first VM.
    pub group: VmId,
    /// The member's number in the group.
    pub number: u8,
    /// The limits that the switch shares with the other paths of the VM.
    pub bandwidth: Bandwidth,
    /// Bytes a second in each direction. 0 means no limit.
    pub rate: u64,
}

/// How a VM is connected. It must be connected again when this changes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Attachment {
    /// The process id of its QEMU, or 0 without a process.
    pub pid: u32,
    /// See [`Member::rate`].
    pub rate: u64,
}

/// The agent's link to the switch of this node.
#[derive(Debug)]
pub struct Switch {
    process: Arc<HelperProcess>,
    /// User and group id for the switch process; `None` to keep the agent's.
    user: Option<(u32, u32)>,
    link: Arc<tokio::sync::Mutex<Option<Link>>>,
    plugged: Arc<Mutex<Plugged>>,
    /// Notified when the switch has ended: all members must be connected again.
    changed: Arc<Notify>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

/// Why a VM could not be connected. The concrete type belongs to `vms`, which this module must not use.
type PlugError = Arc<dyn std::error::Error + Send + Sync>;

/// The connection state of all members.
#[derive(Debug, Default)]
struct Plugged {
    /// Connected VMs.
    vms: BTreeMap<VmId, Attachment>,
    /// VMs that are being connected.
    under_way: BTreeSet<VmId>,
    /// Why a VM could not be connected.
    problems: BTreeMap<VmId, PlugError>,
}

/// A connection to the switch process.
#[derive(Debug)]
struct Link {
    stream: BufReader<UnixStream>,
    /// Cancelled when the switch has ended.
    gone: CancellationToken,
}

/// The switch cannot be started, or does not answer.
#[derive(Debug, thiserror::Error)]
#[error("cannot use the switch: {0}")]
pub struct SwitchError(String);

impl Switch {
    /// Creates the link. Its tasks end on `cancel` and are tracked in `tasks`.
    pub fn new(
        engine: Arc<Engine>,
        user: Option<(u32, u32)>,
        changed: Arc<Notify>,
        cancel: CancellationToken,
        tasks: TaskTracker,
    ) -> Self {
        let process = HelperProcess::new("switch", engine, cancel.clone(), tasks.clone());
        Self {
            process: Arc::new(process),
            user,
            link: Arc::default(),
            plugged: Arc::default(),
            changed,
            cancel,
            tasks,
        }
    }

    /// The VMs that are being connected, or are connected as `desired` says.
    pub fn observe(&self, desired: impl Fn(VmId) -> Attachment) -> BTreeSet<VmId> {
        let mut plugged = self.plugged.lock();
        plugged.vms.retain(|vm, current| desired(*vm) == *current);
        plugged.problems.retain(|vm, _| desired(*vm).pid != 0);
        let all = plugged.vms.keys().chain(&plugged.under_way);
        all.copied().collect()
    }

    /// The reason why a VM could not be connected.
    pub fn problem(&self, vm: VmId) -> Option<PlugError> {
        self.plugged.lock().problems.get(&vm).cloned()
    }

    /// Starts to connect a VM. `false` if that is already in progress.
    pub fn begin(&self, vm: VmId) -> bool {
        self.plugged.lock().under_way.insert(vm)
    }

    /// Ends the attempt to connect a VM, and records the result.
    pub fn end(&self, vm: VmId, attachment: Attachment, outcome: Result<(), PlugError>) {
        let mut plugged = self.plugged.lock();
        plugged.under_way.remove(&vm);
        match outcome {
            Ok(()) => {
                plugged.problems.remove(&vm);
                plugged.vms.insert(vm, attachment);
            }
            Err(problem) => {
                plugged.problems.insert(vm, problem);
            }
        }
    }

    /// Connects a member: the switch forwards frames between `socket` and the other members of the group.
    pub async fn plug(&self, member: &Member, socket: &OwnedFd) -> Result<(), SwitchError> {
        let mut link = self.link.lock().await;
        let mut problem = String::new();
        // The first attempt may find that the known switch has just ended.
        for _ in 0..2 {
            let exchange = async {
                let to = match link.take().filter(|link| !link.gone.is_cancelled()) {
                    Some(existing) => link.insert(existing),
                    None => link.insert(self.reach().await?),
                };
                to.plug(member, socket).await
            };
            match exchange.await {
                Ok(()) => return Ok(()),
                Err(error) => problem = error.to_string(),
            }
            *link = None;
        }
        let tail = self.process.log_tail();
        Err(SwitchError(format!("{problem}{tail}")))
    }

    /// Connects to the switch that an earlier agent started, or removes what a dead one left.
    pub async fn find(&self) -> io::Result<()> {
        let mut link = self.link.lock().await;
        let path = self.process.socket()?;
        match self.connect(&path).await {
            Ok(found) => *link = Some(found),
            Err(error) if is_absence(&error) => self.process.clear_away(),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    /// Connects to the running switch, or starts a new one.
    async fn reach(&self) -> io::Result<Link> {
        let path = self.process.socket()?;
        match self.connect(&path).await {
            Err(error) if is_absence(&error) => {
                self.start()?;
                self.connect(&path).await
            }
            other => other,
        }
    }

    fn start(&self) -> io::Result<()> {
        let user = self.user.map(|(uid, gid)| {
            let uid = uid.to_string();
            let gid = gid.to_string();
            ["--user".into(), uid.into(), "--group".into(), gid.into()]
        });
        self.process.start(user.into_iter().flatten()).map(drop)
    }

    async fn connect(&self, path: &SocketPath) -> io::Result<Link> {
        let stream = UnixStream::connect(path.path()).await?;
        // No messages are sent on this connection. Its end shows that the switch has ended.
        let mut watched = UnixStream::connect(path.path()).await?;

        let gone = CancellationToken::new();
        let ended = gone.clone();
        let cancel = self.cancel.clone();
        let plugged = Arc::clone(&self.plugged);
        let changed = Arc::clone(&self.changed);
        let process = Arc::clone(&self.process);
        let link = Arc::clone(&self.link);
        self.tasks.spawn(async move {
            tokio::select! {
                () = cancel.cancelled() => return,
                // Data, an error and the end of the stream all mean that the switch has ended.
                _ended = watched.read_u8() => {}
            }
            ended.cancel();
            let mut link = link.lock().await;
            // A new switch may already be running.
            if link.as_ref().is_none_or(|link| link.gone.is_cancelled()) {
                *link = None;
                plugged.lock().vms.clear();
                process.clear_away();
            }
            drop(link);
            changed.notify_one();
        });

        Ok(Link {
            stream: BufReader::new(stream),
            gone,
        })
    }
}

impl Link {
    async fn plug(&mut self, member: &Member, socket: &OwnedFd) -> io::Result<()> {
        let rate = member.bandwidth.share(member.rate)?;
        let files = rate.as_deref().into_iter().chain([socket]);
        let files: Vec<_> = files.map(AsFd::as_fd).collect();
        let message = line(&ToSwitch::Plug {
            segment: member.group.to_string(),
            number: member.number,
            has_rate: rate.is_some(),
        })?;

        let exchange = async {
            lines::send(self.stream.get_mut(), &message, &files).await?;
            let mut answer = String::new();
            match self.stream.read_line(&mut answer).await? {
                0 => Err(io::ErrorKind::UnexpectedEof.into()),
                _ => Ok(serde_json::from_str::<ToAgent>(&answer)?),
            }
        };
        match timeout(TIMEOUT, exchange).await {
            Err(_) => Err(io::Error::other("the switch does not answer")),
            Ok(Err(error)) => Err(error),
            Ok(Ok(ToAgent::Done {
                problem: Some(problem),
                ..
            })) => Err(io::Error::other(problem)),
            Ok(Ok(ToAgent::Done { .. })) => Ok(()),
        }
    }
}
