//! Translates the replicated state into the parameters with which a machine is started: a VM's spec, image and
//! snapshot, applied to this host.

mod errors;
mod machine;

use std::{fs, path::Path, sync::Arc, time::Duration};

use common::host::fitness::Fitness;
use domain::{AppLayers, FileId, GuestAgent, Image, PlainHardware, State, Vm, VmId, VmSpec};
use os::cgroups::Limits;
use qemu::{
    console::{LOGIN, ReadyLine},
    exits::ExitHistory,
    hardware::{Accelerator, Hardware},
    layer_disk::AppLayerDisk,
    layout,
    machine::{Launch, Rescue, StartPriority},
    names::DiskLayerName,
    spec::{self, NetworkLine, Start},
};
use storage::{blobs::hex, names};
use ulid::Ulid;

use super::{
    first_boot,
    guest::identity::{self, number},
    handle::VmWiring,
};

pub use self::errors::{Incompatible, image};

pub use self::machine::{check_keeps_kvm, guest_size, hardware, hardware_of, snapshot_hardware};

/// The address of every e1000e, because a fork's card must be created with that of its parent's. No two share a network.
const E1000E_MAC: [u8; 6] = [0x52, 0x54, 0x00, 0x12, 0x34, 0x56];

/// Boot timeout. Applies only to images with a ready line.
pub fn timeout(image: &Image) -> Duration {
    Duration::from_millis(image.boot_timeout_ms)
}

/// The VM, or future VM, for which a process is started.
#[derive(Debug, Clone)]
pub struct Child {
    /// Id of the VM.
    pub id: VmId,
    /// Number of the boot.
    pub boot: u64,
    pub spec: VmSpec,
    /// `None` if the owner is not known yet.
    pub owner: Option<String>,
}

impl Child {
    /// For an existing VM.
    pub fn of(vm: &Vm) -> Self {
        Self {
            id: vm.id,
            boot: vm.boot,
            spec: vm.spec.clone(),
            owner: Some(vm.ownership.owner.clone()),
        }
    }
}

/// The parameters to boot a VM from its disk. `layers` are the existing disk layers; `None` if the VM has never been
/// started.
pub fn boot(
    state: &State,
    vm: &Vm,
    fitness: &Fitness,
    wiring: VmWiring,
    layers: Option<Vec<DiskLayerName>>,
    has_run: bool,
) -> Result<Launch, Incompatible> {
    let image = image(state, &vm.spec)?;
    let hardware = hardware_of(state, vm, fitness)?;
    let start = boot_start(image, vm, &hardware, fitness)?;

    let new_layer = layers.is_none();
    let launch = of_image(&Child::of(vm), hardware, image, wiring);
    let network = match &vm.group {
        Some(group) => NetworkLine {
            group_mac: guest::group::mac(number(group)),
            ..launch.network
        },
        None => launch.network,
    };

    Ok(Launch {
        network,
        boot: vm.boot,
        has_run,
        boot_size: guest_size(&vm.spec),
        ready_line: ready_line(image, vm, &start),
        start,
        layers: layers.unwrap_or_else(|| {
            if vm.spec.disk_bytes > 0 {
                vec![names::layer_name(vm.id.0)]
            } else {
                vec![]
            }
        }),
        new_layer,
        ..launch
    })
}

/// Chooses between the image's kernel and its firmware.
fn boot_start(
    image: &Image,
    vm: &Vm,
    hardware: &Hardware,
    fitness: &Fitness,
) -> Result<Start, Incompatible> {
    let mut cmdline = format!("{} {}", image.cmdline, vm.spec.cmdline);
    if let (Some(_), Accelerator::Tcg, Some(khz)) =
        (vm.spec.maxima, hardware.accelerator, fitness.tsc_khz)
    {
        cmdline = format!("{} {cmdline}", spec::delay_word(khz));
    }

    // A kernel without a driver for the card cannot ask it for its size.
    if let Some(screen) = vm.spec.screen {
        cmdline = format!("video={}x{} {cmdline}", screen.width, screen.height);
    }

    match &image.kernel {
        Some(kernel) => Ok(Start::Boot {
            kernel: layout::image(&hex(&kernel.sha256)),
            initrd: image
                .initrd
                .as_ref()
                .map(|initrd| layout::image(&hex(&initrd.sha256))),
            cmdline: with_counter_rate(cmdline.trim(), hardware, fitness),
        }),
        None if image.firmware.is_some() => Ok(Start::Firmware),
        None => Err(Incompatible::NoKernel(image.name.clone())),
    }
}

/// Adds the rate of the time stamp counter to the command line of a kernel that cannot learn it from KVM.
fn with_counter_rate(cmdline: &str, hardware: &Hardware, fitness: &Fitness) -> String {
    let has_kvmclock = hardware.accelerator.offers_kvmclock(&hardware.cpu_model);
    match fitness.tsc_khz {
        Some(khz) if !has_kvmclock => format!("{cmdline} {}", spec::counter_words(khz)),
        _ => cmdline.to_owned(),
    }
}

fn ready_line(image: &Image, vm: &Vm, start: &Start) -> ReadyLine {
    match &image.ready_line {
        Some(line) => ReadyLine::Text(line.clone()),
        None if *start == Start::Firmware && !image.is_black_box() => match &vm.first_boot {
            Some(first) if first.installs_agent => ReadyLine::Login,
            _ if image.guest_agent == GuestAgent::None => ReadyLine::LoginOrSilence,
            // No agent will follow, or the guest has one already, which answers earlier.
            _ => ReadyLine::Text(LOGIN.to_owned()),
        },
        None => ReadyLine::None,
    }
}

/// Returns the disk that a VM needs for its first boot, if this is one. `program` is the path of the guest's agent.
pub fn seed(state: &State, vm: &Vm, program: &Path) -> Result<Option<Arc<Vec<u8>>>, Incompatible> {
    let image = image(state, &vm.spec)?;
    let first = match &vm.first_boot {
        Some(first) if image.firmware.is_some() && !image.is_black_box() => first,
        _ => return Ok(None),
    };
    let agent = if first.installs_agent {
        fs::read(program).map_err(|_| Incompatible::NoGuestProgram(program.to_owned()))?
    } else {
        Vec::new()
    };
    let mac = card_mac(image, vm.id);
    Ok(Some(Arc::new(first_boot::disk(vm, mac, first, &agent))))
}

/// Returns the system that installs the guest agent on a disk without cloud-init, if this boot is the disk's first.
/// `tiny` is the folder with the tiny image. Without that, only cloud-init can install the agent.
pub fn installer(
    vm: &Vm,
    image: &Image,
    launch: &Launch,
    fitness: &Fitness,
    tiny: &Path,
    program: &Path,
) -> Result<Option<Rescue>, Incompatible> {
    let installs = match launch.start {
        Start::Firmware => vm
            .first_boot
            .as_ref()
            .is_some_and(|first| first.installs_agent),
        _ => vm.source == domain::VmSource::Image && may_lack_agent(image),
    };
    if !installs || launch.has_run {
        return Ok(None);
    }

    let kernel = tiny.join("vmlinuz");
    let initrd = tiny.join("initrd");
    if !kernel.exists() {
        tracing::warn!(
            vm = vm.name, folder = %tiny.display(),
            "there is no tiny image (--guest), so only cloud-init can install the guest agent"
        );
        return Ok(None);
    }
    if launch.start != Start::Firmware && !program.exists() {
        tracing::warn!(
            vm = vm.name,
            "fpguest is missing (--guest-program), so the image must bring its own"
        );
        return Ok(None);
    }

    let agent = fs::read(program).map_err(|_| Incompatible::NoGuestProgram(program.to_owned()))?;
    let mut cmdline = first_boot::INSTALLER_CMDLINE.to_owned();
    if launch.seed.is_some() {
        cmdline.push_str(" fp_seed=1");
    }

    Ok(Some(Rescue {
        kernel,
        initrd,
        archive: first_boot::installer(&agent),
        cmdline: with_counter_rate(&cmdline, &launch.hardware, fitness),
        done_line: first_boot::INSTALLED.to_owned(),
    }))
}

/// False for the images with a kernel that this project builds: they have the agent, and must boot without delay.
fn may_lack_agent(image: &Image) -> bool {
    let is_ours = image.ready_line.as_deref() == Some("forkypig-guest ready")
        || image.cmdline.split(' ').any(|word| word.starts_with("fp."));
    !is_ours && image.disk.is_some() && image.guest_agent == GuestAgent::ForkyPig
}

/// Changes `launch` for a VM that has never run on this node, and whose disk came from another node.
pub fn on_disk(launch: Launch, disk: &[FileId]) -> Launch {
    let own = launch
        .layers
        .iter()
        .map(|_| names::layer_name(Ulid::generate().0));
    let layers = own
        .chain(disk.iter().copied().map(names::layer_name))
        .collect();
    Launch {
        has_run: true,
        layers,
        ..launch
    }
}

/// The parameters to start a fork from the files of a snapshot, which may not be captured yet.
pub fn restore(
    state: &State,
    child: &Child,
    hardware: Hardware,
    wiring: VmWiring,
    below: &[DiskLayerName],
) -> Result<Launch, Incompatible> {
    let image = image(state, &child.spec)?;
    // Not named after the child, for which several nodes may prepare a process. The overlay of the one that runs becomes
    // a layer of snapshots, and may be fetched by a node that still has its unused one.
    let own = names::layer_name(Ulid::generate().0);
    let layers = if child.spec.disk_bytes > 0 {
        std::iter::once(own).chain(below.iter().cloned()).collect()
    } else {
        vec![]
    };
    Ok(Launch {
        layers,
        owner: child.owner.clone(),
        ..of_image(child, hardware, image, wiring)
    })
}

/// The files of a VM's layers. A layer that was deleted since `layers` was read is no longer in use, and is left out.
pub fn layer_disk(state: &State, layers: &AppLayers) -> AppLayerDisk {
    layers
        .slots
        .iter()
        .filter_map(|(slot, layer)| Some((*slot, image_file(state.images.get(layer)?)?)))
        .collect()
}

fn image_file(image: &Image) -> Option<String> {
    image.disk.as_ref().map(|disk| hex(&disk.blob.sha256))
}

fn image_layers(image: &Image) -> Vec<String> {
    let topmost_first = image.disk_layers().iter().rev();
    topmost_first.map(|layer| hex(&layer.blob.sha256)).collect()
}

/// Parameters for a VM whose disk is based on its image's disk.
fn of_image(vm: &Child, hardware: Hardware, image: &Image, wiring: VmWiring) -> Launch {
    let (image_disk, cdrom) = if image.is_cdrom() {
        (None, image_file(image))
    } else {
        (image_file(image), None)
    };

    let mut launch = skeleton(vm.id, vm.boot, hardware, limits(&vm.spec), wiring);
    launch.network.mac = card_mac(image, vm.id);

    Launch {
        disk_bytes: vm.spec.disk_bytes,
        image_disk,
        cdrom,
        image_layers: image_layers(image),
        ..launch
    }
}

/// The address with which a VM's network card is created.
fn card_mac(image: &Image, vm: VmId) -> [u8; 6] {
    if image.hardware.contains(&PlainHardware::E1000e) {
        E1000E_MAC
    } else {
        identity::mac(vm)
    }
}

/// Common parameters.
pub(super) fn skeleton(
    id: VmId,
    boot: u64,
    hardware: Hardware,
    limits: Limits,
    wiring: VmWiring,
) -> Launch {
    Launch {
        vm: super::vm_name(id),
        boot,
        has_run: false,
        exits: ExitHistory::default(),
        user: wiring.user,
        owner: None,
        hardware,
        limits,
        boot_size: None,
        start: Start::Incoming,
        stream: None,
        copy_of: None,
        layers: vec![],
        disk_bytes: 0,
        new_layer: true,
        image_disk: None,
        image_layers: Vec::new(),
        ready_line: ReadyLine::None,
        seed: None,
        cdrom: None,
        console: wiring.console,
        network: NetworkLine {
            mac: identity::mac(id),
            // A VM that is loaded from a stream gets its address from there.
            group_mac: guest::group::mac(0),
        },
        network_link: wiring.network_link,
        port: Some(wiring.port),
        priority: StartPriority::Normal,
    }
}

/// Resource limits of a VM's process.
pub fn limits(spec: &VmSpec) -> Limits {
    Limits {
        cpu_percent: spec.limits.cpu_percent,
        memory_bytes: spec.limits.memory_bytes,
        pids: spec.limits.pids,
    }
}
