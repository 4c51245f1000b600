//! Starts QEMU processes, and adopts those that an earlier agent started.

use std::{convert::Infallible, fs, path::Path, sync::Arc, time::Duration};

use futures::future::try_join;
use os::{
    failpoint,
    files::remove_if_there,
    numa::{Demand, Resident},
    priority::{self, RaisedPriority},
    process::{Exit, Process, ProcessId},
    sys::spawn::GUEST_NICE,
};
use tokio::time::{Instant, sleep};

use super::{
    copy,
    engine::Engine,
    errors::{LoadProblem, MachineError, in_thread, system},
    initrd,
    instance::{Connections, DiskRates, Instance, log_tail},
    launch::{Launch, StartPriority},
    load::{Loader, map_ahead},
    seed, size,
    spawn::{PORT_SOCKET, Sockets, VOLUME_SOCKET, spawn},
    uefi,
};
use crate::{
    confinement,
    console::{Console, ReadyLine, Wire},
    hardware::{Device, Hardware},
    layout::VmDir,
    memory_map::MemoryMap,
    memory_slots::Grant,
    names::VmName,
    network_link::{Card, NetworkLink},
    port::{Line, Port},
    preload,
    qmp::{HumanMonitorCommand, Qmp, QmpError},
    record::{RECORD_VERSION, Stage, VmRecord},
    shared_memory::Tmpfs,
};

/// Limit for a new process to answer on its QMP socket. An idle host needs a few dozen milliseconds; a hundred forks at
/// once on two processors need seconds.
const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Time after which any process that has not answered yet comes before guests.
const STARVED: Duration = Duration::from_secs(2);

/// Limit for an adopted process to answer.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Creates the VM's record and files, starts its process, and connects to it.
pub(super) async fn launch(
    engine: &Arc<Engine>,
    launch: &mut Launch,
) -> Result<(Instance, Loader), MachineError> {
    let program = engine.qemu.program()?;
    let dir = engine.layout.vm(&launch.vm);
    dir.create(launch.user)
        .map_err(system("cannot create the VM's directory"))?;
    failpoint::reached("restore.folder-made");

    let tmpfs = tmpfs_for(engine, launch);
    let mut record = new_record(engine, launch, tmpfs);
    record.save(&dir)?;
    failpoint::reached("restore.record-saved");
    create_files(engine, &dir, launch).await?;
    size::add_kernel_words(launch);

    let sockets = Sockets::of(&dir)?;
    let is_copyable = record.copyable_as.is_some();
    let (process, cgroup) =
        spawn(engine, &program, &dir, launch, &sockets, tmpfs, is_copyable).await?;
    let pid = process.id().pid;
    let raised_priority = set_start_priority(engine, launch.priority, &process, cgroup.as_deref());
    let resident = bind_to_numa_node(engine, pid, &record);
    failpoint::reached_by("restore.process-started", pid);

    record.process = Some(process.id());
    record.save(&dir)?;
    failpoint::reached_by("restore.process-saved", pid);

    let connected = tokio::select! {
        connected = connect_and_map(engine, &dir, &sockets, launch, process.id()) => connected,
        never = raise_when_starved(engine, &process, cgroup.as_deref()) => match never {},
    };
    failpoint::reached_by("restore.connected", pid);

    match connected {
        Ok((connections, mapped)) => {
            let mut vm = Instance::new(engine, dir, record, process, connections, cgroup);
            vm.raised_priority = raised_priority;
            vm.resident = resident;
            let copied = launch
                .copy_of
                .as_ref()
                .map(|server| server.captured.clone());
            let has_rates = copied.as_ref().is_some_and(|copied| copied.has_disk_rates);
            vm.disk_rates = (!has_rates).then(DiskRates::default);
            vm.supports = program.supports;
            size::weigh_at_start(&vm, launch);
            if launch.start.boots() {
                // Now, so that the first fork need not wait for it.
                vm.learn_cpu_features().await;
            }
            Ok((vm, Loader::new(mapped, copied)))
        }
        Err(error) => {
            process
                .kill()
                .map_err(system("cannot kill a QEMU process that failed to start"))?;
            let exit = reap(engine, &process, cgroup.as_deref()).await?;
            Err(explain_failed_start(&dir, exit, error))
        }
    }
}

/// Connects to the process in `record`. Returns `None` if it has ended.
pub(super) async fn adopt(
    engine: &Arc<Engine>,
    name: &VmName,
    record: VmRecord,
    console: Wire,
    port: Option<&Line>,
    network_link: &NetworkLink,
) -> Result<Option<Instance>, MachineError> {
    const NO_SOCKETS: &str = "cannot open the directory of the VM's sockets";
    let dir = engine.layout.vm(name);
    let Some(process) = find_process(engine, &record)? else {
        return Ok(None);
    };

    let socket = dir.socket("console").map_err(system(NO_SOCKETS))?;
    let console = Console::open(socket.path(), &dir.console_log(), &ReadyLine::None, console)
        .await
        .map_err(system("cannot open the console"))?;
    let port = connect_port(&dir, &record.hardware, port).await?;
    let socket = dir.socket("qmp").map_err(system(NO_SOCKETS))?;
    let (qmp, events) = Qmp::connect(socket.path(), process.id().pid, ADOPT_TIMEOUT).await?;

    let card = record
        .hardware
        .devices
        .contains(&Device::Network)
        .then(|| network_link.attach(&dir, process.id()))
        .transpose()
        .map_err(system(NO_SOCKETS))?;

    let connections = Connections {
        console,
        port,
        card,
        qmp,
        events,
    };
    let cgroup = engine.cgroups.of(process.id().pid);
    let resident = engine.numa.adopt(process.id().pid, numa_demand(&record));
    let mut vm = Instance::new(engine, dir, record, process, connections, cgroup);
    vm.resident = resident;
    Ok(Some(vm))
}

/// Opens the process in `record`, if it still exists.
pub(super) fn find_process(
    engine: &Engine,
    record: &VmRecord,
) -> Result<Option<Process>, MachineError> {
    match record.process {
        Some(id) if record.host_boot == engine.host_boot => {
            Process::adopt(id).map_err(system("cannot open a QEMU process"))
        }
        _ => Ok(None),
    }
}

/// Waits for the end of a killed process, and removes its control group.
pub(super) async fn reap(
    engine: &Engine,
    process: &Process,
    cgroup: Option<&Path>,
) -> Result<Exit, MachineError> {
    let exit = process
        .wait()
        .await
        .map_err(system("cannot wait for QEMU"))?;
    if let Some(cgroup) = cgroup {
        engine.cgroups.remove(cgroup);
    }
    Ok(exit)
}

/// Prefers QEMU's own message to the error of the connection.
fn explain_failed_start(dir: &VmDir, exit: Exit, error: MachineError) -> MachineError {
    let log = log_tail(dir);
    tracing::debug!(%error, "QEMU did not answer");
    if log.is_empty() {
        error
    } else {
        let log = confinement::explain_start(log);
        MachineError::Start { exit, log }
    }
}

/// The record of a machine whose process is about to start. `tmpfs` will provide its memory.
pub fn new_record(engine: &Engine, launch: &Launch, tmpfs: Option<&Tmpfs>) -> VmRecord {
    VmRecord {
        version: RECORD_VERSION,
        boot: launch.boot,
        stage: Stage::Preparing,
        has_run: launch.has_run,
        process: None,
        host_boot: engine.host_boot.clone(),
        user: launch.user,
        runs_as: launch
            .copy_of
            .as_ref()
            .and_then(|server| Some(server.captured.user?.0)),
        copyable_as: copy::copyable_as(engine, launch),
        hardware: launch.hardware.clone(),
        base: None,
        mapped: None,
        delta_base: None,
        captured: None,
        has_shared_memory: tmpfs.is_some(),
        sealed_as: None,
        paged_out: Vec::new(),
        shared: Vec::new(),
        layers: launch.layers.clone(),
        next_layer: None,
        image_disk: launch.image_disk.clone(),
        image_layers: launch.image_layers.clone(),
        merge: None,
        replaced: Vec::new(),
        stays_paused: false,
        has_seed: launch.seed.is_some(),
        has_devices: false,
        is_confined: true,
        merge_memory: engine.merge_memory,
        exits: launch.exits.clone(),
    }
}

/// Creates the files that the process opens, and clears those of an earlier process.
async fn create_files(
    engine: &Engine,
    dir: &VmDir,
    launch: &mut Launch,
) -> Result<(), MachineError> {
    if launch.new_layer
        && let Some(layer) = launch.layers.first()
    {
        let overlays = &engine.overlays;
        let prepared = overlays.prepare(launch.disk_bytes).await;
        let created =
            prepared.and_then(|()| overlays.create(layer, launch.disk_bytes, launch.user));
        if created.is_err() {
            // With a record that names the layer, no later start would create it.
            fs::remove_file(dir.record()).map_err(system("cannot remove the VM's record"))?;
        }
        created?;
        failpoint::reached("restore.overlay-made");
    }
    if let Some(seed) = &launch.seed {
        seed::write(dir, seed, launch.user)?;
    }
    initrd::prepare(&engine.layout, dir, launch).await?;
    if launch.hardware.devices.contains(&Device::UefiFlash) {
        uefi::prepare(&engine.layout, dir, launch).await?;
    }

    remove_if_there(&dir.page_file()).map_err(system("cannot remove an earlier page file"))?;
    // Output of an earlier boot must not appear as the cause of a later failure.
    fs::write(dir.qemu_log(), b"").map_err(system("cannot create QEMU's log"))
}

/// Returns the file system for a machine's shared memory. `None` if it gets anonymous memory: KSM cannot merge shared
/// memory, and a limit would count the pages twice that the guest overwrites after its first capture.
fn tmpfs_for<'a>(engine: &'a Engine, launch: &Launch) -> Option<&'a Tmpfs> {
    let fits = launch.start.boots() && !engine.merge_memory && launch.limits.memory_bytes.is_none();
    engine.tmpfs.as_ref().filter(|_| fits)
}

fn bind_to_numa_node(engine: &Engine, pid: u32, record: &VmRecord) -> Option<Resident> {
    engine
        .numa
        .bind(pid, numa_demand(record))
        .unwrap_or_else(|error| {
            tracing::warn!(pid, %error, "a VM's process is not bound to a NUMA node");
            None
        })
}

/// A guest with maxima can grow to them, and its process keeps its node.
fn numa_demand(record: &VmRecord) -> Demand {
    Demand {
        cpus: record.hardware.cpus,
        memory_bytes: record.hardware.memory_bytes,
        lineage: record.lineage(),
    }
}

/// Gives a new process its priority. `cgroup` is its control group.
fn set_start_priority(
    engine: &Engine,
    priority: StartPriority,
    process: &Process,
    cgroup: Option<&Path>,
) -> Option<RaisedPriority> {
    match priority {
        StartPriority::Awaited => return Some(engine.priorities.first(process.id(), cgroup)),
        StartPriority::Normal => priority::set(process.id(), GUEST_NICE),
    }
    None
}

/// Raises the priority of a starting process after [`STARVED`], until the future is dropped. Among hundreds of busy
/// guests, a process with a low priority would not answer within [`START_TIMEOUT`].
async fn raise_when_starved(
    engine: &Engine,
    process: &Process,
    cgroup: Option<&Path>,
) -> Infallible {
    // A guest's usual priority, which the drop leaves behind, mostly suffices. Coming first stops a guest for 60 ms.
    sleep(STARVED / 2).await;
    drop(engine.priorities.first(process.id(), cgroup));

    sleep(STARVED / 2).await;
    let _priority = engine.priorities.first(process.id(), cgroup);
    std::future::pending().await
}

/// Connects to a new process. Also returns the memory that it has mapped, if its stream is known.
async fn connect_and_map(
    engine: &Engine,
    dir: &VmDir,
    sockets: &Sockets,
    launch: &Launch,
    process: ProcessId,
) -> Result<(Connections, Option<MemoryMap>), MachineError> {
    let library = preload::Library::new(dir.clone(), launch.hardware.memory_bytes);
    let mapping = map_ahead(&engine.bases, library.clone(), launch.stream.clone());
    let Some(server) = &launch.copy_of else {
        return try_join(
            connect(dir, sockets, launch, process, async { Ok(()) }),
            mapping,
        )
        .await;
    };

    // The devices of a copy use the guest's memory as soon as its threads run.
    let mut mapped = None;
    let thawing = async {
        mapped = mapping.await?;
        if mapped.is_none() {
            return Err(MachineError::Load(LoadProblem::OtherMemory));
        }
        copy::thaw(engine, library, launch, &server.captured).await
    };
    let connections = connect(dir, sockets, launch, process, thawing).await?;
    Ok((connections, mapped))
}

/// Connects before a stream is loaded: a guest that was captured with a full console buffer waits until its console is
/// read. `before_qmp` runs when all other connections are made.
async fn connect(
    dir: &VmDir,
    sockets: &Sockets,
    launch: &Launch,
    process: ProcessId,
    before_qmp: impl Future<Output = Result<(), MachineError>>,
) -> Result<Connections, MachineError> {
    let log = dir.console_log();
    let console = Console::open(
        sockets.console.path(),
        &log,
        &launch.ready_line,
        launch.console.clone(),
    )
    .await
    .map_err(system("cannot open the console"))?;
    let port = connect_port(dir, &launch.hardware, launch.port.as_ref()).await?;
    let card = connect_card(dir, launch, process)?;
    before_qmp.await?;
    let (qmp, events) = Qmp::connect(sockets.qmp.path(), process.pid, START_TIMEOUT).await?;
    if card.is_some() && launch.copy_of.is_none() {
        wait_until_card_listens(&qmp).await?;
    }

    if launch.start.boots() {
        let library = preload::Library::new(dir.clone(), launch.hardware.memory_bytes);
        if let Some((slots, size)) = size::at_boot(launch) {
            size::set_grant(library.clone(), slots, Grant::Settled(size)).await?;
        }
        // QEMU has read the kernel and opened the disk. A fork's first loans end with its load.
        in_thread("cannot set up the guest's memory", move || {
            library.lend(Path::new(""), &[])
        })
        .await?;
    }

    Ok(Connections {
        console,
        port,
        card,
        qmp,
        events,
    })
}

/// Connects to the network card, if the machine has one.
fn connect_card(
    dir: &VmDir,
    launch: &Launch,
    process: ProcessId,
) -> Result<Option<Arc<Card>>, MachineError> {
    const CANNOT: &str = "cannot connect to the network card";
    if !launch.hardware.devices.contains(&Device::Network) {
        return Ok(None);
    }

    let card = launch.network_link.attach(dir, process);
    let card = card.map_err(system(CANNOT))?;
    card.connect_ahead().map_err(system(CANNOT))?;
    Ok(Some(card))
}

/// QEMU prepares the card's socket in another thread. If the card sends a frame before that has ended, QEMU crashes.
async fn wait_until_card_listens(qmp: &Qmp) -> Result<(), QmpError> {
    const COMMAND: &str = "info network";

    let deadline = Instant::now() + START_TIMEOUT;
    loop {
        let command_line = COMMAND.to_owned();
        let networks = qmp.run(HumanMonitorCommand { command_line }).await?;
        if is_socket_ready(&networks) {
            return Ok(());
        }
        if Instant::now() > deadline {
            return Err(QmpError::Refused {
                command: COMMAND,
                reason: "the socket of the network card is still not ready".to_owned(),
            });
        }
        sleep(Duration::from_millis(1)).await;
    }
}

/// Reads the output of `info network`. QEMU 8.2 describes the socket only once it has accepted a connection, which
/// [`connect_card`] has made.
fn is_socket_ready(networks: &str) -> bool {
    let mut sockets = networks
        .lines()
        .filter_map(|line| line.split_once("type=stream,"));
    sockets.all(|(_, state)| !matches!(state.trim(), "" | "initializing"))
}

/// Connects to the serial ports, if the machine has any and `line` is given.
async fn connect_port(
    dir: &VmDir,
    hardware: &Hardware,
    line: Option<&Line>,
) -> Result<Option<Port>, MachineError> {
    let line = match line {
        Some(line) if hardware.has_port() => line,
        _ => return Ok(None),
    };
    let cannot = "cannot open the port to the guest's agent";
    let socket = dir.socket(PORT_SOCKET).map_err(system(cannot))?;
    let port = line.connect_to(socket.path()).await;
    let mut port = port.map_err(system(cannot))?;

    if hardware.has_volume_port()
        && let Some(line) = line.volumes()
    {
        let socket = dir.socket(VOLUME_SOCKET).map_err(system(cannot))?;
        let volume_port = line.connect_to(socket.path()).await;
        port.include(volume_port.map_err(system(cannot))?);
    }
    Ok(Some(port))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_socket_that_qemu_does_not_describe_is_not_ready() {
        let is_ready = |state| {
            is_socket_ready(&format!(
                "card: index=0,type=nic\r\n \\ net: index=0,type=stream,{state}\r\n"
            ))
        };
        assert!(!is_ready("") && !is_ready("initializing"));
        assert!(is_ready("listening") && is_ready("unix:/run/net"));
    }
}
