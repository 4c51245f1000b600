//! `fpguest agent`: the guest's end of the channel. Applies the identity that the host sends.
//! Serves requests of the host ([`exec`], [`files`], [`forward`], [`inspect`]) and of programs in the
//! guest ([`local`]).

mod connections;
mod devices;
mod exec;
mod files;
mod first_boot;
mod forward;
mod grow;
mod hooks;
pub mod identity;
mod inspect;
pub mod kernel;
mod late_timers;
pub mod layers;
pub mod local;
mod oom;
mod port;
pub mod reseed;
mod resumable;
mod runner;
mod sandbox;
mod secrets;
mod settle;
mod shared;
mod size;
mod sshd;
pub mod starter;
mod steps;
mod tcp;
mod trust;
pub mod users;
mod volumes;

use std::{
    fs, io,
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fp_guest::channel::{
    PORT,
    frame::{Frame, FrameKind},
    link::{Link, Stream, Wire},
    message::{
        Answer, Clock, Failed, GuestSecrets, Hello, Identity, NEWEST, Note, OLDEST, Origin,
        Request, Settle, Settled, Welcome, note, request,
    },
    mux::{Broken, FrameOutcome, HOST_STREAMS, Side},
};
use fp_guest::{shutdown::PROGRAM_TIMEOUT, temporary::Purpose};
use prost::Message as _;
use rustix::mount::mount_bind_recursive;
use tokio::{
    signal::unix::{Signal, SignalKind, signal},
    sync::oneshot,
    time::sleep,
};

use self::{
    identity::Root,
    port::Port,
    shared::{Agent, PORT_PAUSE},
    starter::Starter,
    volumes::Volumes,
};
use crate::state_directory::{self, IN_DEV, IN_ROOT};

/// Returns whether the agent should run in this guest.
pub fn is_wanted() -> bool {
    // Without a readable command line, nothing has turned the agent off.
    wants_agent(&fs::read_to_string("/proc/cmdline").unwrap_or_default())
}

/// Returns whether the kernel command line allows the agent to run. `fp.agent=off` turns the agent
/// off. With `fp.echo` and `fp.hostile=` another program uses its port.
fn wants_agent(command_line: &str) -> bool {
    !command_line
        .split_whitespace()
        .any(|word| matches!(word, "fp.agent=off" | "fp.echo") || word.starts_with("fp.hostile="))
}

/// Runs the agent. Returns only on an error.
///
/// # Errors
/// Fails if the port or the socket for programs cannot be used.
pub fn run() -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        // Without any such thread, the runtime would panic when the guest has no process id left for one.
        .thread_keep_alive(Duration::from_secs(u32::MAX.into()))
        .build()?;
    if let Err(error) = oom::protect() {
        eprintln!("fpguest agent: the kernel may kill this agent when memory is short: {error}");
    }
    // This also starts the runtime's first such thread.
    drop(runtime.spawn_blocking(|| {
        if let Err(error) = late_timers::bound_delay() {
            eprintln!("fpguest agent: cannot check the rate of the timer: {error}");
        }
    }));
    state_directory::create()?;
    if !starter::is_waiting() {
        mount_state_directory();
    }
    let failed_growth = grow::at_boot();
    runtime.block_on(async {
        let agent = Arc::new(Agent::new(Root::default()));
        let failed_reseed = Failed::of("reseed", prepare_reseeding(&agent));
        agent.me().failed_reseed = failed_reseed;
        agent.me().failed_growth = failed_growth;
        agent.me().failed_size = size::at_boot();
        agent.me().layers = layers::AppLayers::remembered();
        local::listen(&agent)?;
        restore_links();
        let port = find_port().await?;
        let starter = starter::is_waiting().then(|| prepare_starter(&agent));
        tokio::spawn(exit_after_programs(signal(SignalKind::terminate())?));
        serve(&agent, Wire::new(port), starter.transpose()?).await
    })
}

/// Comes early in the boot, because programs that have started before it are not reseeded.
fn prepare_reseeding(agent: &Agent) -> io::Result<()> {
    let generators = &mut agent.me().tools.generators;
    if reseed::is_wanted() {
        generators.install()?;
    }
    if starter::is_waiting() {
        return Ok(());
    }
    generators.cover_programs()
}

/// Makes the state directory visible outside `/dev`. If the root is read-only, programs find it in `/dev`.
fn mount_state_directory() {
    if state_directory::find() == IN_DEV
        && let Err(error) =
            fs::create_dir_all(IN_ROOT).and_then(|()| Ok(mount_bind_recursive(IN_DEV, IN_ROOT)?))
    {
        eprintln!("fpguest agent: cannot mount {IN_ROOT}: {error}");
    }
}

/// Creates the links that lead programs to the state directory. The previous command may have deleted them, as with
/// `rm -rf /run/*`.
fn restore_links() {
    if starter::is_waiting() {
        return;
    }
    for result in [state_directory::link(), reseed::preload::restore_link()] {
        if let Err(error) = result
            && error.kind() != io::ErrorKind::ReadOnlyFilesystem
        {
            eprintln!("fpguest agent: cannot link to the agent's files: {error}");
        }
    }
}

/// Ends the agent after SIGTERM. In a shutdown, systemd sends that to the agent's programs at the same time, and SIGPIPE
/// would kill those that print something while they save their work.
async fn exit_after_programs(mut terminate: Signal) {
    terminate.recv().await;
    let _late = tokio::time::timeout(PROGRAM_TIMEOUT, runner::outputs_closed()).await;
    std::process::exit(0);
}

async fn find_port() -> io::Result<Port> {
    loop {
        match Port::open(PORT) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => sleep(PORT_PAUSE).await,
            other => return other,
        }
    }
}

fn prepare_starter(agent: &Agent) -> io::Result<Starter> {
    agent.me().tools.open_ahead()?;
    Starter::prepare()
}

async fn serve(
    agent: &Arc<Agent>,
    mut wire: Wire<Port>,
    mut starter: Option<Starter>,
) -> io::Result<()> {
    let mut link: Option<Link> = None;
    // The host may still use a session with a previous process of this agent. The frame is short
    // enough, so sending cannot fail.
    let _short_enough = wire.send(&Frame::begun());

    loop {
        // Ignore malformed data. A fork can cut off a frame, and without a valid frame there is no
        // session that an error could be reported to.
        let frame = match wire.next(link.as_ref()).await? {
            Some(Ok(frame)) => frame,
            Some(Err(_)) => continue,
            None => {
                lose(
                    agent,
                    &mut wire,
                    link.take(),
                    "the host's agent disconnected",
                );
                continue;
            }
        };

        if frame.is_seed() {
            // The identity repeats this step, and reports a failure to the host.
            if let Err(error) = agent.me().tools.generators.reseed(&frame.payload) {
                eprintln!("fpguest agent: cannot reseed: {error}");
            }
            continue;
        }
        if frame.kind == FrameKind::Hello {
            if let Some(starter) = starter.take() {
                become_vm(agent, &starter, &frame).or_else(|error| starter.give_up(&error))?;
            }
            greet(agent, &mut wire, &mut link, &frame);
            continue;
        }
        let Some(current) = link.as_ref().filter(|link| link.session() == frame.session) else {
            continue;
        };
        if frame.kind == FrameKind::Note {
            hear(agent, current, frame.payload);
            continue;
        }

        match current.receive(frame) {
            Ok(FrameOutcome::Handled) => {}
            Ok(FrameOutcome::Opened { stream, request }) => {
                begin_answer(agent, current.stream(stream), request);
            }
            Err(violation) => lose(agent, &mut wire, link.take(), &violation.to_string()),
        }
    }
}

/// Completes the boot of a VM that was loaded from a starter. `frame` is the host's first greeting.
fn become_vm(agent: &Arc<Agent>, starter: &Starter, frame: &Frame) -> io::Result<()> {
    let hello = Hello::decode(frame.payload.clone())?;
    let identity = hello.identity.as_ref().ok_or(io::ErrorKind::InvalidData)?;

    agent.me().failed_growth = starter.enter_disk(&hello.entropy)?;
    mount_state_directory();
    let covered = agent.me().tools.generators.cover_programs();
    if let Some(failed) = Failed::of("reseed", covered) {
        agent.me().failed_reseed = Some(failed);
    }
    restore_links();
    take_identity(agent, &hello, identity);

    starter.start_entrypoint()
}

/// Ends a session and asks the host to begin a new one. The host may still use the old session,
/// even if its agent seems to be gone: the kernel reports a disconnect separately from the data,
/// possibly after data of the host's next agent has arrived.
fn lose(agent: &Agent, wire: &mut Wire<Port>, link: Option<Link>, why: &str) {
    if let Some(link) = link {
        link.lose(&Broken::Lost(why.to_owned()));
        agent.link.send_replace(None);
        // The frame is short enough, so sending cannot fail.
        let _short_enough = wire.send(&Frame::begun());
    }
}

/// Begins a session: applies the identity that the host sent, and answers.
fn greet(agent: &Arc<Agent>, wire: &mut Wire<Port>, link: &mut Option<Link>, frame: &Frame) {
    let Ok(hello) = Hello::decode(frame.payload.clone()) else {
        return;
    };
    let begun = Instant::now();
    let version = NEWEST.min(hello.newest);
    let is_compatible = version >= OLDEST.max(hello.oldest);
    let is_new = link
        .as_ref()
        .is_none_or(|link| link.session() != frame.session);

    let was_forked = match &hello.identity {
        Some(identity) if is_compatible => take_identity(agent, &hello, identity),
        Some(_) => false,
        // This is a copy that only writes its cache to the disk.
        None => true,
    };

    if is_new {
        if let Some(old) = link.take() {
            old.lose(&if was_forked {
                Broken::Forked
            } else {
                Broken::Lost("the host's agent restarted".to_owned())
            });
        }
        wire.begin_anew();
        wire.masks = hello.takes_masks;
        if is_compatible {
            *link = Some(Link::new(Side::Guest, frame.session));
        }
        agent.link.send_replace(link.clone());
        tokio::spawn(end_lost_connections(begun.elapsed()));
    }

    let me = agent.me();
    let (incarnation, failed) = me.identity_applied.clone().unwrap_or_default();
    let welcome = Welcome {
        version: if is_compatible { version } else { 0 },
        agent_version: env!("CARGO_PKG_VERSION").to_owned(),
        incarnation,
        failed,
        took_us: begun.elapsed().as_micros() as u64,
        os: agent.image().os.clone(),
        kernel: agent.image().kernel.clone(),
        wants_host_keys: me.wants_host_keys,
        settled: me.settled,
        mounts_volumes: true,
        max_streams: HOST_STREAMS as u32,
        fetches_secrets: true,
        resumes_streams: true,
        disk_bytes: grow::known_disk_bytes(),
        follows_steps: true,
        takes_masks: true,
        has_hooks: !me.settled && hooks::owed().are_awaited(&agent.root),
    };
    let answer = Frame {
        session: frame.session,
        stream: 0,
        kind: FrameKind::Welcome,
        lane: 0,
        payload: welcome.encode_to_vec().into(),
    };
    // The frame has a few hundred bytes, so sending cannot fail.
    let _short_enough = wire.send(&answer);
}

/// A new session may mean a new QEMU process.
async fn end_lost_connections(greeting_time: Duration) {
    // The host waits for the answer to its greeting, and a user for the first command. The greeting has shown how slow
    // this guest is.
    let delay = (greeting_time * 10).clamp(Duration::from_millis(50), Duration::from_secs(1));
    sleep(delay).await;
    if let Err(error) = connections::probe_all() {
        eprintln!("fpguest agent: cannot end the connections that this VM has lost: {error}");
    }
}

/// Keeps the next agent from running the follow-up steps of the current identity, such as hooks.
pub fn skip_follow_up() -> io::Result<()> {
    let root = Root::default();
    identity::remembered_incarnation(&root).map_or(Ok(()), |incarnation| {
        identity::Tools::default().remember_settled(&incarnation)
    })
}

/// Applies an identity unless it was already applied. Returns whether this guest had another
/// identity before.
fn take_identity(agent: &Arc<Agent>, hello: &Hello, identity: &Identity) -> bool {
    let identity = Arc::new(with_kept_secrets(agent, identity.clone()));
    let before = agent
        .me()
        .identity_applied
        .clone()
        .map(|(incarnation, _)| incarnation);
    // A restarted agent knows only the stored incarnation.
    let before = before.or_else(|| identity::remembered_incarnation(&agent.root));
    let is_new = before.as_ref() != Some(&identity.incarnation);

    if is_new {
        if Purpose::of(&identity.settings) == Some(Purpose::Diff) {
            crate::survey::stop_programs(Volumes::has_client());
        }
        apply_identity(agent, hello, &identity, before.is_none());
    } else {
        recall_identity(agent, &identity);
    }

    // A repeated greeting must not replace secrets that the guest already has.
    let known = agent.identity.borrow().clone();
    let needs_secrets = known
        .as_ref()
        .is_none_or(|known| known.incarnation != identity.incarnation || known.secrets.is_empty());
    if needs_secrets {
        agent.identity.send_replace(Some(Arc::clone(&identity)));
    }

    // A VM keeps its SSH host keys, unless a reset has brought back those of another VM.
    let was_other_vm = before
        .as_ref()
        .is_some_and(|before| !before.starts_with(&identity.fork_id));
    agent.me().wants_host_keys |= was_other_vm;

    if !agent.me().settled && (is_new || known.is_none()) {
        hooks::owed().note(&identity, was_other_vm);
        prepare_follow_up(agent, identity);
    }
    is_new && before.is_some()
}

/// Adds the [`Identity::secrets`] that this VM had before a reset or a suspension. The host forgets those soon after the fork.
fn with_kept_secrets(agent: &Agent, mut identity: Identity) -> Identity {
    if let Some(known) = &*agent.identity.borrow()
        && known.fork_id == identity.fork_id
        && identity.secrets.is_empty()
        && !known.secrets.is_empty()
    {
        identity.secrets.clone_from(&known.secrets);
        identity.secrets_lost = false;
    }
    identity
}

/// Runs the first steps of a new identity, and answers the program that requested this fork.
fn apply_identity(agent: &Agent, hello: &Hello, identity: &Arc<Identity>, is_first: bool) {
    let mut me = agent.me();
    let mut failed = me.tools.apply(hello, identity);
    failed.extend(Failed::of("layers", me.layers.apply(&identity.mounts)));
    let trusted = trust::install(&agent.root, &identity.egress_authority);
    failed.extend(Failed::of("egress-authority", trusted));
    failed.extend(agent.volumes.apply(identity));
    let of_boot = [
        me.failed_growth.take(),
        me.failed_size.take(),
        me.failed_reseed.take(),
    ];
    if is_first {
        failed.extend(of_boot.into_iter().flatten());
    }
    me.identity_applied = Some((identity.incarnation.clone(), failed));
    me.settled = false;

    if let Some(waiting) = me.forks.remove(&identity.asked_for) {
        // The program that requested the fork may have ended.
        let _gone = waiting.send(Arc::clone(identity));
    }
    if !is_first {
        // The remaining programs requested their forks in the VM that this one was forked from.
        // Drop their requests, even those not sent yet, so that they are not repeated here.
        me.forks.clear();
    }
}

/// Restores the state of an identity that a previous process of this agent has applied.
fn recall_identity(agent: &Agent, identity: &Identity) {
    let mut me = agent.me();
    if me.identity_applied.is_none() {
        // The client for volumes may have ended with that process.
        let failed = agent.volumes.apply(identity);
        me.identity_applied = Some((identity.incarnation.clone(), failed));
        me.settled = identity::was_settled(&agent.root, &identity.incarnation);
    }
}

/// Starts the task that runs the slow steps of an identity when the host sends [`Settle`].
fn prepare_follow_up(agent: &Arc<Agent>, identity: Arc<Identity>) {
    let (sender, receiver) = oneshot::channel();
    let mut me = agent.me();
    me.wants_host_keys |=
        identity.origin() == Origin::Fork || boots_inherited_keys(agent, &identity);
    me.settle = Some(sender);
    drop(me);

    tokio::spawn(settle(Arc::clone(agent), identity, receiver));
}

/// True if the VM has booted with SSH host keys on another VM's disk, and cloud-init does not replace them.
fn boots_inherited_keys(agent: &Agent, identity: &Identity) -> bool {
    identity::has_inherited_disk(&agent.root, &identity.fork_id)
        && identity::wants_host_keys(&agent.root)
        && !first_boot::has_cloud_init(&agent.root, &identity.fork_id)
}

/// Runs the follow-up steps of an identity when the host asks for them, and reports the result.
async fn settle(agent: Arc<Agent>, identity: Arc<Identity>, word: oneshot::Receiver<Settle>) {
    let Ok(word) = word.await else {
        // The guest has a new identity by now.
        return;
    };
    let wants_keys = agent.me().wants_host_keys;
    restore_links();
    let mut failed = settle::settle(&agent.root, &identity, wants_keys, word).await;
    let remembered = agent.me().tools.remember_settled(&identity.incarnation);
    failed.extend(Failed::of("settled", remembered));
    {
        let mut me = agent.me();
        match &mut me.identity_applied {
            Some((incarnation, all)) if *incarnation == identity.incarnation => {
                failed.append(&mut hooks::owed().failed);
                all.extend(failed.clone());
                me.settled = true;
                me.wants_host_keys = false;
            }
            // The guest has a new identity by now.
            _ => return,
        }
    }
    let link = agent.link.borrow().clone();
    if let Some(link) = link {
        link.note(&Note {
            what: Some(note::What::Settled(Settled {
                incarnation: identity.incarnation.clone(),
                failed,
            })),
        });
    }
}

fn log_clock_error(result: io::Result<()>) {
    if let Err(error) = result {
        eprintln!("fpguest agent: cannot set the clock: {error}");
    }
}

fn hear(agent: &Agent, link: &Link, payload: Bytes) {
    match Note::decode(payload).map(|note| note.what) {
        Ok(Some(note::What::ClockNs(ns))) => log_clock_error(identity::set_clock(ns)),
        Ok(Some(note::What::ShiftClockNs(ns))) => log_clock_error(kernel::shift_clock(ns)),
        Ok(Some(note::What::AskClock(ask))) => {
            let clock = Clock {
                ask,
                ns: identity::clock_ns(),
            };
            link.note(&Note {
                what: Some(note::What::Clock(clock)),
            });
        }
        Ok(Some(note::What::Settle(settle))) => {
            // If the host repeats the message, the steps are already running.
            if let Some(waiting) = agent.me().settle.take() {
                // The receiver waits until it gets this message.
                let _gone = waiting.send(settle);
            }
        }
        // Messages that only a guest sends, and messages of a newer host.
        Ok(Some(note::What::Settled(_) | note::What::Clock(_)) | None) | Err(_) => {}
    }
}

fn begin_answer(agent: &Arc<Agent>, stream: Stream, request: Bytes) {
    tokio::spawn(answer(Arc::clone(agent), stream, request));
}

/// Handles a request of the host.
async fn answer(agent: Arc<Agent>, stream: Stream, request: Bytes) {
    let Request { what, step } = match Request::decode(request) {
        Ok(request) => request,
        Err(error) => return stream.fail(format!("the request cannot be decoded: {error}")),
    };
    let identity = agent.identity.borrow().clone().unwrap_or_default();
    let step = agent.steps.enter(step);
    if let Some(request::What::Exec(_) | request::What::Sandbox(_)) = what {
        restore_links();
    }

    match what {
        Some(request::What::Exec(exec)) => exec::run(agent, stream, exec, step.clone()).await,
        Some(request::What::AwaitStep(asked)) => agent.steps.report_end(&asked.step, stream).await,
        Some(request::What::Secrets(_)) => {
            let secrets = identity.secrets.clone();
            reply(stream, Ok::<_, &str>(GuestSecrets { secrets })).await;
        }
        Some(request::What::Continue(asked)) => agent.calls.resume(stream, &asked),
        Some(request::What::Carry(_)) => {
            let begin = |stream, request| begin_answer(&agent, stream, request);
            agent
                .resumables
                .carry(stream, begin, || exec::given_up(&agent))
                .await;
        }
        Some(request::What::Send(send)) => files::send(stream, send).await,
        Some(request::What::Receive(receive)) => files::receive(stream, receive).await,
        Some(request::What::Forward(forward)) => forward::run(stream, forward).await,
        Some(request::What::Sandbox(_)) => {
            agent
                .sandbox
                .answer(stream, agent.identity.subscribe(), step.clone())
                .await
        }
        Some(request::What::Grow(grow)) => grow::answer(stream, grow).await,
        Some(request::What::Resize(resize)) => reply(stream, size::answer(resize).await).await,
        Some(request::What::Trust(asked)) => {
            let installed = trust::install(&agent.root, &asked.certificate);
            reply(stream, installed.map(|()| Answer::default())).await;
        }
        Some(request::What::Look(_)) => reply(stream, inspect::inspect()).await,
        Some(request::What::Mounts(mounts)) if mounts.incarnation == identity.incarnation => {
            let mounted = agent.me().layers.answer(&mounts.all);
            reply(stream, mounted).await;
        }
        Some(request::What::Mounts(_)) => stream.fail("the request is for another VM"),
        Some(request::What::Devices(asked)) => devices::answer(stream, asked, &identity).await,
        _ => {
            let version = env!("CARGO_PKG_VERSION");
            stream.fail(format!(
                "the guest's agent ({version}) does not support this request"
            ));
        }
    }
}

/// Ends a stream with its only answer.
async fn reply(stream: Stream, answer: Result<impl prost::Message, impl ToString>) {
    match answer {
        Ok(answer) => {
            if stream.tell(&answer).await.is_ok() {
                stream.close();
            }
        }
        Err(error) => stream.fail(error.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::wants_agent;

    #[test]
    fn the_kernel_command_line_can_turn_the_agent_off() {
        for (line, wanted) in [
            ("console=ttyS0 quiet", true),
            ("quiet fp.agent=off", false),
            ("fp.agent=off\n", false),
            ("fp.echo fp.pulse", false),
            ("fp.hostile=zeros quiet", false),
            ("fp.agent=on xfp.echo fp.echoes", true),
        ] {
            assert_eq!(wants_agent(line), wanted, "{line}");
        }
    }
}
