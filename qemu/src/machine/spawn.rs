//! Starts QEMU with its arguments, descriptors, files and control group. Called by [`super::start`].

use std::{
    ffi::OsString,
    fs::File,
    io,
    os::fd::OwnedFd,
    path::{Path, PathBuf},
    sync::Arc,
};

use os::{
    process::Process,
    sys::spawn::{FIRST_FD, Spawn},
};

use super::{
    copy,
    engine::Engine,
    errors::{MachineError, in_thread, system},
    launch::Launch,
    network,
};
use crate::{
    confinement::{COPYABLE_VARIABLE, Rights, add_descriptor, ensure_no_writers},
    disk,
    hardware::{Accelerator, Device, UEFI_CODE},
    kvm,
    layout::{self, SocketPath, VmDir},
    loan::{Loan, Mode},
    memory::Tracking,
    network_link, preload,
    program::Program,
    shared_memory::Tmpfs,
    spec::{self, CommandLine, Descriptors, Start},
};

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
    engine: &Arc<Engine>,
    program: &Arc<Program>,
    dir: &VmDir,
    launch: &Launch,
    sockets: &Sockets,
    tmpfs: Option<&Tmpfs>,
    is_copyable: bool,
) -> Result<(Process, Option<PathBuf>), MachineError> {
    let output = File::options()
        .append(true)
        .open(dir.qemu_log())
        .map_err(system("cannot open QEMU's log"))?;
    let common = engine.spawn(program, output);
    let arguments = arguments(engine, dir, launch);
    let huge_pages = huge_pages(engine, launch);
    let mut spawn = Spawn {
        args: arguments.into_iter().map(OsString::from).collect(),
        fds: qemu_descriptors(dir, launch, sockets)?,
        huge_pages: huge_pages == HugePages::AtOnce,
        ..common.map_err(system("cannot open the network namespace"))?
    };
    add_memory(&mut spawn, dir, launch, tmpfs)?;
    if huge_pages == HugePages::OnceWorking {
        spawn
            .env
            .push((preload::LATE_HUGE_PAGES_VARIABLE, "1".into()));
    }
    if is_copyable {
        spawn.env.push((COPYABLE_VARIABLE, "1".into()));
    }

    let (cgroup, procs) = engine
        .cgroups
        .prepare(&launch.vm.0, &launch.limits)
        .map_err(system("cannot create a control group for the VM"))?
        .map(|group| (group.path, group.procs))
        .unzip();
    spawn.group = procs;

    let starting = {
        let engine = Arc::clone(engine);
        let program = Arc::clone(program);
        let rights = rights(&engine, dir, launch);
        let launch = launch.clone();
        let cgroup = cgroup.clone();
        move || start_confined(&engine, &program, &launch, spawn, rights, cgroup.as_deref())
    };
    let started = in_thread("cannot start QEMU", starting).await;

    if let (Err(_), Some(cgroup)) = (&started, &cgroup) {
        engine.cgroups.remove(cgroup);
    }
    Ok((started?, cgroup))
}

/// Opens the process's files, and starts it. Blocks.
fn start_confined(
    engine: &Engine,
    program: &Arc<Program>,
    launch: &Launch,
    mut spawn: Spawn,
    rights: Rights,
    cgroup: Option<&Path>,
) -> io::Result<Process> {
    if let Some(server) = &launch.copy_of {
        return copy::spawn(engine, server, spawn);
    }

    // Confined processes take no locks, so QEMU would not notice a second writer.
    if !launch.new_layer
        && let Some(layer) = launch.layers.first()
    {
        File::open(engine.layout.layer(layer))
            .and_then(|file| ensure_no_writers(&file))
            .map_err(|error| io::Error::new(error.kind(), format!("layer {layer}: {error}")))?;
    }

    let data = engine.layout.root();
    engine
        .confinement
        .apply(&mut spawn, program, data, rights)?;
    match (&engine.zygotes, &launch.owner) {
        (Some(zygotes), Some(owner)) => zygotes.start(owner, program, spawn, cgroup),
        _ => Process::start(spawn),
    }
}

/// Returns the user of the process, and the files that [`arguments`] names.
fn rights(engine: &Engine, dir: &VmDir, launch: &Launch) -> Rights {
    let mut disk = launch.disk_chain().into_iter().map(|node| node.path);
    let mut loans = Vec::from_iter(disk.next().map(|top| Loan::once(top, Mode::ReadWrite)));

    let mut read_only: Vec<String> = disk.collect();
    read_only.extend(launch.seed.as_ref().map(|_| dir.seed_for_qemu()));
    read_only.extend(launch.cdrom.as_deref().map(layout::image));
    if let Some(variables) = uefi_variables(dir, launch) {
        read_only.push(UEFI_CODE.to_owned());
        loans.push(Loan::once(variables, Mode::ReadWrite));
    }
    if let Start::Boot { kernel, initrd, .. } = &launch.start {
        read_only.push(kernel.clone());
        read_only.extend(initrd.clone());
    }
    if launch.hardware.devices.contains(&Device::MemorySlots) {
        // QEMU reads this before it maps memory without reserving it.
        read_only.push("/proc/sys/vm/overcommit_memory".to_owned());
    }
    loans.extend(
        read_only
            .into_iter()
            .map(|path| Loan::reusable(path, Mode::Read)),
    );
    loans.extend(kvm::loan(launch.hardware.accelerator));

    Rights {
        user: launch.user,
        max_file_bytes: disk::max_file_bytes(
            &engine.layout,
            launch.layers.first(),
            launch.disk_bytes,
        ),
        loans,
    }
}

fn uefi_variables(dir: &VmDir, launch: &Launch) -> Option<String> {
    let has_flash = launch.hardware.devices.contains(&Device::UefiFlash);
    has_flash.then(|| dir.file_for_qemu(layout::UEFI_VARIABLES))
}

fn arguments(engine: &Engine, dir: &VmDir, launch: &Launch) -> Vec<String> {
    let hardware = &launch.hardware;
    let has_group_card = hardware.devices.contains(&Device::GroupNetwork);
    let has_card = hardware.devices.contains(&Device::Network);
    spec::arguments(&CommandLine {
        name: &format!("fp-{}", launch.vm),
        hardware,
        start: launch.start.clone(),
        disk: &launch.disk_chain(),
        seed: launch.seed.as_ref().map(|_| dir.seed_for_qemu()),
        cdrom: launch.cdrom.as_deref().map(layout::image),
        uefi_variables: uefi_variables(dir, launch),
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

/// Gives the preloaded library its socket, and the guest's shared memory if there is a `tmpfs`.
fn add_memory(
    spawn: &mut Spawn,
    dir: &VmDir,
    launch: &Launch,
    tmpfs: Option<&Tmpfs>,
) -> Result<(), MachineError> {
    let listener = add_descriptor(spawn, listen(&socket(dir, preload::SOCKET)?)?);

    let memory_bytes = launch.hardware.memory_bytes;
    let lineage = launch.user.map(|(_, lineage)| lineage);
    let shared = tmpfs
        .map(|tmpfs| tmpfs.create(memory_bytes, lineage))
        .transpose()
        .map_err(system("cannot create the guest's memory"))?
        .map(|shared| add_descriptor(spawn, shared.into()));

    let settings = preload::settings(memory_bytes, listener, shared);
    spawn.env.push((preload::VARIABLE, settings.into()));
    Ok(())
}

fn socket(dir: &VmDir, name: &str) -> Result<SocketPath, MachineError> {
    dir.socket(name).map_err(system(NO_SOCKETS))
}

fn listen(socket: &SocketPath) -> Result<OwnedFd, MachineError> {
    Ok(socket.listen().map_err(system(NO_SOCKETS))?.into())
}

/// When a process gets huge pages. With them a guest runs faster, and its page tables are scanned faster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum HugePages {
    AtOnce,
    /// For new memory, once the guest has caused many page faults: see `preload/huge_pages.c`. Before that, they would
    /// waste the memory that copy-on-write saves.
    OnceWorking,
    Never,
}

fn huge_pages(engine: &Engine, launch: &Launch) -> HugePages {
    // A mark covers a whole huge page: an idle guest would seem to have written 46 MiB.
    if engine.tracking == Some(Tracking::Marks) {
        return HugePages::Never;
    }

    match (&launch.start, launch.hardware.accelerator) {
        // Nearly all memory of a starter is still anonymous.
        (Start::Boot { .. } | Start::Firmware, _) | (Start::Starter, Accelerator::Kvm) => {
            HugePages::AtOnce
        }
        (Start::Incoming, Accelerator::Kvm) => HugePages::OnceWorking,
        // In emulation, page faults take little of a guest's time.
        (Start::Incoming | Start::Starter, Accelerator::Tcg) => HugePages::Never,
    }
}
