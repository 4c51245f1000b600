//! The process of the proxy: its sockets, its conversation with the agent, and its end.

use std::{
    fs::{self, Permissions},
    io,
    os::unix::fs::{PermissionsExt as _, chown},
    sync::Arc,
    time::Duration,
};

use os::sys::spawn::{become_user, given_listener};
use rustix::net::{
    AddressFamily, SocketAddrUnix, SocketFlags, SocketType, bind, listen, socket_with,
};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
    net::{UnixListener, UnixStream},
    runtime::Builder,
    time::sleep,
};

use crate::{
    control::{Counts, RATES_VERSION, ToAgent, ToProxy, VERSION},
    datagram, journal,
    proxy::Proxy,
    request::{PACKET_SOCKET, STREAM_SOCKET},
    tcp,
};

const MAX_THREADS: usize = 4;
/// Pause after a connection could not be accepted, usually for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// How long a new proxy waits for the agent that started it.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);

/// Runs the proxy in the data directory, as `uid`, until it has neither an agent nor VMs. `qemu_gid` is the group that
/// all QEMU processes are in. The socket for agents comes from the agent that started the process.
pub fn run(uid: u32, qemu_gid: u32) -> io::Result<()> {
    let agents = given_listener()?;
    agents.set_nonblocking(true)?;
    let streams = listen_for_qemu(STREAM_SOCKET, SocketType::STREAM, qemu_gid)?;
    let packets = listen_for_qemu(PACKET_SOCKET, SocketType::SEQPACKET, qemu_gid)?;
    become_user(uid, uid)?;

    let threads = std::thread::available_parallelism()
        .map_or(1, usize::from)
        .min(MAX_THREADS);
    let runtime = Builder::new_multi_thread()
        .worker_threads(threads)
        .enable_all()
        .build()?;
    let served = runtime.block_on(async {
        let proxy = Arc::new(Proxy::default());
        tokio::spawn(accept(
            Arc::clone(&proxy),
            UnixListener::from_std(streams)?,
            SocketType::STREAM,
        ));
        tokio::spawn(accept(
            Arc::clone(&proxy),
            UnixListener::from_std(packets)?,
            SocketType::SEQPACKET,
        ));
        serve_agents(&proxy, UnixListener::from_std(agents)?).await
    });
    runtime.shutdown_background();
    served
}

fn listen_for_qemu(
    path: &str,
    kind: SocketType,
    gid: u32,
) -> io::Result<std::os::unix::net::UnixListener> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
        _ => {}
    }
    let socket = socket_with(
        AddressFamily::UNIX,
        kind,
        SocketFlags::CLOEXEC | SocketFlags::NONBLOCK,
        None,
    )?;
    bind(&socket, &SocketAddrUnix::new(path)?)?;
    // The kernel lowers this to its maximum.
    listen(&socket, i32::MAX)?;
    chown(path, None, Some(gid))?;
    fs::set_permissions(path, Permissions::from_mode(0o660))?;
    Ok(socket.into())
}

async fn accept(proxy: Arc<Proxy>, listener: UnixListener, kind: SocketType) {
    loop {
        let Ok((guest, _)) = listener.accept().await else {
            sleep(ACCEPT_PAUSE).await;
            continue;
        };
        let proxy = Arc::clone(&proxy);
        tokio::spawn(async move {
            let Some(vm) = Box::pin(proxy.vm_of(&guest)).await else {
                return;
            };
            // The guest sees an error as a reset, and the journal has the reasons that matter.
            let _ended = match kind {
                SocketType::STREAM => tcp::serve(&proxy, &vm, guest).await,
                _ => Box::pin(datagram::serve(&proxy, &vm, guest)).await,
            };
        });
    }
}

/// Serves one agent after the other.
async fn serve_agents(proxy: &Arc<Proxy>, listener: UnixListener) -> io::Result<()> {
    let mut agent = tokio::time::timeout(AGENT_TIMEOUT, listener.accept())
        .await??
        .0;
    let mut vms = proxy.vms.subscribe();
    loop {
        match talk(proxy, agent).await {
            Err(error) if error.kind() == io::ErrorKind::Unsupported => return Err(error),
            // An agent may be killed at any moment.
            Ok(()) | Err(_) => {}
        }
        agent = tokio::select! {
            _ = vms.wait_for(|vms| vms.is_empty()) => return Ok(()),
            next = next_agent(&listener) => next,
        };
    }
}

async fn next_agent(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((agent, _)) => return agent,
            Err(_) => sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn talk(proxy: &Arc<Proxy>, mut agent: UnixStream) -> io::Result<()> {
    let (from, mut to) = agent.split();
    let mut lines = BufReader::new(from).lines();
    while let Some(line) = lines.next_line().await? {
        let answer = answer(proxy, serde_json::from_str(&line)?)?;
        let mut line = serde_json::to_vec(&answer)?;
        line.push(b'\n');
        to.write_all(&line).await?;
    }
    Ok(())
}

/// Carries out a request of the agent. Fails only if the agent has another version.
fn answer(proxy: &Arc<Proxy>, request: ToProxy) -> io::Result<ToAgent> {
    Ok(match request {
        ToProxy::Hello(VERSION | RATES_VERSION) => ToAgent::Done,
        ToProxy::Hello(_) => {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the agent has another version",
            ));
        }
        ToProxy::Configure(settings) => done_or_failed(proxy.configure(settings)),
        ToProxy::Grant(grants) => done_or_failed(
            grants
                .into_iter()
                .try_for_each(|(process, grant)| proxy.grant(process, grant)),
        ),
        ToProxy::Connections { pid, after_us } => {
            let vms = proxy.vms.borrow();
            let entries = vms.get(&pid).map(|vm| vm.journal.after(after_us));
            ToAgent::Connections(entries.unwrap_or_default())
        }
        ToProxy::Count => ToAgent::Counts(Counts {
            decisions: journal::totals(),
            open: proxy
                .vms
                .borrow()
                .values()
                .map(|vm| u64::from(vm.streams.get() + vm.sockets.get()))
                .sum(),
        }),
    })
}

fn done_or_failed(outcome: io::Result<()>) -> ToAgent {
    match outcome {
        Ok(()) => ToAgent::Done,
        Err(error) => ToAgent::Failed(error.to_string()),
    }
}
