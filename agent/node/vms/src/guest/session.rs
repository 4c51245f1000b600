//! The task that talks to one guest's agent. It starts a session on each connection from the VM's processes, and a new
//! one for each identity. No other task reads from or writes to these connections.

use std::{sync::Arc, time::Duration};

use ::qemu::port::Connection;
use guest::channel::abilities::Ability;
use guest::channel::{
    check,
    frame::{Frame, FrameKind, Malformed},
    link::{Link, Stream, Wire},
    message::{
        Failed, FetchSecret, Hello, Identity, NEWEST, Note, OLDEST, Request, Settle, Settled,
        VOLUMES_STEP, Welcome, note, request::What,
    },
    mux::{Broken, FrameOutcome, Side, Violation},
    secret,
};
use os::backoff::Backoff;
use prost::Message as _;
use ring::{
    error::Unspecified,
    rand::{SecureRandom as _, SystemRandom},
};
use tokio::{
    sync::{Notify, mpsc},
    time::{Instant, sleep, sleep_until},
};

use super::{
    Clock, Contact, Ends, GuestRequest, Introduction, PendingIdentities, Session,
    introductions::Identities, keys, now_ns, qemu,
};
use crate::secrets;

/// How long a greeting waits for its answer before it is repeated.
const GREETING_TIMEOUTS: Backoff = Backoff::from_millis(50, 1000);
/// If the answer to the greeting takes longer than this, the time in the greeting is outdated, and the guest is told
/// the time again.
const STALE_CLOCK: Duration = Duration::from_millis(5);
/// Pause after a guest's agent violated the protocol.
const REST: Duration = Duration::from_secs(5);
/// Number of random bytes for each guest.
const ENTROPY: usize = 64;
/// Maximum number of frames before the guest's answer to the greeting. Such frames belong to the parent VM's session.
const STALE_FRAMES: u32 = 4096;
/// Maximum number of frames in a [`PERIOD`]; further frames wait for the next period. For comparison, one GiB takes
/// 30,000 frames.
const MAX_FRAMES: u32 = 20_000;
/// A request for a secret counts as this many frames, because its key exchange takes that much longer.
const SECRET_FRAMES: u32 = 500;
/// Period for [`MAX_FRAMES`].
const PERIOD: Duration = Duration::from_millis(100);

/// Talks to a guest's agent until all copies of its [`super::Guest`] are dropped.
pub async fn run(mut ends: Ends, requests: mpsc::Sender<GuestRequest>) {
    let mut next = ends.connections.recv().await;
    while let Some(connection) = next.take() {
        // Boxed, so that a VM without a process does not keep the memory of a session.
        let speaking = Box::pin(speak(
            &mut ends.identity,
            &ends.contact,
            &ends.pending_identities,
            &requests,
            connection,
        ));
        // A connection from a new process replaces the current one.
        next = tokio::select! {
            () = speaking => None,
            connection = ends.connections.recv() => connection,
        };
        ends.contact.send_replace(Contact::Silent);
        if next.is_none() {
            next = ends.connections.recv().await;
        }
    }
}

/// Reasons for the end of a session.
enum End {
    /// The connection was closed.
    Gone,
    /// The guest has a new identity.
    NewIdentity,
    /// The guest's agent restarted or ended the session.
    NewAgent,
    /// The guest's agent violated the protocol.
    Unsound(String),
}

impl End {
    /// The reason with which the session's open streams fail.
    fn reason(&self) -> String {
        match self {
            Self::Gone => "the VM's process has ended or was replaced".to_owned(),
            Self::NewIdentity => "the VM was reset to another moment".to_owned(),
            Self::NewAgent => "the guest's agent was started anew".to_owned(),
            Self::Unsound(why) => why.clone(),
        }
    }
}

/// Breaks the streams of a session when it is dropped. [`run`] may drop a session before that has seen the end of its
/// connection, and the streams would then wait for ever.
struct OpenStreams {
    link: Link,
    reason: String,
}

impl Drop for OpenStreams {
    fn drop(&mut self) {
        self.link
            .lose(&Broken::Lost(std::mem::take(&mut self.reason)));
    }
}

/// Runs sessions on one connection until it is closed.
async fn speak(
    identities: &mut Identities,
    contact: &tokio::sync::watch::Sender<Contact>,
    pending_identities: &PendingIdentities,
    requests: &mpsc::Sender<GuestRequest>,
    connection: Connection,
) {
    let mut wire = Wire::new(connection);
    loop {
        // A process that waits for a fork has no identity yet, and its guest does not run.
        let known = identities.wait_for(Option::is_some).await;
        let Some(known) = known.ok().and_then(|known| known.clone()) else {
            return;
        };
        identities.mark_unchanged();
        if known.is_qemu {
            // QEMU's guest agent has another protocol, without identities.
            return qemu::speak(identities, contact, wire.into_inner(), known).await;
        }

        let end = match Greeting::new(known) {
            Ok(greeting) => {
                session(
                    identities,
                    contact,
                    pending_identities,
                    requests,
                    &mut wire,
                    greeting,
                )
                .await
            }
            Err(Unspecified) => End::Unsound("the host has no random numbers".to_owned()),
        };

        match end {
            End::Gone => return,
            End::NewIdentity => {
                contact.send_replace(Contact::Silent);
            }
            End::NewAgent => {
                contact.send_replace(Contact::Silent);
                // Limits how often a guest can start a new session.
                sleep(PERIOD).await;
            }
            End::Unsound(why) => {
                tracing::warn!(problem = why, "a guest's agent violates the protocol");
                contact.send_replace(Contact::Unsound(why));
                // The connection is not read during the pause, so the guest has to wait, too.
                sleep(REST).await;
            }
        }
    }
}

/// The content of a greeting.
struct Greeting {
    known: Arc<Introduction>,
    session: u64,
    entropy: Vec<u8>,
}

impl Greeting {
    fn new(known: Arc<Introduction>) -> Result<Self, Unspecified> {
        let mut session = [0; 8];
        let mut entropy = vec![0; ENTROPY];
        let random = SystemRandom::new();
        for bytes in [&mut session[..], &mut entropy[..]] {
            random.fill(bytes)?;
        }
        Ok(Self {
            known,
            session: u64::from_le_bytes(session),
            entropy,
        })
    }

    /// Encodes the greeting with the current time.
    fn frame(&self) -> Frame {
        self.frame_with(self.known.identity.clone())
    }

    fn frame_with(&self, identity: Identity) -> Frame {
        let hello = Hello {
            oldest: OLDEST,
            newest: NEWEST,
            agent_version: env!("CARGO_PKG_VERSION").to_owned(),
            identity: (!self.known.is_withheld).then_some(identity),
            clock_ns: now_ns(),
            entropy: self.entropy.clone(),
            takes_masks: true,
        };
        Frame {
            session: self.session,
            stream: 0,
            kind: FrameKind::Hello,
            lane: 0,
            payload: hello.encode_to_vec().into(),
        }
    }
}

async fn session(
    identities: &mut Identities,
    contact: &tokio::sync::watch::Sender<Contact>,
    pending_identities: &PendingIdentities,
    requests: &mpsc::Sender<GuestRequest>,
    wire: &mut Wire<Connection>,
    greeting: Greeting,
) -> End {
    let begun = Instant::now();
    let greeted = tokio::select! {
        greeted = greet(wire, &greeting) => greeted,
        _changed = identities.changed() => return End::NewIdentity,
    };
    let welcome = match greeted {
        Ok(welcome) => welcome,
        Err(end) => return end,
    };

    // Guest agents up to 0.7.0 take secrets only with their identity, also from a repeated greeting.
    if let Some(secrets) = &greeting.known.secrets
        && !welcome.has(Ability::FetchingSecrets)
        && let Err(malformed) = wire.send(&greeting.frame_with(Identity {
            secrets: secrets::values(secrets),
            ..greeting.known.identity.clone()
        }))
    {
        return End::Unsound(format!("its secrets cannot be sent: {malformed}"));
    }

    wire.masks = welcome.has(Ability::MaskedFrames);
    let link = Link::new(Side::Host, greeting.session);
    let mut streams = OpenStreams {
        link: link.clone(),
        reason: End::Gone.reason(),
    };
    if begun.elapsed() > STALE_CLOCK {
        link.note(&Note {
            what: Some(note::What::ClockNs(now_ns())),
        });
    }

    let settled = welcome.settled;
    let wants_keys = welcome.wants_host_keys;
    tracing::debug!(
        vm = greeting.known.identity.fork_id,
        took_us = welcome.took_us,
        failed = ?welcome.failed,
        settled,
        "a guest's agent answers"
    );
    // The state forgets the settings of a first boot once the VM counts as running, which the guest's answer can cause.
    let first_boot = greeting.known.first_boot.as_ref();
    let has_settings = first_boot.is_some_and(|first| *first != Default::default());
    if !settled && has_settings {
        request_settle(&link, wants_keys, &greeting.known);
    }

    let clock = Arc::new(Clock::just_notified());
    let is_awaited = Arc::new(Notify::new());
    let session = Session {
        link: link.clone(),
        welcome,
        since: Instant::now(),
        clock: Arc::clone(&clock),
        is_awaited: Arc::clone(&is_awaited),
    };
    contact.send_replace(Contact::Speaking(Arc::new(session)));

    let end = tokio::select! {
        end = serve(wire, &link, contact, requests, &greeting.known) => end,
        _changed = identities.changed() => End::NewIdentity,
        // These tasks run for the whole session.
        () = async {
            tokio::join!(clock.keep(&link), async {
                if !settled && !has_settings {
                    tokio::select! {
                        () = pending_identities.is_over() => {}
                        () = is_awaited.notified() => {}
                    }
                    request_settle(&link, wants_keys, &greeting.known);
                }
            });
        } => End::Gone,
    };
    streams.reason = end.reason();
    end
}

/// Repeats the greeting until the guest answers.
async fn greet(wire: &mut Wire<Connection>, greeting: &Greeting) -> Result<Welcome, End> {
    let mut timeouts = GREETING_TIMEOUTS.start();
    let mut stale = 0;
    wire.begin_anew();
    let mut greeted = false;

    loop {
        // Send another greeting only if the last one has left the buffer. If the guest never reads, greetings do not
        // pile up.
        if !greeted || wire.is_clear() {
            wire.send(&greeting.frame())
                .map_err(|_| End::Unsound("its identity is too long for a message".to_owned()))?;
            greeted = true;
        }

        let again = Instant::now() + timeouts.next_pause();
        loop {
            let next = tokio::select! {
                next = wire.next(None) => next,
                () = sleep_until(again) => break,
            };
            let frame = match next {
                Ok(Some(frame)) => frame,
                Ok(None) => return Err(End::Gone),
                Err(error) => {
                    tracing::debug!(%error, "the connection to a guest's agent ended");
                    return Err(End::Gone);
                }
            };

            match frame {
                Ok(frame)
                    if frame.session == greeting.session && frame.kind == FrameKind::Welcome =>
                {
                    return check(greeting, frame);
                }
                Err(Malformed::Nothing) => return Err(unsound(Malformed::Nothing)),
                // A frame from the parent VM's session, or the rest of an interrupted frame.
                Ok(_) | Err(_) => stale += 1,
            }
            if stale > STALE_FRAMES {
                return Err(End::Unsound(
                    "it does not answer, and sends other things".to_owned(),
                ));
            }
        }
    }
}

fn check(greeting: &Greeting, frame: Frame) -> Result<Welcome, End> {
    let identity = &greeting.known.identity;
    let checked = if greeting.known.is_withheld {
        check::unchanged_welcome(frame.payload, &identity.incarnation)
    } else {
        check::welcome(frame.payload, &identity.incarnation)
    };
    let mut welcome = checked.map_err(|incompatible| End::Unsound(incompatible.to_string()))?;

    if !identity.volumes.is_empty()
        && let Err(too_old) = welcome.require(Ability::Volumes)
    {
        welcome.failed.push(Failed {
            step: VOLUMES_STEP.to_owned(),
            reason: too_old.to_string(),
        });
    }
    Ok(welcome)
}

/// Tells a guest to perform the steps after it has applied its identity.
fn request_settle(link: &Link, wants_keys: bool, known: &Introduction) {
    let host_keys = match wants_keys.then(keys::new_host_keys) {
        Some(Ok(keys)) => Some(keys),
        Some(Err(error)) => {
            // The guest reports the missing keys in its status.
            tracing::warn!(%error, "cannot create SSH host keys");
            None
        }
        None => None,
    };
    link.note(&Note {
        what: Some(note::What::Settle(Settle {
            host_keys,
            first_boot: known.first_boot.clone(),
        })),
    });
}

async fn serve(
    wire: &mut Wire<Connection>,
    link: &Link,
    contact: &tokio::sync::watch::Sender<Contact>,
    requests: &mpsc::Sender<GuestRequest>,
    known: &Introduction,
) -> End {
    let identity = &known.identity;
    let mut pace = Pace::new();
    loop {
        let frame = match wire.next(Some(link)).await {
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(malformed))) => return unsound(malformed),
            Ok(None) => return End::Gone,
            Err(error) => {
                tracing::debug!(%error, "the connection to a guest's agent ended");
                return End::Gone;
            }
        };

        pace.count(1).await;
        if frame.tells_beginning() {
            return End::NewAgent;
        }
        if frame.session != link.session() {
            return End::Unsound("it continues a session that has ended".to_owned());
        }
        match frame.kind {
            // Another answer to a repeated greeting.
            FrameKind::Welcome => continue,
            FrameKind::Note => {
                if let Err(end) = handle_note(&frame, contact, identity) {
                    return end;
                }
                continue;
            }
            _ => {}
        }

        match link.receive(frame) {
            Ok(FrameOutcome::Handled) => {}
            Ok(FrameOutcome::Opened { stream, request }) => {
                let stream = link.stream(stream);
                let request = Request::decode(request).ok();
                match request.and_then(|request| request.what) {
                    Some(What::FetchSecret(fetch)) => {
                        send_secret(&fetch, stream, known).await;
                        pace.count(SECRET_FRAMES).await;
                    }
                    what => pass_on(what, stream, identity, requests),
                }
            }
            Err(violation) => return broke(violation),
        }
    }
}

/// Answers without the node's queue of requests, which many forks that start together would fill.
async fn send_secret(fetch: &FetchSecret, stream: Stream, known: &Introduction) {
    let value = known.secrets.as_ref().and_then(|all| all.get(&fetch.key));
    let Some(value) = value else {
        return stream.fail("the host does not have this secret");
    };
    let Ok(private_key) = ring::rand::generate(&SystemRandom::new()) else {
        return stream.fail("the host has no random numbers");
    };
    let Some(answer) = secret::encrypt(&private_key.expose(), &fetch.public_key, value.bytes())
    else {
        return stream.fail("the public key is invalid");
    };

    // The first message of a stream never waits for room.
    if stream.tell(&answer).await.is_ok() {
        stream.close();
    }
}

/// Queues a guest's request for the node, or fails its stream. `what` is `None` if it could not be decoded.
fn pass_on(
    what: Option<What>,
    stream: Stream,
    identity: &Identity,
    requests: &mpsc::Sender<GuestRequest>,
) {
    let Some(what) = what else {
        stream.fail("the host's agent does not know this request");
        return;
    };

    let vm = identity.fork_id.clone();
    if let Err(refused) = requests.try_send(GuestRequest { vm, what, stream }) {
        refused
            .into_inner()
            .stream
            .fail("the host's agent has too many requests of guests; try again");
    }
}

fn unsound(malformed: Malformed) -> End {
    End::Unsound(format!("it sends data that is no frame: {malformed}"))
}

fn broke(violation: Violation) -> End {
    End::Unsound(format!("it does not keep to the protocol: {violation}"))
}

fn handle_note(
    frame: &Frame,
    contact: &tokio::sync::watch::Sender<Contact>,
    identity: &Identity,
) -> Result<(), End> {
    let note = Note::decode(frame.payload.clone())
        .map_err(|error| End::Unsound(format!("one of its notes is invalid: {error}")))?;
    let is_news =
        !matches!(&*contact.borrow(), Contact::Speaking(session) if session.welcome.settled);
    match note.what {
        Some(note::What::Settled(Settled {
            incarnation,
            failed,
        })) if is_news && incarnation == identity.incarnation => contact.send_modify(|contact| {
            if let Contact::Speaking(session) = contact {
                let mut welcome = session.welcome.clone();
                welcome.failed.extend(check::failed(failed));
                welcome.settled = true;
                *session = Arc::new(Session {
                    link: session.link.clone(),
                    welcome,
                    since: session.since,
                    clock: Arc::clone(&session.clock),
                    is_awaited: Arc::clone(&session.is_awaited),
                });
            }
        }),
        Some(note::What::Clock(clock)) => {
            if let Contact::Speaking(session) = &*contact.borrow() {
                session.clock.answered(clock);
            }
        }
        _ => {}
    }
    Ok(())
}

/// Limits the rate of a guest's frames, because each frame costs this agent time, however small it is.
struct Pace {
    begun: Instant,
    frames: u32,
}

impl Pace {
    fn new() -> Self {
        Self {
            begun: Instant::now(),
            frames: 0,
        }
    }

    async fn count(&mut self, frames: u32) {
        self.frames += frames;
        if self.frames < MAX_FRAMES {
            return;
        }
        let until = self.begun + PERIOD;
        sleep_until(until).await;
        *self = Self::new();
    }
}

#[cfg(test)]
mod tests;
