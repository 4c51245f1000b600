//! Samples of layers and devices, which exist since version 2.

use std::sync::Arc;

use raft::state::*;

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

fn layers() -> Layers {
    let mount = Mount {
        layers: vec![ImageId(8)],
        is_read_only: true,
    };
    Layers {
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
        .find(|one| matches!(one.command, Command::Fork { .. }))
        .unwrap();
    if let Command::Fork { attach, .. } = &mut fork.command {
        *attach = Attach {
            mounts: to.clone(),
            devices: Some(vec!["gpu".into()]),
            waits_for_devices: true,
            serving: super::gateway::serving(),
        };
    }
    let report = LayersReport {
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
            Command::SetLayers {
                vm: "web".into(),
                to,
            },
        ),
        ("report-layers", Command::ReportLayers { report }),
        (
            "report-devices",
            Command::ReportDevices {
                node: 1,
                all: vec![device()],
            },
        ),
        (
            "release",
            Command::ReleaseDevice {
                node: "a".into(),
                address: "01:00.1".into(),
                name: "large".into(),
            },
        ),
        (
            "reclaim",
            Command::ReclaimDevice {
                node: "a".into(),
                address: "01:00.1".into(),
            },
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

pub fn add_to(state: &mut State) {
    let mut vm = Vm::clone(state.vms.values().next().unwrap());
    let devices = DeviceRequest {
        wanted: vec!["gpu".into()],
        waits: true,
        nodes: [1, 2].into(),
    };
    vm.spec.attachments = Attachments {
        layers: layers(),
        devices,
    };
    let released = Released {
        device: device(),
        name: "large".into(),
        vm: Some(vm.id),
    };
    state.serving.insert(vm.id, super::gateway::serving());
    state.keys.insert(CertificateId(4), [5; 32]);
    state.vms.insert(vm.id, Arc::new(vm));
    state.layers.insert(ImageId(8), ());
    state.devices.insert(1, Arc::new(vec![device()]));
    state
        .released
        .insert((1, device().address), Arc::new(released));
}
