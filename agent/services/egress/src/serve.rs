//! The process of the proxy: its start, its conversation with the agent, and its end.

use std::{
    io,
    os::fd::{AsFd as _, OwnedFd},
    sync::Arc,
    time::Duration,
};

use os::{
    lines,
    sys::spawn::{become_user, given_listener},
};
use tokio::{
    io::AsyncWriteExt as _,
    net::{UnixListener, UnixStream},
    runtime::Builder,
};

use crate::{
    control::{Attached, Counts, Grant, Process, ToAgent, ToProxy, VERSION},
    journal, link,
    proxy::Proxy,
    vm::Vm,
};

/// How long a new proxy waits for the agent that started it.
const AGENT_TIMEOUT: Duration = Duration::from_secs(20);
/// Pause after a connection could not be accepted, usually for lack of descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum length of a message from the agent, in bytes.
const MAX_MESSAGE: usize = 64 << 20;
/// Number of turns of busy VMs after which a thread looks for other VMs' frames.
const EVENT_INTERVAL: u32 = 4;

/// Runs the proxy in the data directory, as `uid`, until it has neither an agent nor VMs. The socket for agents comes
/// from the agent that started the process.
pub fn run(uid: u32) -> io::Result<()> {
    let agents = given_listener()?;
    agents.set_nonblocking(true)?;
    become_user(uid, uid)?;

    // The runtime has a thread for each processor.
    let runtime = Builder::new_multi_thread()
        .event_interval(EVENT_INTERVAL)
        .enable_all()
        .build()?;
    let served = runtime.block_on(async {
        let proxy = Arc::new(Proxy::default());
        serve_agents(&proxy, UnixListener::from_std(agents)?).await
    });
    runtime.shutdown_background();
    served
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
            next = next_client(&listener) => next,
        };
    }
}

/// Returns the next connection, however often accepting one fails.
async fn next_client(listener: &UnixListener) -> UnixStream {
    loop {
        match listener.accept().await {
            Ok((client, _)) => return client,
            Err(_) => tokio::time::sleep(ACCEPT_PAUSE).await,
        }
    }
}

async fn talk(proxy: &Arc<Proxy>, mut agent: UnixStream) -> io::Result<()> {
    while let Some(request) = lines::receive(&agent, MAX_MESSAGE).await? {
        let answer = answer(proxy, serde_json::from_slice(&request.text)?, request.files)?;
        let mut line = serde_json::to_vec(&answer)?;
        line.push(b'\n');
        agent.write_all(&line).await?;
    }
    Ok(())
}

/// Carries out a request of the agent. Fails only if the agent has another version.
fn answer(proxy: &Arc<Proxy>, request: ToProxy, files: Vec<OwnedFd>) -> io::Result<ToAgent> {
    Ok(match request {
        ToProxy::Hello(VERSION) => ToAgent::Done,
        ToProxy::Hello(_) => {
            return Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the agent has another version",
            ));
        }
        ToProxy::Configure(settings) => done_or_failed(proxy.configure(settings)),
        ToProxy::Grant {
            process,
            grant: rights,
            attached,
        } => done_or_failed(grant(proxy, process, *rights, attached, files)),
        ToProxy::Links => {
            let vms = proxy.vms.borrow();
            let linked = vms.iter().filter(|(_, vm)| vm.has_link());
            ToAgent::Links(linked.map(|(pid, _)| *pid).collect())
        }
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

fn grant(
    proxy: &Arc<Proxy>,
    process: Process,
    grant: Grant,
    attached: Attached,
    files: Vec<OwnedFd>,
) -> io::Result<()> {
    let mut files = files.into_iter();
    let mut take = |is_attached: bool| {
        let missing = || io::Error::other("the proxy has too many open files");
        let file = is_attached.then(|| files.next().ok_or_else(missing));
        file.transpose()
    };
    let rate = take(attached.rate)?;
    let link = take(attached.link)?;

    let vm = proxy.grant(process, grant, rate.as_ref().map(|file| file.as_fd()))?;
    match (vm, link) {
        (Some(vm), Some(link)) => serve_link(proxy, &vm, link),
        _ => Ok(()),
    }
}

fn serve_link(proxy: &Arc<Proxy>, vm: &Arc<Vm>, link: OwnedFd) -> io::Result<()> {
    let link = std::os::unix::net::UnixStream::from(link);
    link.set_nonblocking(true)?;
    let link = UnixStream::from_std(link)?;

    // The agent learns from `ToProxy::Links` that the task has ended, and sends a new link.
    let task = tokio::spawn(link::serve(Arc::clone(proxy), Arc::clone(vm), link));
    vm.set_link(Some(task.abort_handle()));
    Ok(())
}

fn done_or_failed(outcome: io::Result<()>) -> ToAgent {
    match outcome {
        Ok(()) => ToAgent::Done,
        Err(error) => ToAgent::Failed(error.to_string()),
    }
}
