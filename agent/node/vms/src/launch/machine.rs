//! Chooses the machine of a VM on this host: its type, accelerator, CPU model and devices.

use std::path::Path;

use common::host::fitness::Fitness;
use domain::{
    Accelerator, Allowance, Content, CpuFeatures, Firmware, GuestAgent, Image, MachineModel,
    Nested, Network, PlainHardware, State, Vm, VmSpec,
    compatible::{self, Misfit},
    cpu_model,
};
use qemu::{
    hardware::{self, Device, GuestFeatures, Hardware, MachineType},
    memory_slots::{self, GuestSize},
    program::{Program, Wanted},
    screen::Resolution,
};

use super::{Incompatible, image};

/// The machine for a spec on this host.
pub fn hardware(state: &State, spec: &VmSpec, fitness: &Fitness) -> Result<Hardware, Incompatible> {
    let image = image(state, spec)?;
    let mut hardware = hardware_with(spec, image.guest_agent, fitness)?;
    if hardware.accelerator == hardware::Accelerator::Kvm
        && hardware.cpu_model == compatible::PORTABLE_CPU
    {
        hardware.cpu_model = cpu_model::portable(&fitness.cpu_features.all);
    }

    // Also without volumes, because a fork may get some.
    if image.guest_agent == GuestAgent::ForkyPig {
        hardware.devices.push(Device::VolumePort);
    }
    if image.firmware.is_some() {
        hardware.devices.push(Device::Generation);
    }
    if image.firmware == Some(Firmware::Uefi) {
        hardware.devices.push(Device::UefiFlash);
    }
    // Last, so that network cards keep the addresses, and thus the names, that guests from old images have stored.
    if [Device::Disk, Device::Port]
        .iter()
        .all(|needed| hardware.devices.contains(needed))
    {
        hardware.devices.push(Device::AppLayerDisk);
    }
    hardware.devices.push(Device::Balloon);
    hardware.devices.extend(display_devices(spec, image));
    hardware
        .devices
        .extend(plain_devices(image, hardware.accelerator));

    // Without an agent, nothing says that the guest could release a disk.
    let has_seed = image.firmware.is_some() && !image.is_black_box();
    if has_seed && image.guest_agent == GuestAgent::None {
        hardware.devices.push(Device::SeedDrive);
    }

    check_devices(&hardware.machine, &hardware.devices, program(fitness)?)?;
    Ok(hardware)
}

/// The display card, and with a screen also the pointer.
fn display_devices(spec: &VmSpec, image: &Image) -> Vec<Device> {
    if let Some(domain::Screen { width, height }) = spec.screen {
        let pointer = if image.hardware.contains(&PlainHardware::UsbTablet) {
            Device::UsbTablet
        } else {
            Device::Tablet
        };
        return vec![Device::Screen(Resolution { width, height }), pointer];
    }

    let needs_card =
        image.firmware == Some(Firmware::Bios) || image.hardware.contains(&PlainHardware::Vga);
    Vec::from_iter(needs_card.then_some(Device::Display))
}

/// The rest of the hardware that an image names.
fn plain_devices(
    image: &Image,
    accelerator: hardware::Accelerator,
) -> impl Iterator<Item = Device> {
    image.hardware.iter().filter_map(move |plain| match plain {
        PlainHardware::Sata => Some(Device::Sata),
        PlainHardware::E1000e => Some(Device::E1000e),
        PlainHardware::Cdrom => Some(Device::Cdrom),
        PlainHardware::LocalTime => Some(Device::LocalTime),
        PlainHardware::HyperV if accelerator == hardware::Accelerator::Kvm => Some(Device::HyperV),
        PlainHardware::HyperV | PlainHardware::UsbTablet | PlainHardware::Vga => None,
    })
}

/// The machine for the next boot of a VM on this host.
pub fn hardware_of(state: &State, vm: &Vm, fitness: &Fitness) -> Result<Hardware, Incompatible> {
    let mut hardware = hardware(state, &vm.spec, fitness)?;

    // A host can lose KVM after the VM was placed there.
    if hardware.accelerator == hardware::Accelerator::Tcg
        && state.emulation_allowance(&vm.ownership.owner) == Allowance::Never
    {
        return Err(Incompatible::EmulationForbidden);
    }

    if vm.group.is_some() {
        let later = [
            Device::AppLayerDisk,
            Device::Balloon,
            Device::Display,
            Device::SmallDisplay,
        ];
        let earlier = hardware.devices.iter();
        let before_layer_disk = earlier.take_while(|device| !later.contains(device)).count();
        hardware
            .devices
            .insert(before_layer_disk, Device::GroupNetwork);
    }
    Ok(hardware)
}

/// Refuses to boot a VM that last ran under KVM in emulation, unless somebody has asked for that.
pub fn check_keeps_kvm(state: &State, vm: &Vm, fitness: &Fitness) -> Result<(), Incompatible> {
    let owner = &vm.ownership.owner;
    let is_asked = vm.spec.accelerator != Accelerator::Auto || state.has_asked_for_emulation(owner);
    if fitness.kvm.is_err() && !is_asked {
        return Err(Incompatible::LosesKvm(owner.clone()));
    }
    Ok(())
}

/// As [`hardware`], for a known guest agent.
fn hardware_with(
    spec: &VmSpec,
    agent: GuestAgent,
    fitness: &Fitness,
) -> Result<Hardware, Incompatible> {
    let program = program(fitness)?;
    let accelerator = match (spec.accelerator, &fitness.kvm) {
        (Accelerator::Kvm, Err(problem)) => return Err(Incompatible::Kvm(problem.clone())),
        (Accelerator::Kvm | Accelerator::Auto, Ok(())) => hardware::Accelerator::Kvm,
        (Accelerator::Tcg, _) | (Accelerator::Auto, Err(_)) => hardware::Accelerator::Tcg,
    };

    let mut devices = Vec::new();
    if spec.disk_bytes > 0 {
        devices.push(Device::Disk);
    }
    devices.push(Device::Rng);
    devices.extend(match agent {
        GuestAgent::ForkyPig => &[Device::Port, Device::FewPorts][..],
        GuestAgent::Qemu => &[Device::QemuPort, Device::FewPorts],
        GuestAgent::None => &[],
    });
    if spec.network != Network::None {
        devices.push(Device::Network);
    }

    let machine = program.machine(match spec.machine {
        MachineModel::Microvm => Wanted::Microvm,
        MachineModel::Q35 => Wanted::Q35,
    });
    check_nested(spec, accelerator, fitness)?;
    let model = spec.cpu_model.as_deref().unwrap_or(accelerator.best_cpu());

    let knows_tsc_rate = fitness.tsc_khz.is_some() || accelerator.offers_kvmclock(model);
    if machine == MachineType::Microvm && !knows_tsc_rate {
        devices.push(Device::Pit);
    }
    if machine == MachineType::Microvm && accelerator == hardware::Accelerator::Kvm {
        devices.push(Device::Rtc);
    }

    if spec.maxima.is_some() {
        devices.push(Device::MemorySlots);
    }
    devices.extend(program.substitute(&machine));

    Ok(Hardware {
        machine,
        accelerator,
        cpu_model: match spec.nested {
            Nested::Off => cpu_model::restricted(model),
            Nested::On | Nested::Unstated => model.to_owned(),
        },
        cpu_features: GuestFeatures::default(),
        cpus: spec.max_cpus(),
        memory_bytes: ram_bytes(spec),
        devices,
    })
}

/// Refuses a VM that has asked for nested virtualization and would not get it.
fn check_nested(
    spec: &VmSpec,
    accelerator: hardware::Accelerator,
    fitness: &Fitness,
) -> Result<(), Incompatible> {
    if spec.nested == Nested::On && accelerator == hardware::Accelerator::Kvm && !fitness.can_nest {
        return Err(Incompatible::NoNested);
    }
    Ok(())
}

fn ram_bytes(spec: &VmSpec) -> u64 {
    match spec.maxima {
        Some(maxima) => memory_slots::ram_bytes(maxima.memory_bytes),
        None => spec.memory_bytes,
    }
}

/// The part of its machine that a guest is to use. `None` without maxima.
pub fn guest_size(spec: &VmSpec) -> Option<GuestSize> {
    spec.maxima
        .map(|_| GuestSize::new(spec.cpus, spec.memory_bytes))
}

/// The machine with which a snapshot can be restored on this host.
pub fn snapshot_hardware(
    spec: &VmSpec,
    content: &Content,
    fitness: &Fitness,
) -> Result<Hardware, Incompatible> {
    let program = program(fitness)?;
    let made_by = &content.qemu_version;
    if !compatible::loads(&program.version, made_by, &content.machine) {
        return Err(Incompatible::QemuVersion {
            made_by: made_by.clone(),
            here: program.version.clone(),
        });
    }

    let machine = machine_type(&content.machine, program)?;
    let accelerator = match content.accelerator {
        Accelerator::Kvm => {
            fitness.kvm.clone().map_err(Incompatible::Kvm)?;
            let offered =
                fitness
                    .cpu_features
                    .for_snapshot(program, &machine, &content.cpu_features);
            check_processor(content, fitness, &offered)?;
            hardware::Accelerator::Kvm
        }
        Accelerator::Tcg => hardware::Accelerator::Tcg,
        Accelerator::Auto => return Err(Incompatible::Unknown("auto".to_owned())),
    };

    check_nested(spec, accelerator, fitness)?;

    let devices: Vec<_> = content
        .devices
        .iter()
        .map(|name| Device::named(name).ok_or_else(|| Incompatible::Unknown(name.clone())))
        .collect::<Result<_, _>>()?;
    check_devices(&machine, &devices, program)?;

    Ok(Hardware {
        machine,
        accelerator,
        cpu_model: content.cpu_model.clone(),
        cpu_features: guest_features(&content.cpu_features, &fitness.cpu_features.all),
        cpus: spec.max_cpus(),
        memory_bytes: ram_bytes(spec),
        devices,
    })
}

fn check_processor(
    content: &Content,
    fitness: &Fitness,
    offered: &CpuFeatures,
) -> Result<(), Incompatible> {
    match compatible::processor_misfit(content, &fitness.processor, offered) {
        None => Ok(()),
        Some(Misfit::Lacks(features)) => Err(Incompatible::CpuFeatures(features)),
        Some(Misfit::OtherProcessor) => Err(Incompatible::Processor {
            made_on: content.processor.clone(),
            here: fitness.processor.to_string(),
        }),
    }
}

/// Gives a guest exactly the features that it had, on a host that may offer more.
fn guest_features(had: &CpuFeatures, offered: &CpuFeatures) -> GuestFeatures {
    if had.is_empty() {
        return GuestFeatures::default();
    }
    let hidden = offered.without(had).filter(|name| !name.contains('='));
    GuestFeatures {
        present: Vec::from_iter(had.names()).join(","),
        hidden: Vec::from_iter(hidden).join(","),
    }
}

fn check_devices(
    machine: &MachineType,
    devices: &[Device],
    program: &Program,
) -> Result<(), Incompatible> {
    let mut uefi_files = devices.iter().flat_map(|device| device.uefi_files());
    if !uefi_files.all(|file| Path::new(file).exists()) {
        return Err(Incompatible::NoUefi);
    }

    match program.missing_driver(machine, devices) {
        Some(driver) => Err(Incompatible::Device(driver)),
        None => Ok(()),
    }
}

/// This host's QEMU.
fn program(fitness: &Fitness) -> Result<&Program, Incompatible> {
    let program = fitness.qemu.as_deref();
    program.map_err(|problem| Incompatible::Qemu(problem.clone()))
}

/// Looks up a snapshot's machine type. Fails if this host's QEMU does not have it.
fn machine_type(name: &str, program: &Program) -> Result<MachineType, Incompatible> {
    let machine = MachineType::named(name).filter(|machine| program.has(machine));
    machine.ok_or_else(|| Incompatible::Machine {
        made_on: name.to_owned(),
        here: program.version.clone(),
    })
}

#[cfg(test)]
mod tests {
    use domain::ImageId;
    use qemu::program::Qemu;

    use super::*;

    #[test]
    fn the_error_names_a_machine_type_that_qemu_lacks() {
        let program = Qemu::new("qemu-system-x86_64").program().unwrap();
        let here = program.machine(Wanted::Q35);
        assert_eq!(machine_type(here.name(), &program), Ok(here));
        let microvm = machine_type("microvm", &program);
        assert_eq!(microvm, Ok(MachineType::Microvm));
        let refused = machine_type("pc-q35-99.2", &program)
            .unwrap_err()
            .to_string();
        assert!(refused.contains("\"pc-q35-99.2\""), "{refused}");
        assert!(refused.contains(&program.version), "{refused}");
    }

    #[test]
    fn a_guest_gets_no_feature_that_only_its_new_host_has() {
        let had = CpuFeatures::from_iter(["avx2", "address-bits=46"]);
        let offered = CpuFeatures::from_iter([
            "avx2",
            "rdseed",
            "new",
            "address-bits=46",
            "address-bits=47",
        ]);
        assert_eq!(guest_features(&had, &offered).hidden, "rdseed,new");
        assert_eq!(guest_features(&CpuFeatures::default(), &offered).hidden, "");
    }

    #[test]
    fn qemu_knows_the_portable_model_of_each_vendor() {
        for vendor in ["vendor=GenuineIntel", "vendor=AuthenticAMD"] {
            let model = cpu_model::portable(&CpuFeatures::from_iter([vendor]));
            assert!(model != compatible::PORTABLE_CPU && cpu_model::is_restricted(&model));

            let script = "echo quit | qemu-system-x86_64 -M q35 -cpu $0 -nodefaults -display none -S -monitor stdio";
            let qemu = std::process::Command::new("sh")
                .args(["-c", script, &model])
                .output()
                .unwrap();
            assert!(qemu.status.success(), "{qemu:?}");
        }
    }

    #[test]
    fn only_a_restricted_vm_loses_features_of_its_model() {
        let under_kvm = |nested, can_nest| {
            let spec = VmSpec {
                nested,
                ..VmSpec::default()
            };
            let fitness = Fitness {
                qemu: Ok(Qemu::new("qemu-system-x86_64").program().unwrap()),
                kvm: Ok(()),
                can_nest,
                tsc_khz: None,
                processor: "".into(),
                cpu_features: Default::default(),
            };
            hardware_with(&spec, GuestAgent::ForkyPig, &fitness)
        };

        let restricted = under_kvm(Nested::Off, true).unwrap();
        assert_eq!(
            restricted.cpu_model,
            "host,vmx=off,svm=off,pmu=off,perfctr-core=off"
        );
        assert!(!restricted.devices.contains(&Device::Pit));

        assert_eq!(
            under_kvm(Nested::Unstated, false).unwrap().cpu_model,
            "host"
        );
        assert_eq!(under_kvm(Nested::On, true).unwrap().cpu_model, "host");
        assert_eq!(under_kvm(Nested::On, false), Err(Incompatible::NoNested));
    }

    #[test]
    fn a_microvm_gets_an_interval_timer_only_if_needed() {
        let has_pit = |machine, cpu_model: Option<&str>, accelerator, tsc_khz| {
            let spec = VmSpec {
                image: ImageId(1),
                memory_bytes: 1 << 28,
                machine,
                accelerator,
                cpu_model: cpu_model.map(str::to_owned),
                restart: domain::RestartPolicy::Never,
                ..VmSpec::default()
            };
            let fitness = Fitness {
                qemu: Ok(Qemu::new("qemu-system-x86_64").program().unwrap()),
                kvm: Ok(()),
                can_nest: true,
                tsc_khz,
                processor: "".into(),
                cpu_features: Default::default(),
            };
            let devices = hardware_with(&spec, GuestAgent::ForkyPig, &fitness)
                .unwrap()
                .devices;
            devices.contains(&Device::Pit)
        };
        let known = Some(2_000_000);
        assert!(!has_pit(
            MachineModel::Microvm,
            None,
            Accelerator::Tcg,
            known
        ));
        assert!(has_pit(MachineModel::Microvm, None, Accelerator::Tcg, None));
        assert!(!has_pit(
            MachineModel::Microvm,
            None,
            Accelerator::Kvm,
            None
        ));
        for model in ["qemu64", "EPYC-v2", "host,kvm=off"] {
            for accelerator in [Accelerator::Kvm, Accelerator::Tcg] {
                assert!(!has_pit(
                    MachineModel::Microvm,
                    Some(model),
                    accelerator,
                    known
                ));
            }
        }
        for model in ["host,kvm=off", "host,-kvmclock", "max,hypervisor=off"] {
            assert!(has_pit(
                MachineModel::Microvm,
                Some(model),
                Accelerator::Kvm,
                None
            ));
        }
        assert!(!has_pit(
            MachineModel::Q35,
            Some("qemu64"),
            Accelerator::Tcg,
            None
        ));
    }
}
