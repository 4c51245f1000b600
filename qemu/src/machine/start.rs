//! Starts QEMU processes, and adopts those that an earlier agent started.

use std::{
    convert::Infallible,
    ffi::OsString,
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use os::{
    failpoint,
    jail::NetworkJail,
    oom,
    priority::{self, RaisedPriority},
    process::Process,
    sys::spawn::{FIRST_FD, GUEST_NICE, Spawn},
};
use tokio::{sync::mpsc, time::sleep};

use super::{
    Engine, Machine, MachineError, StartPriority, block_nodes,
    capture::{Early, Freeing},
    denied, in_thread, initrd,
    launch::Launch,
    load::activate_disk,
    log_tail,
    merge::progress::Merging,
    network, seed, system, used_node,
};
use crate::{
    console::{Console, ReadyLine, Wire},
    disk,
    hardware::{Accelerator, Hardware},
    kvm,
    layout::{self, VmDir},
    memory::Tracking,
    names::VmName,
    port::{Line, Port},
    preload,
    program::{Program, features::Supports},
    qmp::{Event, Qmp},
    record::{RECORD_VERSION, Stage, VmRecord},
    shared_memory::Tmpfs,
    spec::{self, CommandLine, Descriptors, Start},
};

/// Limit for a new process to answer on its QMP socket. An idle host needs a few dozen milliseconds; a hundred forks at
/// once on two processors need seconds.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// Time after which any process that has not answered yet comes before guests.
const STARVED: Duration = Duration::from_secs(2);
/// Limit for an adopted process to answer.
const ADOPT_TIMEOUT: Duration = Duration::from_secs(5);

/// Lets all threads of QEMU allocate from one heap (mallopt(3), `M_ARENA_MAX`). With a heap for each thread, a fork needs
/// 1.3 MiB more memory.
const ALLOCATION: &str = "glibc.malloc.arena_max=1";

/// Name of the socket of a machine's serial port.
const PORT_SOCKET: &str = "port";

impl Machine {
    /// Starts a QEMU process and connects to it. The guest is not started yet.
    pub async fn launch(engine: &Arc<Engine>, mut launch: Launch) -> Result<Self, MachineError> {
        let program = engine.qemu.program()?;
        let dir = engine.layout.vm(&launch.vm);
        dir.create(launch.user)
            .map_err(system("cannot create the VM's folder"))?;
        failpoint::reached("restore.folder-made");
        let tmpfs = tmpfs_for(engine, &launch);
        let mut record = VmRecord {
            version: RECORD_VERSION,
            boot: launch.boot,
            stage: Stage::Preparing,
            has_run: launch.has_run,
            process: None,
            host_boot: engine.host_boot.clone(),
            user: launch.user,
            hardware: launch.hardware.clone(),
            base: None,
            mapped: None,
            delta_base: None,
            captured: None,
            has_shared_memory: tmpfs.is_some(),
            sealed_as: None,
            paged_out: Vec::new(),
            layers: launch.layers.clone(),
            next_layer: None,
            image_disk: launch.image_disk.clone(),
            merge: None,
            replaced: Vec::new(),
            held: false,
            has_seed: launch.seed.is_some(),
            has_devices: false,
            uses_proxy: true,
            merge_memory: engine.merge_memory,
            exits: launch.exits.clone(),
        };
        record.save(&dir)?;
        failpoint::reached("restore.record-saved");
        if let (true, Some(layer)) = (launch.new_layer, launch.layers.first()) {
            engine.overlays.prepare(launch.disk_bytes).await?;
            engine
                .overlays
                .create(layer, launch.disk_bytes, launch.user)?;
            failpoint::reached("restore.overlay-made");
        }
        if let Some(seed) = &launch.seed {
            seed::write(&dir, seed, launch.user)?;
        }
        initrd::pad(&engine.layout, &dir, &mut launch).await?;
        layout::remove_if_there(&dir.page_file())
            .map_err(system("cannot remove an earlier page file"))?;
        // Clear the log: output of an earlier boot must not appear as the cause of a later failure.
        fs::write(dir.qemu_log(), b"").map_err(system("cannot create QEMU's log"))?;
        let qmp_socket = dir
            .socket("qmp")
            .map_err(system("cannot create the VM's sockets"))?;
        let console_socket = dir
            .socket("console")
            .map_err(system("cannot create the VM's sockets"))?;
        let (process, group) = start_process(
            engine,
            &program,
            &dir,
            &launch,
            [&qmp_socket, &console_socket],
            tmpfs,
        )?;
        let pid = process.id().pid;
        let raised_priority =
            set_start_priority(engine, launch.priority, &process, group.as_deref());
        failpoint::reached_by("restore.process-started", pid);
        record.process = Some(process.id());
        record.save(&dir)?;
        failpoint::reached_by("restore.process-saved", pid);

        // Connect before a stream is loaded: a guest that was captured with a full console buffer waits until its
        // console is read.
        let connected = tokio::select! {
            connected = connect(&dir, [&qmp_socket, &console_socket], &launch, program.supports) => connected,
            never = raise_when_starved(engine, &process, group.as_deref()) => match never {},
        };
        failpoint::reached_by("restore.connected", pid);
        match connected {
            Ok(session) => Ok(Self {
                raised_priority,
                layer_disk: Some(Default::default()),
                supports: program.supports,
                known_disk_bytes: launch.new_layer.then_some(launch.disk_bytes),
                kernel_ran: !matches!(launch.start, Start::Boot { .. }),
                early: Early::new(
                    engine.early_bases.as_ref().filter(|_| launch.start.boots()),
                    &record,
                ),
                ..Self::of(engine, dir, record, process, session, group)
            }),
            Err(error) => {
                process
                    .kill()
                    .map_err(system("cannot kill a QEMU process that failed to start"))?;
                let exit = process
                    .wait()
                    .await
                    .map_err(system("cannot wait for QEMU"))?;
                if let Some(group) = &group {
                    engine.cgroups.remove(group);
                }
                let log = log_tail(&dir);
                tracing::debug!(%error, "QEMU did not answer");
                Err(if log.is_empty() {
                    error
                } else {
                    MachineError::Start { exit, log }
                })
            }
        }
    }

    /// Kills a process whose start an earlier agent did not complete.
    ///
    /// Sends it no QMP commands: the process may be blocked on something that this agent only provides after it has
    /// handled all such processes.
    pub async fn end_unfinished(engine: &Engine, record: &VmRecord) -> Result<(), MachineError> {
        let id = record
            .process
            .filter(|_| record.host_boot == engine.host_boot);
        let Some(id) = id else { return Ok(()) };
        let found = Process::adopt(id).map_err(system("cannot open a QEMU process"))?;
        let Some(process) = found else { return Ok(()) };
        let group = engine.cgroups.of(id.pid);
        process.kill().map_err(system("cannot kill QEMU"))?;
        process
            .wait()
            .await
            .map_err(system("cannot wait for QEMU"))?;
        if let Some(group) = &group {
            engine.cgroups.remove(group);
        }
        Ok(())
    }

    /// Connects to a process that an earlier agent started. Does not affect the guest. Returns `None` if the process
    /// has ended.
    pub async fn adopt(
        engine: &Arc<Engine>,
        vm: &VmName,
        mut record: VmRecord,
        console: Wire,
        port: Option<&Line>,
    ) -> Result<Option<Self>, MachineError> {
        let dir = engine.layout.vm(vm);
        let Some(id) = record
            .process
            .filter(|_| record.host_boot == engine.host_boot)
        else {
            return Ok(None);
        };
        let Some(process) = Process::adopt(id).map_err(system("cannot open a QEMU process"))?
        else {
            return Ok(None);
        };
        let socket = dir
            .socket("console")
            .map_err(system("cannot open the folder of the VM's sockets"))?;
        let console = Console::open(socket.path(), &dir.console_log(), &ReadyLine::None, console)
            .await
            .map_err(system("cannot open the console"))?;
        let port = connect_port(&dir, &record.hardware, port).await?;
        let socket = dir
            .socket("qmp")
            .map_err(system("cannot open the folder of the VM's sockets"))?;
        let (qmp, events) = Qmp::connect(socket.path(), ADOPT_TIMEOUT).await?;

        let group = engine.cgroups.of(id.pid);
        let mut spare = None;
        if let Some(next) = record.next_layer.clone() {
            let node = disk::layer_node(&next).node;
            let top = used_node(&qmp, disk::NODE_PREFIX).await?;
            if top.as_deref() == Some(&node) {
                record.layers = record.layers_with_next();
                record.next_layer = None;
                record.save(&dir)?;
            } else if block_nodes(&qmp).await?.contains(&node) {
                spare = Some(next);
            } else {
                record.next_layer = None;
                record.save(&dir)?;
            }
        }
        let session = (console, port, (qmp, events));
        let mut machine = Self::of(engine, dir, record, process, session, group);
        machine.spare = spare;
        machine.fresh = false;
        machine.adopt_merge().await?;
        Ok(Some(machine))
    }

    /// Builds a machine from a process and its open session.
    fn of(
        engine: &Arc<Engine>,
        dir: VmDir,
        record: VmRecord,
        process: Process,
        (console, port, (qmp, events)): Session,
        group: Option<PathBuf>,
    ) -> Self {
        let is_booted = record.base.is_none();
        let early = Early::new(engine.early_bases.as_ref(), &record);
        Self {
            // A snapshot is only created when the kernel runs.
            kernel_ran: !is_booted,
            engine: Arc::clone(engine),
            dir,
            record,
            process,
            qmp,
            events,
            memory: None,
            mapped_ahead: None,
            spare: None,
            known_disk_bytes: None,
            prepared: None,
            early,
            shared_memory: None,
            freeing: Freeing::default(),
            merging: Merging::default(),
            console,
            port,
            cause: None,
            group,
            raised_priority: None,
            asked_to_end: false,
            fresh: true,
            supports: Supports::default(),
            stood_still: false,
            seed_is_gone: false,
            layer_disk: None,
        }
    }
}

/// Gives a new process its priority. `group` is its control group.
fn set_start_priority(
    engine: &Engine,
    priority: StartPriority,
    process: &Process,
    group: Option<&Path>,
) -> Option<RaisedPriority> {
    match priority {
        StartPriority::Awaited => return Some(engine.priorities.first(process.id(), group)),
        StartPriority::Normal => priority::set(process.id(), GUEST_NICE),
        StartPriority::Reserve => priority::last(process.id(), group),
    }
    None
}

/// Raises the priority of a starting process after [`STARVED`], until the future is dropped. Among hundreds of busy guests,
/// a process with a low priority would not answer within [`START_TIMEOUT`].
async fn raise_when_starved(
    engine: &Engine,
    process: &Process,
    group: Option<&Path>,
) -> Infallible {
    sleep(STARVED).await;
    let _priority = engine.priorities.first(process.id(), group);
    std::future::pending().await
}

/// Connections to a QEMU process.
type Session = (Console, Option<Port>, (Qmp, mpsc::Receiver<Event>));

async fn connect(
    dir: &VmDir,
    [qmp, console]: [&layout::SocketPath; 2],
    launch: &Launch,
    supports: Supports,
) -> Result<Session, MachineError> {
    let log = dir.console_log();
    let console = Console::open(
        console.path(),
        &log,
        &launch.ready_line,
        launch.console.clone(),
    )
    .await
    .map_err(system("cannot open the console"))?;
    let port = connect_port(dir, &launch.hardware, launch.port.as_ref()).await?;
    let (qmp, events) = Qmp::connect(qmp.path(), START_TIMEOUT).await?;
    if launch.start == Start::Shapeless && supports.set_active {
        activate_disk(&qmp).await?;
    }
    if launch.start.boots() {
        // Without the library, the VM could not be forked.
        let library = preload::Library::new(dir.clone(), launch.hardware.memory_bytes);
        in_thread("cannot set up the guest's memory", move || library.status()).await?;
    }
    Ok((console, port, (qmp, events)))
}

/// Returns the file system for a machine's shared memory. `None` if it gets anonymous memory: KSM cannot merge shared
/// memory, and a limit would count the pages twice that the guest overwrites after its first capture.
fn tmpfs_for<'a>(engine: &'a Engine, launch: &Launch) -> Option<&'a Tmpfs> {
    let fits = launch.start.boots() && !engine.merge_memory && launch.limits.memory_bytes.is_none();
    engine
        .tmpfs
        .as_ref()
        .filter(|_| fits && engine.memory_layers.load(Ordering::Relaxed))
}

/// Connects to the serial port, if the machine has one and `line` is given.
async fn connect_port(
    dir: &VmDir,
    hardware: &Hardware,
    line: Option<&Line>,
) -> Result<Option<Port>, MachineError> {
    let (true, Some(line)) = (hardware.has_port(), line) else {
        return Ok(None);
    };
    let cannot = "cannot open the port to the guest's agent";
    let socket = dir.socket(PORT_SOCKET).map_err(system(cannot))?;
    let port = line.connect_to(socket.path()).await;
    Ok(Some(port.map_err(system(cannot))?))
}

fn start_process(
    engine: &Engine,
    program: &Program,
    dir: &VmDir,
    launch: &Launch,
    sockets: [&layout::SocketPath; 2],
    tmpfs: Option<&Tmpfs>,
) -> Result<(Process, Option<PathBuf>), MachineError> {
    let chain = disk::chain(&launch.layers, launch.image_disk.as_deref());
    let port = match launch.hardware.has_port() {
        true => Some(
            dir.socket(PORT_SOCKET)
                .map_err(system("cannot create the VM's sockets"))?,
        ),
        false => None,
    };
    let pair = network::pair(&launch.hardware).map_err(system("cannot create a socket pair"))?;
    let arguments = spec::arguments(&CommandLine {
        name: &format!("fp-{}", launch.vm),
        hardware: &launch.hardware,
        start: launch.start.clone(),
        disk: &chain,
        seed: launch.seed.as_ref().map(|_| dir.seed_for_qemu()),
        network: launch.network,
        search: &engine.search.read(),
        merge_memory: engine.merge_memory,
        fds: Descriptors {
            qmp: FIRST_FD,
            console: FIRST_FD + 1,
            port: port.is_some().then_some(FIRST_FD + 2),
            group: pair.is_some().then(|| network::card_end(&launch.hardware)),
        },
    });
    let listen = |socket: &layout::SocketPath| {
        socket
            .listen()
            .map_err(system("cannot create the VM's sockets"))
    };
    let mut fds = vec![listen(sockets[0])?.into(), listen(sockets[1])?.into()];
    if let Some(port) = &port {
        fds.push(listen(port)?.into());
    }
    fds.extend(pair.into_iter().flatten());
    let library = dir
        .socket(preload::SOCKET)
        .map_err(system("cannot create the VM's sockets"))?;
    let (memory_bytes, library_fd) = (launch.hardware.memory_bytes, FIRST_FD + fds.len() as i32);
    fds.push(listen(&library)?.into());
    if let Some(tmpfs) = tmpfs {
        let shared = tmpfs.create(memory_bytes, launch.user.map(|(_, lineage)| lineage));
        fds.push(
            shared
                .map_err(system("cannot create the guest's memory"))?
                .into(),
        );
    }
    let settings = preload::settings(memory_bytes, library_fd, tmpfs.map(|_| library_fd + 1));
    let env = vec![
        ("GLIBC_TUNABLES", ALLOCATION.into()),
        ("LD_PRELOAD", layout::TRACKING_LIBRARY.into()),
        (preload::VARIABLE, settings.into()),
    ];
    let kvm_group = match launch.hardware.accelerator {
        Accelerator::Kvm => kvm::group(),
        Accelerator::Tcg => None,
    };
    let output = fs::File::options()
        .append(true)
        .open(dir.qemu_log())
        .map_err(system("cannot open QEMU's log"))?;
    let jail = engine
        .jail
        .as_ref()
        .map(NetworkJail::descriptor)
        .transpose();
    let cannot_group = "cannot create a control group for the VM";
    let group = engine
        .cgroups
        .prepare(&launch.vm.0, &launch.limits)
        .map_err(system(cannot_group))?;
    let procs = group.as_ref().map(|group| group.procs.try_clone());

    let process = Process::start(Spawn {
        program: program.path.clone(),
        args: arguments.into_iter().map(OsString::from).collect(),
        env,
        directory: engine.layout.root().to_owned(),
        fds,
        output,
        user: launch.user,
        cgroups: engine
            .layout
            .readers()
            .into_iter()
            .chain(kvm_group)
            .collect(),
        // This thread waits until the program is executed, so the process must not wait for guests until then.
        nice: priority::own_nice(),
        // Only for booted guests: they run faster with huge pages, and their page tables are scanned faster. The memory
        // of a fork is a private file mapping, which has no huge pages. In the rest of a fork's process huge pages
        // would waste the memory that copy-on-write saves.
        // A mark covers a whole huge page: an idle guest would seem to have written 46 MiB.
        huge_pages: launch.start.boots() && engine.tracking != Some(Tracking::Marks),
        merge_memory: engine.merge_memory,
        aslr: engine.aslr,
        oom_score: Some(oom::WAITING),
        group: procs.transpose().map_err(system(cannot_group))?,
        network: jail.map_err(system("cannot open the network namespace"))?,
    })
    .inspect_err(|_| {
        if let Some(group) = &group {
            engine.cgroups.remove(&group.path);
        }
    })
    .map_err(|error| match launch.user {
        Some((uid, _)) if error.kind() == io::ErrorKind::PermissionDenied => MachineError::Denied {
            program: program.path.clone(),
            uid,
            advice: denied::advice(&program.path),
        },
        _ => system("cannot start QEMU")(error),
    })?;
    Ok((process, group.map(|group| group.path)))
}
