//! A machine's part in copies of its process: becomes a [fork server](crate::fork_server) in a capture, or starts as a copy
//! of one.
//!
//! A copy gets the same command line, descriptors and memory as a process that loads the snapshot. It differs in what it
//! inherits, and each difference is removed before its guest runs:
//!
//! | inherited | what happens |
//! |---|---|
//! | Connections of the console and the ports | The agent's new ones take their places, so the guest sees no hang-up |
//! | Connections of QMP, the network and viewers | They end, as in a restart of the agent |
//! | The parent's empty overlays | [`take_disk`] replaces their nodes. Until then, they write to scratch files |
//! | Application layers, and limits of the disks | `Machine::load` removes the former, and the VM's start sets both |

use std::{
    fs::File,
    io::{self, IoSlice, Write as _},
    os::fd::OwnedFd,
    sync::Arc,
};

use os::{
    cgroups::{self, Limits},
    failpoint, oom, priority,
    process::Process,
    sys::spawn::{FIRST_FD, GUEST_NICE, Spawn, set_oom_score},
};
use tokio::sync::oneshot;
use tokio_util::sync::CancellationToken;

use super::{
    engine::Engine,
    errors::{LoadProblem, MachineError, in_thread},
    instance::Instance,
    launch::Launch,
    network,
    nodes::switch_node,
};
use crate::{
    checksum, disk,
    fork_server::{Captured, ForkServer, NoCopy, ServedFor, StartedServer},
    loan::{Loan, Mode},
    names::StreamName,
    preload::{self, Library},
    program::{FileId, Program},
    qmp::{BlockdevAdd, BlockdevDel},
    spec::{ROOT_DISK, backed_node},
    stream::PagesInStream,
};

/// Returns a fingerprint of the QEMU binary, our library and the settings. A copy inherits these, so a process is copied only
/// if its fingerprint matches the host's.
fn build(engine: &Engine, program: &Program) -> Option<String> {
    let settings = (
        FileId::of(program.path.clone())?,
        &program.version,
        preload::VERSION,
        engine.merge_memory,
        engine.aslr,
        engine.confinement.more_calls(),
    );
    let hash = checksum::of_parts(&[IoSlice::new(format!("{settings:?}").as_bytes())]);
    Some(format!("{hash:08x}"))
}

fn current_build(engine: &Engine) -> Option<String> {
    build(engine, &*engine.qemu.program().ok()?)
}

/// Returns [`crate::record::VmRecord::copyable_as`] for a new process.
pub(super) fn copyable_as(engine: &Engine, launch: &Launch) -> Option<String> {
    engine.fork_servers.check_hardware(&launch.hardware).ok()?;
    // What only a fork server still has of the process's memory would count towards the limit.
    launch
        .limits
        .memory_bytes
        .is_none()
        .then(|| current_build(engine))?
}

/// Returns the fork server whose copy can be the process of `launch`.
pub fn fork_server_for(
    engine: &Engine,
    launch: &Launch,
    stream: &StreamName,
) -> Result<Arc<ForkServer>, NoCopy> {
    engine.fork_servers.check_hardware(&launch.hardware)?;
    let server = engine.fork_servers.find(stream, launch.owner.as_deref())?;

    let captured = &server.captured;
    if current_build(engine).as_ref() != Some(&captured.build) {
        engine.fork_servers.remove(stream, NoCopy::OtherProcess);
        return Err(NoCopy::OtherProcess);
    }

    let chain = launch.disk_chain();
    let is_same = captured.hardware == launch.hardware
        && captured.user.map(|(_, lineage)| lineage) == launch.user.map(|(_, lineage)| lineage)
        && captured.frozen == chain.get(1..).unwrap_or_default()
        && (chain.is_empty() || captured.disk_bytes == launch.disk_bytes);
    is_same.then_some(server).ok_or(NoCopy::OtherMachine)
}

/// A fork server that a capture is to make.
#[derive(Debug)]
pub(super) struct PlannedServer {
    pub served_for: ServedFor,
    pub disk_bytes: u64,
    pub has_layer_files: bool,
    pub has_disk_rates: bool,
    pub build: String,
}

/// Checks that a machine can get a fork server now. Returns the build of its process.
pub(super) fn check_source(vm: &Instance) -> Result<String, NoCopy> {
    vm.engine.fork_servers.check_hardware(&vm.record.hardware)?;
    // A job would continue in each copy.
    if vm.record.merge.is_some() {
        return Err(NoCopy::Merging);
    }

    let build = vm.record.copyable_as.clone();
    let build = build.filter(|build| current_build(&vm.engine).as_ref() == Some(build));
    build.ok_or(NoCopy::OtherProcess)
}

/// A fork server whose capture is not complete yet. Dropping this ends it.
pub(super) type PendingServer = oneshot::Receiver<Result<StartedServer, NoCopy>>;

/// Copies the process, whose guest is paused and captured for `stream`. Does not wait for the copy.
pub(super) async fn start_server(
    vm: &Instance,
    stream: &StreamName,
) -> Result<PendingServer, NoCopy> {
    let library = vm.library();
    let started = in_thread("cannot copy the process", move || {
        let (socket, far_end) = StartedServer::connection()?;
        Ok(library.serve_forks(far_end)?.then_some(socket))
    });
    let socket = started.await.map_err(failure)?.ok_or(NoCopy::Busy)?;
    failpoint::reached("copy.server-started");

    // The new process is the agent's child, and must be reaped even if the capture fails.
    let (engine, stream, parent) = (Arc::clone(&vm.engine), stream.clone(), vm.pid());
    let (sender, pending) = oneshot::channel();
    tokio::spawn(async move {
        let dropped = CancellationToken::new();
        let alive = dropped.clone().drop_guard();
        let greeting = in_thread("cannot start it", move || {
            StartedServer::greet(socket, parent, alive)
        });
        let started = greeting.await.map_err(failure);

        let process = started
            .as_ref()
            .ok()
            .map(|started| Arc::clone(&started.process));
        drop(sender.send(started));
        if let Some(process) = process {
            keep(engine, process, stream, dropped).await;
        }
    });
    Ok(pending)
}

/// Offers a fork server to the forks of the complete snapshot `stream`.
pub(super) async fn offer_server(
    vm: &Instance,
    planned: PlannedServer,
    pending: PendingServer,
    stream: &StreamName,
    pages: PagesInStream,
) -> Result<(), NoCopy> {
    let started = pending
        .await
        .map_err(|error| NoCopy::Failed(error.to_string()))??;

    let record = &vm.record;
    let mut chain = disk::chain(
        &record.layers,
        record.image_disk.as_deref(),
        &record.image_layers,
    );
    let overlays = record.layers.first().into_iter().chain(&record.next_layer);
    let captured = Captured {
        stream: stream.clone(),
        pages,
        build: planned.build,
        user: record.process_user(),
        hardware: record.hardware.clone(),
        disk_bytes: planned.disk_bytes,
        frozen: chain.split_off(chain.len().min(1)),
        overlays: overlays.map(|layer| disk::layer_node(layer).node).collect(),
        has_layer_files: planned.has_layer_files,
        has_disk_rates: planned.has_disk_rates,
    };
    let server = ForkServer {
        served_for: planned.served_for,
        captured,
        started,
    };
    vm.engine.fork_servers.insert(stream, Arc::new(server));
    Ok(())
}

fn failure(error: MachineError) -> NoCopy {
    let cause = std::error::Error::source(&error).map(|cause| format!(": {cause}"));
    NoCopy::Failed(format!("{error}{}", cause.unwrap_or_default()))
}

/// Takes a fork server out of its VM's control group, and ends it once it is `dropped`.
async fn keep(
    engine: Arc<Engine>,
    process: Arc<Process>,
    stream: StreamName,
    dropped: CancellationToken,
) {
    let id = process.id();
    let name = format!("fork-server-{stream}");
    let cgroup = engine.cgroups.named(&name);

    let separating = {
        let engine = Arc::clone(&engine);
        in_thread("cannot separate it from its VM", move || {
            priority::set(id, GUEST_NICE);
            set_oom_score(id.pid, oom::WAITING)?;
            let group = engine.cgroups.prepare(&name, &Limits::default())?;
            group.map_or(Ok(()), |group| enter_cgroup(id.pid, group.procs))
        })
    };
    let problem = match separating.await {
        Ok(()) => {
            let ended = dropped.run_until_cancelled(process.wait()).await;
            ended.map(|_| NoCopy::Failed("its process has ended".to_owned()))
        }
        Err(error) => Some(failure(error)),
    };
    if let Some(problem) = problem.filter(|_| !dropped.is_cancelled()) {
        tracing::warn!(%stream, %problem, "the forks of a snapshot will be loaded");
        engine.fork_servers.remove(&stream, problem);
    }

    if let Err(error) = async { process.kill().and(process.wait().await) }.await {
        tracing::warn!(%error, pid = id.pid, "cannot end a fork server");
    }
    if let Some(cgroup) = cgroup {
        cgroups::kill_all(&cgroup);
        engine.cgroups.remove(&cgroup);
    }
}

/// `procs` is the group's list of processes.
fn enter_cgroup(pid: u32, procs: OwnedFd) -> io::Result<()> {
    File::from(procs).write_all(pid.to_string().as_bytes())
}

/// Starts a process as a copy of `server`. Blocks.
pub(super) fn spawn(engine: &Engine, server: &ForkServer, mut spawn: Spawn) -> io::Result<Process> {
    engine.confinement.mark(&mut spawn);

    let id = server.started.process.id();
    let priority = engine
        .priorities
        .first(id, engine.cgroups.of(id.pid).as_deref());
    let process = server.started.copy(&spawn)?;
    drop(priority);

    // A filter of system calls cannot check the flags of clone3(2), so a copy begins in the group of its fork server.
    let entered = spawn
        .group
        .map_or(Ok(()), |procs| enter_cgroup(process.id().pid, procs));
    if let Err(error) = entered {
        process.kill()?;
        tokio::spawn(async move { process.wait().await });
        return Err(error);
    }
    Ok(process)
}

/// Completes the memory of a copy, and starts its threads. The agent has connected to its console and its ports.
pub(super) async fn thaw(
    engine: &Engine,
    library: Library,
    launch: &Launch,
    captured: &Captured,
) -> Result<(), MachineError> {
    let continued = FIRST_FD + 1..network::card_end(&launch.hardware);
    let stream = engine.layout.stream(&captured.stream);
    let pages = captured.pages;
    in_thread("cannot start the threads of a copied process", move || {
        library.thaw(&File::open(stream)?, pages, continued)
    })
    .await?;
    failpoint::reached("copy.thawed");
    Ok(())
}

/// Puts a copy's own overlay in the place of its parent's.
pub(super) async fn take_disk(
    vm: &Instance,
    captured: &Captured,
    stream: &StreamName,
) -> Result<(), MachineError> {
    if captured.stream != *stream {
        return Err(MachineError::Load(LoadProblem::OtherMemory));
    }
    let Some(top) = vm.record.layers.first().map(disk::layer_node) else {
        return Ok(());
    };

    let below = captured.frozen.first().map(|below| below.node.as_str());
    let loan = Loan::once(&top.path, Mode::ReadWrite);
    vm.lend(vec![loan]).await?;

    // QEMU carries them out in this order. After any failure, the process is killed.
    let removals = captured.overlays.iter().map(|node| {
        let node_name = node.clone();
        vm.qmp.run(BlockdevDel { node_name })
    });
    let (added, switched, removed) = tokio::join!(
        biased;
        vm.qmp.run(BlockdevAdd(backed_node(&top, true, below))),
        switch_node(&vm.qmp, ROOT_DISK, &top.node),
        futures::future::try_join_all(removals),
    );
    added?;
    switched?;
    removed?;
    failpoint::reached("copy.disk-taken");
    Ok(())
}
