//! Reaches the guests of this node for calls.

use std::sync::Arc;

use common::tasks::TaskTracker;
use domain::{Phase, Power, StepId, Unready, VmId};
use futures::StreamExt as _;
use guest::channel::{
    message::{Failed, Request, request::What},
    mux::Broken,
};
use os::own_time::OwnTimer;
use proto::rpc::Answers;
use tokio::{
    sync::mpsc,
    time::{Duration, Instant, sleep, sleep_until},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;
use vms::{
    VmHandle, Vms,
    activity::Activity,
    guest::{AtRest, Contact, Guest, GuestUnreachable},
    status::VmPhase,
};

use crate::{
    calls::cluster_access::{ClusterAccess, Found},
    errors::ApiError,
    parts::from_node,
    services::vm::wake::Waker,
};

/// Time to wait for a guest's agent that does not answer yet, in the guest's [own time](OwnTimer). A fork takes its new
/// identity in less time, and a restarted host agent reconnects in less.
pub(super) const CONTACT_TIMEOUT: Duration = Duration::from_secs(5);
/// The same where silence means a busy host: for a sandbox, which is expected to have an agent, and for a VM that a
/// restarted host agent has not taken over yet.
const BUSY_CONTACT_TIMEOUT: Duration = Duration::from_secs(25);
const REST_POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the agent of a guest on this node. Wakes the VM if it sleeps, and waits until the agent answers.
pub(crate) async fn guest(
    guests: &Guests,
    found: &Found,
    deadline: Instant,
) -> Result<Guest, ApiError> {
    let _awake = guests.activity.of(found.vm);
    Box::pin(guests.waker.wake(found.vm, deadline)).await?;
    let state = guests.cluster.state();
    let sleeper = state.vms.get(&found.vm).filter(|vm| vm.serving.wakes());
    if sleeper.is_some_and(|vm| vm.node != guests.cluster.here()) {
        // The VM fell asleep while the call was on its way, and woke on another node. The caller's retry goes there.
        return Err(found.unheard(GuestUnreachable::NotYet));
    }

    let handle = guests.vms.get(found.vm);
    let is_reported_running = state
        .vms
        .get(&found.vm)
        .is_some_and(|vm| vm.phase == Phase::Running);
    match at_rest(guests, found.vm, handle.as_ref()) {
        // The VM is moving to or from this node.
        Some(AtRest::Starting) if is_reported_running => {
            return Err(found.unheard(GuestUnreachable::NotYet));
        }
        Some(rest) => return Err(found.unheard(rest.into())),
        None => {}
    }
    let handle = handle.ok_or_else(|| found.unheard(GuestUnreachable::Silent))?;
    let guest = handle.guest().clone();
    if guest.is_absent() {
        return Err(found.unheard(GuestUnreachable::Absent));
    }

    let is_sandbox = guests.cluster.state().sandbox(found.vm).is_some();
    let timeout = if is_sandbox || is_being_adopted(&handle) {
        BUSY_CONTACT_TIMEOUT
    } else {
        CONTACT_TIMEOUT
    };
    let is_due_before_deadline = Instant::now() + timeout < deadline;
    let mut contact = guest.watch();
    tokio::select! {
        biased;
        _heard = contact.wait_for(|contact| !matches!(contact, Contact::Silent)) => {}
        () = handle.gone() => return Err(found.unheard(GuestUnreachable::NotYet)),
        // The block keeps the timer from reading /proc for a guest that answers already.
        () = async { OwnTimer::start(handle.pid(), None, timeout).expired().await } => {}
        () = sleep_until(deadline) => {
            if is_due_before_deadline {
                return Err(ApiError::GuestStarved { vm: found.name.clone() });
            }
        }
    }

    if !guest.answers() {
        guest.session().map_err(|problem| found.unheard(problem))?;
    }
    if let Ok(session) = guest.session() {
        // The wait never fails a call: the rest of its time is for the guest.
        let limit = deadline.saturating_duration_since(Instant::now()) * 2 / 3;
        let owner = state
            .vms
            .get(&found.vm)
            .map_or("", |vm| &vm.ownership.owner);
        let by = vms::pace::requester(owner, Some(found.vm), &state, guests.cluster.now());
        guests
            .vms
            .pace
            .begin_call(by, handle.pid(), session.since.elapsed(), limit)
            .await;
    }
    Ok(guest)
}

/// Like [`guest`], and waits until the hooks of a fork have prepared it. The guest limits the time of each hook, so this
/// wait ignores the deadline.
pub(super) async fn prepared_guest(
    guests: &Guests,
    found: &Found,
    deadline: Instant,
) -> Result<Guest, ApiError> {
    let _awake = guests.activity.of(found.vm);
    let guest = guest(guests, found, deadline).await?;
    let has_waited = tokio::select! {
        biased;
        has_waited = guest.wait_for_hooks() => has_waited,
        rest = comes_to_rest(guests, found.vm) => return Err(found.unheard(rest.into())),
    };
    if !has_waited {
        return Ok(guest);
    }

    // If the session has ended meanwhile, the caller's retry finds out why.
    let session = guest
        .session()
        .map_err(|_| found.unheard(GuestUnreachable::NotYet))?;
    let state = guests.cluster.state();
    let policy = state.vms.get(&found.vm).map(|vm| vm.spec.unready);
    if policy == Some(Unready::Hold)
        && let Some(failure) = Failed::first_hook(&session.welcome.failed)
    {
        let reason = format!("it is being paused, because {failure}");
        return Err(found.unheard(Broken::Failed(reason).into()));
    }
    Ok(guest)
}

/// Returns when the guest no longer runs, for example because it was paused.
async fn comes_to_rest(guests: &Guests, id: VmId) -> AtRest {
    loop {
        sleep(REST_POLL_INTERVAL).await;
        match at_rest(guests, id, guests.vms.get(id).as_ref()) {
            // A VM that moves is starting for a moment.
            None | Some(AtRest::Starting) => {}
            Some(rest) => return rest,
        }
    }
}

/// True while the process from an earlier agent has not answered. It may wait for pages that this agent must fetch.
fn is_being_adopted(handle: &VmHandle) -> bool {
    handle.seen().phase == VmPhase::Unknown
}

/// Returns why a VM's guest does not run, if it needs somebody's action to run again.
fn at_rest(guests: &Guests, id: VmId, handle: Option<&VmHandle>) -> Option<AtRest> {
    let state = guests.cluster.state();
    // A VM that is not in this node's copy of the state yet is meant to run.
    let (power, phase) = state
        .vms
        .get(&id)
        .map_or((Power::Running, Phase::Pending), |vm| (vm.power, vm.phase));
    if state.vms.get(&id).is_some_and(|vm| vm.awaits_shutdown()) {
        return Some(AtRest::Starting);
    }
    let status = handle.map(VmHandle::seen);
    if handle.is_some_and(|handle| handle.pid() != 0) {
        return match status {
            Some(status) if status.disk_full => Some(AtRest::DiskFull),
            Some(status)
                if power == Power::Paused && matches!(status.phase, VmPhase::Paused { .. }) =>
            {
                Some(AtRest::Paused)
            }
            _ => None,
        };
    }
    Some(match (power, phase) {
        (Power::Suspended, _) => AtRest::Suspended,
        (Power::Stopped { .. }, _) | (_, Phase::Stopped) => AtRest::Stopped,
        (_, Phase::Failed) => AtRest::Failed,
        (Power::Running, _) if handle.is_some_and(is_being_adopted) => return None,
        (Power::Running | Power::Paused, _) => AtRest::Starting,
    })
}

/// A request to a guest, which can say later when `step` has ended.
pub(super) fn request_of(what: What, step: Option<StepId>) -> Request {
    Request {
        what: Some(what),
        step: step.map(|id| id.to_string()).unwrap_or_default(),
    }
}

/// Time in which the end of a VM's process is noticed.
const END_NOTICED: Duration = Duration::from_millis(250);
/// Number of answers that are buffered for a slow caller.
const ANSWERS: usize = 4;

/// The sender for a call's answers.
pub(super) type Answer<A> = mpsc::Sender<Result<A, Status>>;

/// Runs a call in a task of its own, until the call ends, its caller disconnects, or the node stops. Dropping the task
/// also ends the work in the guest.
pub(super) fn attended<A, F>(
    guests: &Guests,
    found: &Found,
    attend: impl FnOnce(Answer<A>) -> F,
) -> Answers<A>
where
    A: Send + 'static,
    F: Future<Output = Result<(), GuestUnreachable>> + Send + 'static,
{
    let (answers, receiver) = mpsc::channel(ANSWERS);
    let ended = guests.cancel.clone();
    let found = found.clone();
    let attending = attend(answers.clone());
    let usage = guests.activity.of(found.vm);
    let handle = guests.vms.get(found.vm);
    guests.tasks.spawn(async move {
        let _awake = usage;
        let attended = tokio::select! {
            () = ended.cancelled() => return,
            () = answers.closed() => return,
            attended = attending => attended,
        };
        if let Err(problem) = attended {
            let problem = match (&problem, handle) {
                (GuestUnreachable::Broken(Broken::Lost(_)), Some(handle))
                    if is_ending(&handle).await =>
                {
                    GuestUnreachable::Ended
                }
                _ => problem,
            };
            let status = Status::from(found.unheard(problem));
            // The caller may have disconnected.
            let _gone = answers.send(Err(status)).await;
        }
    });
    ReceiverStream::new(receiver).boxed()
}

/// True if the VM's process has ended. Its connection breaks a moment before that is known.
async fn is_ending(handle: &VmHandle) -> bool {
    let has_no_process = tokio::time::timeout(END_NOTICED, handle.without_process()).await;
    has_no_process.is_ok() && !is_being_adopted(handle)
}

from_node! {
    /// The guests of this node.
    Guests {
        pub cluster: ClusterAccess,
        pub vms: Arc<Vms>,
        pub activity: Arc<Activity>,
        pub cancel: CancellationToken,
        pub tasks: TaskTracker,
        pub waker: Waker,
    }
}

impl Guests {
    /// Returns a VM of this node by its id. Other nodes always name a VM by its id.
    pub fn own_vm(&self, id: &str) -> Result<Found, Status> {
        let vm: VmId = id
            .parse()
            .map_err(|_| Status::invalid_argument("a VM's id is not a ULID"))?;
        let state = self.cluster.state();
        // This node may run a VM that is not in its copy of the state yet. Then the id serves as the name.
        let name = state
            .vms
            .get(&vm)
            .map_or_else(|| id.to_owned(), |vm| vm.name.clone());
        Ok(Found {
            vm,
            name,
            node: self.cluster.here(),
        })
    }
}
