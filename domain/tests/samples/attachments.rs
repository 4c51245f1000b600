//! Samples of layers and devices, which exist since version 2.

use std::sync::Arc;

use domain::*;

fn device() -> HostDevice {
    HostDevice {
        address: "0000:01:00.1".into(),
        ids: "10de:20b0".into(),
        class: 0x03_0200,
        description: "A card".into(),
        driver: "vfio-pci".into(),
        group: Some(7),
        parent: "0000:01:00.0".into(),
        mediated_type: "half".into(),
        problem: "none".into(),
        is_ready: true,
    }
}

fn layers() -> AppLayers {
    let mount = Mount {
        layers: vec![ImageId(8)],
        is_read_only: true,
    };
    AppLayers {
        mounts: [("/srv".into(), mount)].into(),
        slots: [(2, ImageId(8))].into(),
        is_changing: false,
        problem: "busy".into(),
    }
}

pub fn proposals() -> impl Iterator<Item = (&'static str, Proposal)> {
    let to = vec![MountRequest {
        path: "/srv".into(),
        layers: vec!["v1".into()],
        is_read_only: true,
    }];
    let mut all = super::proposals().into_iter().map(|(_, proposal)| proposal);
    let mut fork = all
        .find(|one| matches!(one.command, Command::Fork(_)))
        .unwrap();
    if let Command::Fork(fork) = &mut fork.command {
        fork.attach = Attach {
            mounts: to.clone(),
            devices: Some(vec!["gpu".into()]),
            waits_for_devices: true,
            volumes: Default::default(),
        };
        fork.serving = super::gateway::serving();
    }
    let report = ReportLayers {
        vm: VmId(5),
        boot: 3,
        mounts: layers().mounts,
        used: vec![2],
        problem: "busy".into(),
    };
    let commands = [
        ("fork", fork.command.clone()),
        (
            "set-layers",
            SetLayers {
                vm: "web".into(),
                to,
            }
            .into(),
        ),
        ("report-layers", report.into()),
        (
            "report-devices",
            ReportDevices {
                node: 1,
                all: vec![device()],
            }
            .into(),
        ),
        (
            "release",
            ReleaseDevice {
                node: "a".into(),
                address: "01:00.1".into(),
                name: "large".into(),
            }
            .into(),
        ),
        (
            "reclaim",
            ReclaimDevice {
                node: "a".into(),
                address: "01:00.1".into(),
            }
            .into(),
        ),
    ];
    commands
        .into_iter()
        .chain(super::gateway::commands())
        .map(move |(name, command)| {
            (
                name,
                Proposal {
                    command,
                    ..fork.clone()
                },
            )
        })
}

/// Gives the first VM layers, a device and settings for the gateway, and its node the device.
pub fn add_to(state: &mut State) {
    let mut vm = Vm::clone(state.vms.values().next().unwrap());
    vm.spec.attachments = attachments();
    vm.serving = super::gateway::serving();
    let released = Released {
        device: device(),
        name: "large".into(),
        vm: Some(vm.id),
    };
    state.vms.insert(vm.id, Arc::new(vm));
    let node = Arc::make_mut(state.nodes.get_mut(&1).unwrap());
    node.devices = Some(Arc::new(vec![device()]));
    node.released.insert(device().address, Arc::new(released));
}

pub fn attachments() -> Attachments {
    let devices = DeviceRequest {
        wanted: vec!["gpu".into()],
        waits: true,
        nodes: [1, 2].into(),
    };
    Attachments {
        layers: layers(),
        devices,
        volumes: Default::default(),
    }
}
