//! The guests' agents, from the host's side. One task for each VM (`session`) greets the guest with its identity
//! ([`identity`]) and tracks whether the guest's agent answers. All data from guests is treated as hostile.

mod clock;
mod flush;
pub mod identity;
mod inspect;
mod introductions;
mod keys;
mod limits;
pub mod pending_identities;
pub mod ports;
mod qemu;
pub(crate) mod seed;
mod session;
pub mod wait;

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use ::qemu::port::{Connection, Line, line};
use guest::channel::{
    link::{Link, Stream},
    message::{
        Answer, FirstBoot, Forward, Identity, Mounts, Note, Request, VOLUMES_STEP, Welcome, note,
        request,
    },
    mux::Broken,
};
use tokio::{
    sync::{Notify, mpsc, watch},
    time::{Instant, timeout_at},
};

/// Capacity of the queue of requests from all guests of a node.
pub const REQUESTS: usize = 64;

/// A request from a guest.
#[derive(Debug)]
pub struct GuestRequest {
    /// Id of the guest's VM.
    pub vm: String,
    pub what: request::What,
    /// The stream for the answer.
    pub stream: Stream,
}

/// A session that a guest has accepted.
#[derive(Debug)]
pub struct Session {
    /// The streams of the session.
    pub link: Link,
    /// The guest's answer to the greeting.
    pub welcome: Welcome,
    /// Start of the session.
    pub since: Instant,
    /// The guest's clock.
    pub clock: Arc<Clock>,
    /// Notified when a call waits for the guest's hooks.
    is_awaited: Arc<Notify>,
}

/// Maximum number of failed steps reported for a guest.
const MAX_STEPS: usize = 32;
/// Maximum length of the report on a failed step, in characters.
const MAX_STEP: usize = 400;

impl Session {
    /// The steps that failed while the guest applied its identity, by name, with the reason. The text comes from the
    /// guest, so it is shortened and cleaned.
    pub fn failed_steps(&self) -> Vec<String> {
        self.welcome
            .failed
            .iter()
            .take(MAX_STEPS)
            .map(|failed| shown(&format!("{}: {}", failed.step, failed.reason), MAX_STEP))
            .collect()
    }

    fn has_open_hooks(&self) -> bool {
        !self.welcome.settled && self.welcome.has_hooks
    }
}

/// Cleans text from a guest for display and storage: removes control characters, and keeps at most `most` characters.
pub fn shown(text: &str, most: usize) -> String {
    let fit = text.chars().filter(|c| !c.is_control());
    fit.take(most).collect()
}

/// State of the contact with a guest's agent.
#[derive(Debug, Clone, Default)]
pub enum Contact {
    /// The agent has not answered.
    #[default]
    Silent,
    /// The agent answers.
    Speaking(Arc<Session>),
    /// The agent is QEMU's guest agent, and answers.
    Qemu(Arc<Qemu>),
    /// The agent violates the protocol, for this reason.
    Unsound(String),
}

impl Contact {
    /// If the agent answers as `incarnation`, returns since when, and the steps that failed.
    fn answer_as(&self, incarnation: &str) -> Option<(Instant, Vec<String>)> {
        match self {
            Self::Speaking(session) if session.welcome.incarnation == incarnation => {
                Some((session.since, session.failed_steps()))
            }
            Self::Qemu(qemu) if qemu.incarnation == incarnation => {
                Some((qemu.since, qemu.failed.clone()))
            }
            _ => None,
        }
    }
}

/// The agent of one VM's guest.
#[derive(Debug, Clone)]
pub struct Guest {
    line: Line,
    identity: watch::Sender<Option<Arc<Introduction>>>,
    contact: watch::Sender<Contact>,
    /// See [`Guest::is_absent`].
    unexpected: Arc<AtomicBool>,
    limits: Arc<Limits>,
    /// When the guest last sent a request to a volume.
    pub last_volume_use: watch::Sender<Option<Instant>>,
}

/// The identity for a guest, and the kind of its agent.
#[derive(Debug, Clone)]
pub struct Introduction {
    pub identity: Identity,
    /// The values of [`Identity::secret_keys`].
    pub secrets: Option<Arc<crate::secrets::ForkSecrets>>,
    /// True if the guest runs QEMU's guest agent, which does not apply identities.
    pub is_qemu: bool,
    /// True if the guest must not learn the identity, and stays what it was in its snapshot.
    pub is_withheld: bool,
    /// The settings of the first boot, if this is it.
    pub first_boot: Option<FirstBoot>,
    /// Absent for a VM without volumes.
    pub volumes: Option<identity::VolumeRoutes>,
}

/// Reasons why a guest's agent cannot be asked.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum GuestUnreachable {
    #[error("the guest's agent does not answer")]
    Silent,
    /// The guest has started without an agent.
    #[error("the guest has no agent")]
    Absent,
    /// The agent did not answer in time, after a restart of the VM or of this agent.
    #[error("the guest's agent does not answer yet")]
    NotYet,
    #[error("the guest's agent violates the protocol: {0}")]
    Unsound(String),
    /// QEMU's guest agent does not support the request.
    #[error("QEMU's guest agent does not support this: {0}")]
    Unable(&'static str),
    /// The guest does not run.
    #[error(transparent)]
    AtRest(#[from] AtRest),
    /// The time limit of a program has passed, but the guest's agent has not ended it.
    #[error("the guest's agent did not end the program in time")]
    Late,
    /// The VM's process has ended during a request.
    #[error("its process has ended during the request")]
    Ended,
    /// The request could not be sent, or was interrupted.
    #[error(transparent)]
    Broken(#[from] Broken),
}

/// Reasons why a guest does not run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum AtRest {
    /// A user paused the VM.
    #[error("it is paused")]
    Paused,
    /// QEMU stopped the VM because the host's disk is full.
    #[error("it is paused because its host's disk is full")]
    DiskFull,
    /// The VM was suspended.
    #[error("it is suspended")]
    Suspended,
    /// The VM is stopped.
    #[error("it is stopped")]
    Stopped,
    /// The VM ended unexpectedly.
    #[error("it has failed")]
    Failed,
    /// The VM's process has not started yet.
    #[error("it is being started")]
    Starting,
}

/// The task's ends of the channels to a [`Guest`].
#[derive(Debug)]
pub struct Ends {
    connections: mpsc::Receiver<Connection>,
    identity: watch::Receiver<Option<Arc<Introduction>>>,
    contact: watch::Sender<Contact>,
    pending_identities: PendingIdentities,
}

impl Guest {
    /// Creates a guest without contact, and the channel ends for its task, see [`session::run`].
    pub fn new(pending_identities: PendingIdentities) -> (Self, Ends) {
        let (line, connections) = line();
        let guest = Self {
            line,
            identity: watch::Sender::new(None),
            contact: watch::Sender::new(Contact::Silent),
            unexpected: Arc::default(),
            limits: Arc::default(),
            last_volume_use: watch::Sender::new(None),
        };
        let ends = Ends {
            connections,
            identity: guest.identity.subscribe(),
            contact: guest.contact.clone(),
            pending_identities,
        };
        (guest, ends)
    }

    /// Receives the connections to the guest from the VM's processes.
    pub fn line(&self) -> Line {
        self.line.clone()
    }

    /// The limits on the guest's disk and traffic.
    pub fn limits(&self) -> &Limits {
        &self.limits
    }

    /// Returns the connections to the port for volumes. Must be called before this value is cloned.
    pub fn add_volume_port(&mut self) -> mpsc::Receiver<Connection> {
        self.line.add_volumes()
    }

    /// Notifies of the guest's identities.
    pub fn introductions(&self) -> watch::Receiver<Option<Arc<Introduction>>> {
        self.identity.subscribe()
    }

    /// Sets the guest's identity, which is used in greetings from now on. Does nothing if the incarnation has not
    /// changed.
    pub fn introduce(&self, introduction: Introduction) {
        let same = self.is_known_as(&introduction.identity.incarnation);
        if !same {
            self.identity.send_replace(Some(Arc::new(introduction)));
        }
    }

    /// Changes the layers in later greetings, for a guest that reboots. The current session continues.
    pub fn remember(&self, mounts: &Mounts) {
        self.identity.send_if_modified(|known| {
            if let Some(known) = known
                .as_mut()
                .filter(|known| known.identity.incarnation == mounts.incarnation)
            {
                Arc::make_mut(known).identity.mounts.clone_from(&mounts.all);
            }
            false
        });
    }

    /// True if the identity of this incarnation has been set.
    pub fn is_known_as(&self, incarnation: &str) -> bool {
        let known = self.identity.borrow();
        known
            .as_ref()
            .is_some_and(|known| known.identity.incarnation == incarnation)
    }

    /// The current state of the contact.
    pub fn contact(&self) -> Contact {
        self.contact.borrow().clone()
    }

    /// Notifies of changes to the contact.
    pub fn watch(&self) -> watch::Receiver<Contact> {
        self.contact.subscribe()
    }

    /// Waits until the guest answers as `incarnation`. Returns the time of the answer, and the steps that failed.
    /// `None` if the deadline passes first.
    pub async fn identity_applied(
        &self,
        incarnation: &str,
        deadline: Instant,
    ) -> Option<(Instant, Vec<String>)> {
        let mut contact = self.contact.subscribe();
        let identity_applied = contact.wait_for(|contact| contact.answer_as(incarnation).is_some());
        match timeout_at(deadline, identity_applied).await {
            Ok(Ok(contact)) => contact.answer_as(incarnation),
            Ok(Err(_)) | Err(_) => None,
        }
    }

    /// Waits until the hooks of a fork have ended, or its agent stops answering. Returns false if there was nothing to
    /// wait for.
    pub async fn wait_for_hooks(&self) -> bool {
        match self.session() {
            Ok(session) if session.has_open_hooks() => session.is_awaited.notify_one(),
            _ => return false,
        }

        let is_open = |contact: &Contact| matches!(contact, Contact::Speaking(session) if session.has_open_hooks());
        // The channel cannot close: `self` owns the sender.
        let _ended = self.watch().wait_for(|now| !is_open(now)).await.is_ok();
        true
    }

    /// The current session.
    pub fn session(&self) -> Result<Arc<Session>, GuestUnreachable> {
        match &*self.contact.borrow() {
            Contact::Speaking(session) => Ok(Arc::clone(session)),
            Contact::Silent => Err(GuestUnreachable::Silent),
            Contact::Qemu(_) => Err(GuestUnreachable::Unable("it has no streams")),
            Contact::Unsound(why) => Err(GuestUnreachable::Unsound(why.clone())),
        }
    }

    /// Returns the reason if the guest has answered that it cannot mount its volumes.
    pub fn volume_problem(&self) -> Option<String> {
        let session = self.session().ok()?;
        let failed = session
            .welcome
            .failed
            .iter()
            .find(|failed| failed.step == VOLUMES_STEP)?;
        Some(shown(&failed.reason, MAX_STEP))
    }

    /// Opens a stream for a request.
    pub fn open(&self, request: impl Into<Request>) -> Result<Stream, GuestUnreachable> {
        Ok(self.session()?.link.open(&request.into())?)
    }

    /// Tells the guest the time after a stop of the VM. Does nothing if the agent does not answer: its next greeting
    /// contains the time.
    pub fn send_time(&self) {
        match &*self.contact.borrow() {
            Contact::Speaking(session) => {
                session.link.note(&Note {
                    what: Some(note::What::ClockNs(now_ns())),
                });
                session.clock.was_notified();
            }
            Contact::Qemu(qemu) => qemu.send_time(),
            Contact::Silent | Contact::Unsound(_) => {}
        }
    }

    /// Records whether the guest is believed to have an agent. It is greeted in any case: a user may install one.
    pub fn expect_agent(&self, is_expected: bool) {
        self.unexpected.store(!is_expected, Ordering::Relaxed);
    }

    /// True if it is useless to wait for the agent.
    pub fn is_absent(&self) -> bool {
        // QEMU's agent may start long after the login prompt.
        let is_qemu = self
            .identity
            .borrow()
            .as_ref()
            .is_some_and(|known| known.is_qemu);
        if is_qemu || self.answers() {
            self.expect_agent(true);
        }
        self.unexpected.load(Ordering::Relaxed)
    }

    /// True if an agent of either kind answers.
    pub fn answers(&self) -> bool {
        matches!(
            &*self.contact.borrow(),
            Contact::Speaking(_) | Contact::Qemu(_)
        )
    }
}

/// The error for a request that a guest's agent has not answered within `timeout`.
fn no_answer(timeout: Duration) -> GuestUnreachable {
    let seconds = timeout.as_secs();
    Broken::Failed(format!(
        "the guest's agent did not answer within {seconds} s"
    ))
    .into()
}

/// Time limit for [`connect`]. The guest's kernel gives up after 127 s, and can then name a better reason.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(150);

/// Connects to a port of a guest. Returns once the connection is open.
pub async fn connect(guest: &Guest, forward: Forward) -> Result<Stream, GuestUnreachable> {
    let target = match forward.port {
        0 => forward.host.clone(),
        port => format!("port {port}"),
    };
    let stream = guest.open(request::What::Forward(forward))?;

    let answer = tokio::time::timeout(CONNECT_TIMEOUT, stream.hear::<Answer>()).await;
    match answer.map_err(|_| no_answer(CONNECT_TIMEOUT))?? {
        Some(answer) if answer.error.is_empty() => Ok(stream),
        Some(answer) => {
            let why = shown(&answer.error, MAX_STEP);
            Err(Broken::Failed(format!("{target} of the guest: {why}")).into())
        }
        None => Err(Broken::Closed.into()),
    }
}

/// The host's clock: nanoseconds since 1970.
fn now_ns() -> u64 {
    // A clock before 1970 counts as 1970.
    let now: Duration = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .unwrap_or_default();
    now.as_nanos() as u64
}

pub use self::{
    clock::Clock,
    flush::flush,
    inspect::inspect,
    limits::Limits,
    pending_identities::PendingIdentities,
    qemu::{MAX_INPUT, ProgramOutcome, Qemu},
    session::run,
};
