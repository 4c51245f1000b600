//! Tries whether a QEMU binary works in its confinement, before a user's guest finds out. `doctor` runs the trial.
//!
//! A machine runs its firmware, uses its disk and is captured, and a fork of it runs as well. The machines have a data
//! directory of their own, so the node's collection of unused files does not meet them.

use std::{collections::BTreeSet, fs, io, path::PathBuf, sync::Arc, time::Duration};

use os::cgroups::{Cgroups, Limits, NoCgroup};
use tokio::time::sleep;

use super::{
    Engine, Launch, Machine, MachineError, StartPriority,
    capture::{AfterCapture, CaptureError, CaptureRequest, Mode},
    errors::system,
    refused_calls,
};
use crate::{
    bases::Bases,
    checksum::{BadStream, CheckedStream, StreamRef},
    console::{ReadyLine, Wire},
    disk,
    exits::ExitHistory,
    hardware::{Accelerator, Device, Hardware},
    layout::Layout,
    names::{BaseName, DiskLayerName, StreamName, VmName},
    network_link::NetworkLink,
    program::{Program, Qemu, Wanted},
    qmp::HumanMonitorCommand,
    screen::Resolution,
    spec::{NetworkLine, Start},
    working_sets::WorkingSets,
};

const PARENT: &str = "trial";
const FORK: &str = "trial-fork";
const MEMORY_BYTES: u64 = 32 << 20;
const DISK_BYTES: u64 = 16 << 20;
/// How long each guest runs.
const RUN_TIME: Duration = Duration::from_millis(100);
/// What a guest may ask of its disk, as commands of `qemu-io`.
const DISK_REQUESTS: [&str; 6] = [
    "write 0 1M",
    "write -f 1M 4k",
    "writev 2M 4k 4k",
    "readv 0 4k 4k",
    "write -z 3M 1M",
    "discard 0 1M",
];

/// A step of the trial has failed.
#[derive(Debug, thiserror::Error)]
pub enum TrialError {
    #[error(transparent)]
    Machine(#[from] MachineError),
    #[error(transparent)]
    Capture(#[from] CaptureError),
    #[error(transparent)]
    Stream(#[from] BadStream),
}

/// The result of a trial.
#[derive(Debug)]
pub struct Outcome {
    /// The system calls that QEMU has made in vain.
    pub refused_calls: BTreeSet<String>,
    pub result: Result<(), TrialError>,
}

/// Runs the trial with the QEMU and the confinement of `node`, as `user`. A node must run only one trial at a time. If
/// the future is dropped, processes stay until the agent starts again.
pub async fn run(
    node: &Engine,
    accelerator: Accelerator,
    user: (u32, u32),
) -> Result<Outcome, MachineError> {
    let program = node.qemu.program()?;
    let folder = node.layout.root().join("run/trial");
    let engine =
        trial_engine(node, &program, folder.clone()).map_err(system("cannot prepare a trial"))?;

    let result = boot_and_fork(&engine, launch(&program, accelerator, user)).await;
    let refused_calls = [PARENT, FORK]
        .into_iter()
        .flat_map(|name| refused_calls(&engine.layout.vm(&VmName(name.to_owned()))))
        .collect();

    fs::remove_dir_all(folder).map_err(system("cannot remove the files of a trial"))?;
    Ok(Outcome {
        refused_calls,
        result,
    })
}

fn trial_engine(node: &Engine, program: &Program, folder: PathBuf) -> io::Result<Arc<Engine>> {
    if folder.exists() {
        fs::remove_dir_all(&folder)?;
    }
    let layout = Layout::create(&folder, None)?;

    Ok(Arc::new(Engine {
        bases: Bases::open(layout.clone())?,
        working_sets: WorkingSets::new(layout.clone()),
        layer_use: Default::default(),
        tmpfs: None,
        overlays: node.overlays.in_layout(layout.clone()),
        qemu: Qemu::new(&program.path),
        zygotes: None,
        fork_servers: Default::default(),
        tracking: node.tracking,
        merge_memory: node.merge_memory,
        aslr: node.aslr,
        cgroups: Cgroups::none(NoCgroup::NotMounted),
        confinement: Arc::clone(&node.confinement),
        verifies_seals: node.verifies_seals,
        search: Default::default(),
        priorities: Arc::default(),
        numa: Arc::default(),
        early_bases: None,
        host_boot: node.host_boot.clone(),
        naming: Default::default(),
        layout,
    }))
}

fn launch(program: &Program, accelerator: Accelerator, user: (u32, u32)) -> Launch {
    let mut hardware = Hardware {
        machine: program.machine(Wanted::Q35),
        accelerator,
        cpu_model: accelerator.best_cpu().to_owned(),
        cpu_features: Default::default(),
        cpus: 2,
        memory_bytes: MEMORY_BYTES,
        devices: vec![
            Device::Disk,
            Device::Rng,
            Device::Port,
            Device::Network,
            Device::GroupNetwork,
            Device::AppLayerDisk,
            Device::Balloon,
            Device::Screen(Resolution {
                width: 640,
                height: 480,
            }),
            Device::Tablet,
        ],
    };
    hardware
        .devices
        .retain(|device| program.has_device(&hardware.machine, *device));
    hardware
        .devices
        .extend(program.substitute(&hardware.machine));

    Launch {
        vm: VmName(PARENT.to_owned()),
        boot: 1,
        has_run: false,
        exits: ExitHistory::default(),
        user: Some(user),
        owner: None,
        hardware,
        boot_size: None,
        limits: Limits::default(),
        start: Start::Firmware,
        stream: None,
        copy_of: None,
        seed: None,
        cdrom: None,
        priority: StartPriority::Normal,
        layers: vec![DiskLayerName(PARENT.to_owned())],
        disk_bytes: DISK_BYTES,
        new_layer: true,
        image_disk: None,
        image_layers: Vec::new(),
        ready_line: ReadyLine::None,
        console: Wire::default(),
        network: NetworkLine {
            mac: [2, 0, 0, 0, 0, 1],
            group_mac: [2, 0, 0, 0, 0, 2],
        },
        network_link: NetworkLink::default(),
        port: None,
    }
}

async fn boot_and_fork(engine: &Arc<Engine>, launch: Launch) -> Result<(), TrialError> {
    let mut parent = Machine::launch(engine, launch.clone()).await?;
    let captured = run_and_capture(&mut parent).await;
    parent.kill().await?;
    let stream = CheckedStream::check(&engine.bases, captured?).await?;

    let launch = Launch {
        vm: VmName(FORK.to_owned()),
        start: Start::Incoming,
        layers: [FORK, PARENT]
            .map(|name| DiskLayerName(name.to_owned()))
            .into(),
        ..launch
    };
    let mut fork = Machine::launch(engine, launch).await?;
    let ran = load_and_run(&mut fork, &stream).await;
    fork.kill().await?;
    Ok(ran?)
}

async fn run_and_capture(parent: &mut Machine) -> Result<StreamRef, TrialError> {
    parent.vm.cont().await?;
    sleep(RUN_TIME).await;

    let node = disk::layer_node(&DiskLayerName(PARENT.to_owned())).node;
    for request in DISK_REQUESTS {
        let command_line = format!("qemu-io {node} \"{request}\"");
        let answer = parent
            .vm
            .qmp
            .run(HumanMonitorCommand { command_line })
            .await;
        answer.map_err(MachineError::from)?;
    }
    parent.open_window().await?;

    let request = CaptureRequest {
        served_for: None,
        stream: StreamName(PARENT.to_owned()),
        layer: DiskLayerName("trial-next".to_owned()),
        disk_bytes: DISK_BYTES,
        mode: Mode::Auto,
        after_capture: AfterCapture::Resume,
        ticket: None,
        cancel: Default::default(),
    };
    let captured = parent.capture(request, true).await?;
    parent.grow_disk(2 * DISK_BYTES).await?;

    Ok(StreamRef {
        name: StreamName(PARENT.to_owned()),
        checksum: captured.stream_checksum,
        base: BaseName(PARENT.to_owned()),
    })
}

async fn load_and_run(fork: &mut Machine, stream: &CheckedStream) -> Result<(), MachineError> {
    fork.load(stream).await?;
    fork.vm.cont().await?;
    sleep(RUN_TIME).await;
    fork.pause().await
}
