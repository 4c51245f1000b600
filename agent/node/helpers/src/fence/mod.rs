//! Fencing: a VM with high availability (HA) is restored on another node when its host is lost, but must never run on
//! two hosts. So each such VM runs under a *watchdog* ([`watchdog`]), a separate process that stops the VM when no
//! leader has heard of this host for a while. The leader ([`lead`]) restores the VM elsewhere only after that time has
//! passed.
//!
//! Why a VM cannot run on two hosts:
//!
//! - A node sends a heartbeat at `s`, by its own clock. The leader answers how long ago (`age`) a majority
//!   confirmed its leadership, which was at `s - age` or later. The node's VMs may run until `s - age + GRANT_TTL`.
//! - The leader gives up a node that has been silent for [`GRANT_TTL`] and [`MARGIN`]. By then, its last grant to that
//!   node has expired. From then on it grants that node nothing until its proposal to restore the VMs has been applied.
//! - A new leader was elected after every `s - age` of earlier leaders, and waits for the same time before it gives up
//!   a node.
//! - To start a VM, or to continue a stopped one, a node needs a grant, and a state at least as new as the leader's at
//!   the time of the grant. So a node that was given up first learns that its VMs live elsewhere. The watchdog refuses
//!   orders that arrive after the grant has expired, so that an agent that was suspended cannot act late.
//!
//! Requirements for hosts: clocks run at the same speed to within a tenth, and a signal stops a process within
//! [`MARGIN`].

mod lead;
pub mod watchdog;
pub mod wire;

use std::sync::atomic::AtomicBool;
use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use client::failure::chain;
use common::{cluster::Cluster, tasks::TaskTracker};
use domain::{GuardVms, Ha, NodeId, Published, State, VmId};
use os::{process::ProcessId, ticks::next_tick};
use parking_lot::Mutex;
use qemu::{machine::Engine, names::VmName};
use raft::node::Leading;
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
    sync::{Notify, watch},
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use self::wire::{Answer, Order, read};
use super::supervisor::{HelperProcess, is_absence, line};

pub use self::lead::lead;

/// How long a host's VMs may run after a leader has heard of the host.
pub const GRANT_TTL: Duration = Duration::from_secs(6);
/// Additional time before a leader gives up a node. Covers the difference in clock speed and the delivery of a signal.
pub const MARGIN: Duration = Duration::from_millis(600);

/// How long the watchdog may take to answer.
const TIMEOUT: Duration = Duration::from_secs(2);
/// How long the start of a VM waits for a grant.
const GRANTED_WITHIN: Duration = Duration::from_secs(10);
/// Maximum interval between two checks whether all VMs with HA are watched.
const TICK: Duration = Duration::from_millis(500);
/// Time limit for a report before it is repeated.
const REPORT_TIMEOUT: Duration = Duration::from_secs(1);

/// `CLOCK_BOOTTIME` in nanoseconds. All processes of a host share this clock, and it also counts while the host is
/// suspended.
pub fn boottime() -> u64 {
    nanos(os::sys::boot_clock::uptime())
}

fn nanos(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).unwrap_or(u64::MAX)
}

/// A leader's permission to run VMs with HA.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Grant {
    /// End of the permission, see [`boottime`].
    until: u64,
    /// The log index that this node's state must include before a VM may start.
    index: u64,
}

impl Grant {
    fn is_past(self) -> bool {
        boottime() >= self.until
    }
}

/// The leader's grant in its answer to a renewal.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Answered {
    /// Time since a majority last confirmed the leadership.
    pub age: Duration,
    /// The log index that the leader's state includes.
    pub index: u64,
}

/// The reason why a VM with high availability may not run here now.
#[derive(Debug, thiserror::Error)]
pub enum FenceError {
    /// This host has no valid grant.
    #[error(
        "it has high availability, and no leader has confirmed lately that this host is not lost"
    )]
    Unconfirmed,
    /// The VM was moved or restored.
    #[error("it lives on another node")]
    Elsewhere,
    /// The VM was deleted.
    #[error("it was deleted")]
    Deleted,
    /// The watchdog refused an order.
    #[error("{0}")]
    Refused(String),
    /// The watchdog cannot be started, or does not answer.
    #[error("cannot use the watchdog: {0}")]
    Watchdog(String),
}

/// Fencing on this node: the link to the watchdog and, on the leader, the grants to other nodes.
#[derive(Debug)]
pub struct Fence {
    watchdog: HelperProcess,
    node: NodeId,
    published: watch::Receiver<Published>,
    grant: watch::Sender<Grant>,
    link: tokio::sync::Mutex<Option<Link>>,
    /// The watched VMs, and whether each is stopped, from the watchdog's last answer.
    known: Mutex<BTreeMap<String, bool>>,
    /// Notified when a new grant must be sent to the watchdog.
    new_grant: Notify,
    /// The last confirmation of the leadership by a majority, while this node is the leader.
    leading: Mutex<Option<Leading>>,
    /// Nodes that get no grants, because their VMs are being restored elsewhere.
    given_up: Mutex<BTreeSet<NodeId>>,
    /// True if another node has asked for a grant since the leader's last round.
    is_grant_requested: AtomicBool,
}

#[derive(Debug)]
struct Link {
    reader: BufReader<OwnedReadHalf>,
    writer: OwnedWriteHalf,
}

impl Link {
    async fn ask(&mut self, order: &Order) -> io::Result<Answer> {
        self.writer.write_all(&line(order)?).await?;
        let mut answer = String::new();
        match self.reader.read_line(&mut answer).await? {
            0 => Err(io::Error::other("the watchdog has ended")),
            _ => read(&answer),
        }
    }
}

impl Fence {
    /// Creates the fencing of `node`. Its tasks end on `cancel` and are tracked in `tasks`.
    pub fn new(
        engine: Arc<Engine>,
        node: NodeId,
        published: watch::Receiver<Published>,
        cancel: CancellationToken,
        tasks: TaskTracker,
    ) -> Self {
        Self {
            watchdog: HelperProcess::new("watchdog", engine, cancel, tasks),
            node,
            published,
            grant: watch::Sender::default(),
            link: tokio::sync::Mutex::default(),
            known: Mutex::default(),
            new_grant: Notify::new(),
            leading: Mutex::default(),
            given_up: Mutex::default(),
            is_grant_requested: AtomicBool::new(false),
        }
    }

    fn state(&self) -> Arc<State> {
        Arc::clone(&self.published.borrow().view)
    }

    /// True if the watchdog has stopped a VM. It waits for a grant also if it has lost its high availability since.
    pub fn needs_grant(&self) -> bool {
        self.known.lock().values().any(|is_stopped| *is_stopped)
    }

    /// Applies the leader's answer to a renewal that was sent at `sent`, see [`boottime`].
    pub fn granted(&self, sent: u64, answered: Answered) {
        let until = sent
            .saturating_sub(nanos(answered.age))
            .saturating_add(nanos(GRANT_TTL));
        let is_news = self.grant.send_if_modified(|grant| {
            let is_news = until > grant.until;
            if is_news {
                let index = answered.index;
                *grant = Grant { until, index };
            }
            is_news
        });
        if is_news {
            self.new_grant.notify_one();
        }
    }

    /// Returns once a VM's process may run: at once for VMs without HA. A VM with HA waits for a grant, and is watched
    /// from then on.
    pub async fn admit(&self, vm: &VmName, process: ProcessId) -> Result<(), FenceError> {
        let Ok(id) = vm.0.parse::<VmId>() else {
            return Ok(());
        };
        if self.state().vms.get(&id).is_none_or(|vm| vm.ha == Ha::Off) {
            return Ok(());
        }

        let granted = timeout(GRANTED_WITHIN, self.until_granted()).await;
        let (grant, state) = granted.map_err(|_| FenceError::Unconfirmed)?;
        match state.vms.get(&id) {
            Some(vm) if vm.node != self.node => return Err(FenceError::Elsewhere),
            Some(_) => {}
            None => return Err(FenceError::Deleted),
        }

        self.send_until().await?;
        let vm = vm.0.clone();
        let known_until = grant.until;
        let watch = Order::Watch {
            vm,
            process,
            known_until,
        };
        self.order(watch).await
    }

    /// Waits for a valid grant and a state that is new enough for it.
    async fn until_granted(&self) -> (Grant, Arc<State>) {
        let mut grants = self.grant.subscribe();
        let mut published = self.published.clone();
        loop {
            let grant = *grants.borrow_and_update();
            let now = published.borrow_and_update().clone();
            if !grant.is_past() && now.index >= grant.index {
                return (grant, now.view);
            }
            tokio::select! {
                _ = grants.changed() => {}
                _ = published.changed() => {}
            }
        }
    }

    async fn send_until(&self) -> Result<(), FenceError> {
        let at = self.grant.borrow().until;
        self.order(Order::Until { at }).await
    }

    /// Sends `order` to the watchdog, and starts the watchdog if none runs. Orders are idempotent, so a retry is safe.
    async fn order(&self, order: Order) -> Result<(), FenceError> {
        let mut link = self.link.lock().await;
        let mut problem = String::new();
        // The first attempt may find that the known watchdog has just ended.
        for _ in 0..2 {
            let asked = async {
                let mut connection = match link.take() {
                    Some(connection) => connection,
                    None => self.reach().await?,
                };
                let answer = connection.ask(&order).await?;
                *link = Some(connection);
                Ok::<_, io::Error>(answer)
            };
            match timeout(TIMEOUT, asked).await {
                Ok(Ok(answer)) => {
                    self.known.lock().clone_from(&answer.vms);
                    return match answer.problem.as_str() {
                        "" => Ok(()),
                        problem => Err(FenceError::Refused(problem.to_owned())),
                    };
                }
                Ok(Err(error)) => problem = chain(&error),
                Err(_) => problem = "the watchdog does not answer".to_owned(),
            }
        }
        let tail = self.watchdog.log_tail();
        Err(FenceError::Watchdog(format!("{problem}{tail}")))
    }

    /// Asks the watchdog that an earlier agent started, if it still runs, which VMs it watches. The state cannot tell:
    /// a VM that the watchdog has stopped may live on another node by now.
    async fn find(&self) -> Result<(), FenceError> {
        let mut link = self.link.lock().await;
        if link.is_none() {
            let found = self.connect().await;
            *link = found.map_err(|error| FenceError::Watchdog(chain(&error)))?;
        }
        if link.is_none() {
            return Ok(());
        }

        drop(link);
        self.send_until().await
    }

    /// Connects to the running watchdog, or starts a new one. There must never be two: a VM watched by one must not be
    /// watched by the other.
    async fn reach(&self) -> io::Result<Link> {
        if let Some(connection) = self.connect().await? {
            return Ok(connection);
        }
        self.watchdog.start([])?;
        let started = self.connect().await?;
        started.ok_or_else(|| io::Error::other("the watchdog ended right after its start"))
    }

    async fn connect(&self) -> io::Result<Option<Link>> {
        let socket = self.watchdog.socket()?;
        match UnixStream::connect(socket.path()).await {
            Ok(stream) => Ok(Some(connected(stream))),
            Err(error) if is_absence(&error) => Ok(None),
            Err(error) => Err(error),
        }
    }
}

fn connected(stream: UnixStream) -> Link {
    let (reader, writer) = stream.into_split();
    Link {
        reader: BufReader::new(reader),
        writer,
    }
}

/// What the fencing needs to know of a VM on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FencedVm {
    /// The VM's QEMU process; `None` without a process.
    pub process: Option<ProcessId>,
    /// True if the guest was started.
    pub runs: bool,
    /// True if the VM has no process and none is being started.
    pub is_over: bool,
}

/// Keeps all VMs with HA watched. `observe` returns what is known of a VM, or `None` if the VM is not on this node.
/// Runs until `cancel`.
pub async fn run(
    fence: Arc<Fence>,
    cluster: Arc<Cluster>,
    observe: impl Fn(VmId) -> Option<FencedVm>,
    cancel: CancellationToken,
) {
    while let Err(error) = fence.find().await {
        tracing::warn!(%error, "cannot ask the watchdog of an earlier agent");
        if cancel.run_until_cancelled(sleep(TICK)).await.is_none() {
            return;
        }
    }

    let mut published = fence.published.clone();
    loop {
        if let Err(error) = compare(&fence, &cluster, &observe).await {
            tracing::warn!(%error, "cannot watch all VMs with high availability");
        }
        let news = async {
            tokio::select! {
                () = fence.new_grant.notified() => {}
                _ = published.changed() => {}
            }
        };
        tokio::select! {
            () = cancel.cancelled() => return,
            () = next_tick(cluster.interval(TICK)) => {}
            // Limits the checks when many changes arrive.
            () = news => sleep(PACE).await,
        }
    }
}

/// Minimum pause between two checks.
const PACE: Duration = Duration::from_millis(20);

/// Compares the watched VMs with the VMs that must be watched, and corrects the difference. Decides whether stopped VMs
/// continue or end.
async fn compare(
    fence: &Fence,
    cluster: &Cluster,
    observe: &impl Fn(VmId) -> Option<FencedVm>,
) -> Result<(), FenceError> {
    let grant = *fence.grant.borrow();
    let Published { index, view: state } = fence.published.borrow().clone();
    // Only then is this node's knowledge of where VMs live as new as the grant.
    let is_current = !grant.is_past() && index >= grant.index;
    let known_until = grant.until;

    let here = state
        .vms
        .active_of(fence.node)
        .filter(|vm| vm.ha != Ha::Off);
    let with_ha: Vec<VmId> = here.map(|vm| vm.id).collect();
    if with_ha.is_empty() && fence.known.lock().is_empty() {
        // Closes the link: the watchdog ends when no agent is connected and it watches nothing.
        *fence.link.lock().await = None;
        return Ok(());
    }

    fence.send_until().await?;
    let known = fence.known.lock().clone();
    for id in &with_ha {
        let Some(fenced_vm) = observe(*id) else {
            continue;
        };
        let vm = id.to_string();
        if state.vms.get(id).is_some_and(|vm| vm.ha == Ha::Arming) && grant.is_past() {
            // HA is not in force yet: no other node would restore this VM. So it may run without a grant.
            continue;
        }
        // A VM that is just starting is registered by `admit`.
        if let Some(process) = fenced_vm.process
            && fenced_vm.runs
            && !known.contains_key(&vm)
        {
            let watch = Order::Watch {
                vm,
                process,
                known_until,
            };
            fence.order(watch).await?;
        }
    }

    for (vm, is_stopped) in known {
        let Ok(id) = vm.parse::<VmId>() else { continue };
        let found = state.vms.get(&id);
        let order = match found {
            Some(found) if found.node == fence.node && found.ha == Ha::Off && !is_stopped => {
                Order::Forget { vm }
            }
            _ if !is_stopped || !is_current => continue,
            _ if state.awaits_report(fence.node) || state.is_unconfirmed(id) => continue,
            Some(found) if found.node == fence.node => Order::Resume { vm, known_until },
            _ if state.may_have_forgotten(id, fence.node) => continue,
            // The VM now lives on another node, or was deleted.
            _ => Order::End { vm },
        };
        tracing::info!(?order, "deciding about a watched VM");
        fence.order(order).await?;
    }

    report(fence, cluster, observe, &state).await;
    Ok(())
}

/// Reports VMs for which HA was requested and that can no longer run unwatched. From then on they may be restored
/// elsewhere.
async fn report(
    fence: &Fence,
    cluster: &Cluster,
    observe: &impl Fn(VmId) -> Option<FencedVm>,
    state: &State,
) {
    let known = fence.known.lock().clone();
    let arming = state
        .vms
        .active_of(fence.node)
        .filter(|vm| vm.ha == Ha::Arming);
    let mut vms: Vec<VmId> = arming.map(|vm| vm.id).collect();
    vms.retain(|vm| {
        // A VM without a process is safe, too: its next start must pass `admit`.
        let has_no_process = observe(*vm).is_none_or(|fenced_vm| fenced_vm.is_over);
        has_no_process || known.contains_key(&vm.to_string())
    });
    if vms.is_empty() {
        return;
    }

    let command = GuardVms {
        node: fence.node,
        vms,
    }
    .into();
    let deadline = Instant::now() + REPORT_TIMEOUT;
    if let Err(error) = cluster.propose(None, command, deadline).await {
        tracing::debug!(%error, "cannot report the watched VMs yet");
    }
}
