//! Executes QEMU with its arguments, descriptors, user and control group. Called by [`super::start`].

use std::{ffi::OsString, fs, io, os::fd::OwnedFd, path::PathBuf, sync::Arc};

use os::{
    jail::NetworkJail,
    oom, priority,
    process::Process,
    sys::spawn::{FIRST_FD, Spawn},
};

use super::{
    denied,
    engine::Engine,
    errors::{MachineError, system},
    launch::Launch,
    network,
};
use crate::{
    disk,
    hardware::{Accelerator, Device},
    kvm,
    layout::{self, SocketPath, VmDir},
    memory::Tracking,
    network_link, preload,
    program::Program,
    shared_memory::Tmpfs,
    spec::{self, CommandLine, Descriptors},
};

/// Lets all threads of QEMU allocate from one heap (mallopt(3), `M_ARENA_MAX`). With a heap for each thread, a fork
/// needs 1.3 MiB more memory.
const ALLOCATION: &str = "glibc.malloc.arena_max=1";

/// Name of the socket of a machine's serial port.
pub(super) const PORT_SOCKET: &str = "port";
/// Name of the socket of the port for volumes.
pub(super) const VOLUME_SOCKET: &str = "volumes";

const NO_SOCKETS: &str = "cannot create the VM's sockets";

/// The sockets to which the agent connects in every machine.
pub(super) struct Sockets {
    pub qmp: SocketPath,
    pub console: SocketPath,
}

impl Sockets {
    pub fn of(dir: &VmDir) -> Result<Self, MachineError> {
        Ok(Self {
            qmp: socket(dir, "qmp")?,
            console: socket(dir, "console")?,
        })
    }
}

/// Starts the process. Also returns the path of its control group, if it has one.
pub(super) async fn spawn(
    engine: &Engine,
    program: &Arc<Program>,
    dir: &VmDir,
    launch: &Launch,
    sockets: &Sockets,
    tmpfs: Option<&Tmpfs>,
) -> Result<(Process, Option<PathBuf>), MachineError> {
    let arguments = arguments(engine, dir, launch);
    let mut fds = qemu_descriptors(dir, launch, sockets)?;
    let settings = add_library_descriptors(&mut fds, dir, launch, tmpfs)?;
    let env = vec![
        ("GLIBC_TUNABLES", ALLOCATION.into()),
        ("LD_PRELOAD", layout::TRACKING_LIBRARY.into()),
        (preload::VARIABLE, settings.into()),
    ];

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

    let spawn = Spawn {
        program: program.path.clone(),
        args: arguments.into_iter().map(OsString::from).collect(),
        env,
        directory: engine.layout.root().to_owned(),
        fds,
        output,
        user: launch.user,
        cgroups: supplementary_groups(engine, launch),
        // A thread waits until the program is executed, so the process must not wait for guests until then.
        nice: priority::own_nice(),
        huge_pages: uses_huge_pages(engine, launch),
        merge_memory: engine.merge_memory,
        aslr: engine.aslr,
        oom_score: Some(oom::WAITING),
        group: procs.transpose().map_err(system(cannot_group))?,
        network: jail.map_err(system("cannot open the network namespace"))?,
    };

    let cgroup = group.map(|group| group.path);
    match start_process(engine, program, launch.owner.clone(), spawn, cgroup.clone()).await {
        Ok(process) => Ok((process, cgroup)),
        Err(error) => {
            if let Some(cgroup) = &cgroup {
                engine.cgroups.remove(cgroup);
            }
            Err(explain_failure(program, launch, error))
        }
    }
}

async fn start_process(
    engine: &Engine,
    program: &Arc<Program>,
    owner: Option<String>,
    spawn: Spawn,
    cgroup: Option<PathBuf>,
) -> io::Result<Process> {
    let Some((zygotes, owner)) = engine.zygotes.clone().zip(owner) else {
        return Process::start(spawn);
    };
    let program = Arc::clone(program);
    tokio::task::spawn_blocking(move || zygotes.start(&owner, &program, spawn, cgroup.as_deref()))
        .await?
}

fn arguments(engine: &Engine, dir: &VmDir, launch: &Launch) -> Vec<String> {
    let hardware = &launch.hardware;
    let has_group_card = hardware.devices.contains(&Device::GroupNetwork);
    let has_card = hardware.devices.contains(&Device::Network);
    spec::arguments(&CommandLine {
        name: &format!("fp-{}", launch.vm),
        hardware,
        start: launch.start.clone(),
        disk: &disk::chain(
            &launch.layers,
            launch.image_disk.as_deref(),
            &launch.image_layers,
        ),
        seed: launch.seed.as_ref().map(|_| dir.seed_for_qemu()),
        network: launch.network,
        merge_memory: engine.merge_memory,
        can_overcommit: !os::memory_limit::is_overcommit_forbidden(),
        fds: Descriptors {
            qmp: FIRST_FD,
            console: FIRST_FD + 1,
            port: hardware.has_port().then_some(FIRST_FD + 2),
            volumes: hardware.has_volume_port().then_some(FIRST_FD + 3),
            group: has_group_card.then(|| network::card_end(hardware)),
            network: has_card.then(|| network::card_end(hardware) + 2 * i32::from(has_group_card)),
        },
    })
}

/// Creates the descriptors that [`arguments`] names, in the order of their numbers.
fn qemu_descriptors(
    dir: &VmDir,
    launch: &Launch,
    sockets: &Sockets,
) -> Result<Vec<OwnedFd>, MachineError> {
    let mut fds = vec![listen(&sockets.qmp)?, listen(&sockets.console)?];
    if launch.hardware.has_port() {
        fds.push(listen(&socket(dir, PORT_SOCKET)?)?);
    }
    if launch.hardware.has_volume_port() {
        fds.push(listen(&socket(dir, VOLUME_SOCKET)?)?);
    }

    let pair = network::pair(&launch.hardware).map_err(system("cannot create a socket pair"))?;
    fds.extend(pair.into_iter().flatten());
    if launch.hardware.devices.contains(&Device::Network) {
        fds.push(listen(&socket(dir, network_link::SOCKET)?)?);
    }
    Ok(fds)
}

/// Appends the descriptors of the preloaded library to `fds`. Returns the library's settings, which name them.
fn add_library_descriptors(
    fds: &mut Vec<OwnedFd>,
    dir: &VmDir,
    launch: &Launch,
    tmpfs: Option<&Tmpfs>,
) -> Result<String, MachineError> {
    let socket_fd = FIRST_FD + fds.len() as i32;
    fds.push(listen(&socket(dir, preload::SOCKET)?)?);

    let memory_bytes = launch.hardware.memory_bytes;
    if let Some(tmpfs) = tmpfs {
        let shared = tmpfs
            .create(memory_bytes, launch.user.map(|(_, lineage)| lineage))
            .map_err(system("cannot create the guest's memory"))?;
        fds.push(shared.into());
    }

    let memory_fd = tmpfs.map(|_| socket_fd + 1);
    Ok(preload::settings(memory_bytes, socket_fd, memory_fd))
}

fn socket(dir: &VmDir, name: &str) -> Result<SocketPath, MachineError> {
    dir.socket(name).map_err(system(NO_SOCKETS))
}

fn listen(socket: &SocketPath) -> Result<OwnedFd, MachineError> {
    Ok(socket.listen().map_err(system(NO_SOCKETS))?.into())
}

fn supplementary_groups(engine: &Engine, launch: &Launch) -> Vec<u32> {
    let kvm = match launch.hardware.accelerator {
        Accelerator::Kvm => kvm::group(),
        Accelerator::Tcg => None,
    };
    engine.layout.readers().into_iter().chain(kvm).collect()
}

/// Booted guests run faster with huge pages, and their page tables are scanned faster. The memory of a fork is a
/// private file mapping, which has no huge pages. In the rest of a fork's process they would waste the memory that
/// copy-on-write saves.
fn uses_huge_pages(engine: &Engine, launch: &Launch) -> bool {
    // Nearly all memory of a starter is still anonymous. Under KVM, the first touch of each page leaves the guest.
    let fills_new_memory = launch.start.boots()
        || launch.start == spec::Start::Starter && launch.hardware.accelerator == Accelerator::Kvm;

    // A mark covers a whole huge page: an idle guest would seem to have written 46 MiB.
    fills_new_memory && engine.tracking != Some(Tracking::Marks)
}

fn explain_failure(program: &Program, launch: &Launch, error: io::Error) -> MachineError {
    match launch.user {
        Some((uid, _)) if error.kind() == io::ErrorKind::PermissionDenied => MachineError::Denied {
            program: program.path.clone(),
            uid,
            advice: denied::advice(&program.path),
        },
        _ => system("cannot start QEMU")(error),
    }
}
