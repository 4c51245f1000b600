//! Samples of the records that use the features `volumes`, `sizes` and `rates`.

use std::sync::Arc;

use domain::*;

const VOLUME: VolumeId = VolumeId(0x91);
const SIZE: Size = Size {
    cpus: 8,
    memory_bytes: 4 << 30,
};
const RATES: RateSettings = RateSettings {
    disk_operations: Some(500),
    disk_bytes: Some(0),
    network_bytes: Some(1 << 20),
};

pub fn proposals() -> Vec<(String, Proposal)> {
    let volume = || "data".to_owned();
    let host = VolumePlacing::Host {
        node: "n1".into(),
        path: "/srv".into(),
        is_read_only: true,
    };

    vec![
        sample("volumes-create", create(VolumePlacing::Anywhere)),
        sample("volumes-create-on", create(VolumePlacing::On("n1".into()))),
        sample("volumes-create-host", create(host)),
        sample(
            "volumes-resize",
            ResizeVolume {
                volume: volume(),
                limit_bytes: 2 << 30,
            },
        ),
        sample(
            "volumes-delete",
            DeleteVolume {
                volume: volume(),
                force: true,
            },
        ),
        sample("volumes-created", VolumeCreated { volume: VOLUME }),
        sample(
            "volumes-usage",
            ReportVolumeUsage {
                used: vec![(VOLUME, 4096)],
            },
        ),
        sample(
            "volumes-folder",
            ReportVolumeFolder {
                node: 1,
                folder: Some(7),
            },
        ),
        sample(
            "volumes-move",
            MoveVolume {
                volume: VOLUME,
                from: 1,
                to: 2,
                moves: 3,
            },
        ),
        sample(
            "volumes-drain",
            ReportDrainVolumes {
                node: 1,
                since: 9,
                problem: Some("no room".into()),
            },
        ),
        sample(
            "volumes-share",
            Share {
                object: ObjectName::Volume(volume()),
                with: None,
                stop: false,
                is_writable: true,
            },
        ),
        sample("sizes-fork", fork()),
        sample(
            "sizes-resize",
            ResizeVm {
                vm: "web".into(),
                disk_bytes: 0,
                size: Size { cpus: 0, ..SIZE },
                maxima: SIZE,
                rates: RATES,
            },
        ),
    ]
}

fn create(placing: VolumePlacing) -> CreateVolume {
    CreateVolume {
        id: VOLUME,
        name: "data".into(),
        limit_bytes: 1 << 30,
        labels: super::labels(),
        placing,
        candidates: vec![Candidate {
            node: 1,
            room: None,
        }],
    }
}

fn fork() -> Fork {
    let plain = super::proposals()
        .into_iter()
        .find_map(|(_, proposal)| match proposal.command {
            Command::Fork(fork) => Some(fork),
            _ => None,
        });

    let mut fork = Fork {
        size: SIZE,
        disk_bytes: 20 << 30,
        rates: RATES,
        ..plain.unwrap()
    };
    fork.attach.volumes = VolumeRequests {
        mounts: vec![VolumeRequest {
            path: "/data".into(),
            volume: "data".into(),
            is_read_only: true,
        }],
        drops_inherited: true,
        inherits_read_only: false,
    };
    fork
}

fn sample(name: &str, command: impl Into<Command>) -> (String, Proposal) {
    (
        name.to_owned(),
        Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command: command.into(),
        },
    )
}

/// Enables the features in `state`, and gives their fields values.
pub fn added_to(mut state: State) -> State {
    state
        .features
        .extend(["volumes", "sizes", "rates"].map(str::to_owned));

    let locations = [
        VolumeLocation::Node { node: 1, moves: 2 },
        VolumeLocation::Shared { folder: 7 },
        VolumeLocation::Host {
            node: 1,
            path: "/srv".into(),
            is_read_only: true,
        },
        VolumeLocation::Lost { node: 9 },
    ];
    for (id, location) in (VOLUME.0..).map(VolumeId).zip(locations) {
        state.volumes.insert(id, Arc::new(volume(id, location)));
    }

    let mut vm = Vm::clone(state.vms.values().next().unwrap());
    vm.spec.maxima = Some(SIZE);
    vm.spec.rates = RATES.into();
    vm.spec.attachments.volumes.insert(
        "/data".into(),
        VolumeMount {
            volume: VOLUME,
            is_read_only: true,
            is_missing: false,
        },
    );
    vm.resumes = 1;
    vm.rollbacks = 2;
    state.vms.insert(vm.id, Arc::new(vm));

    for node in state.nodes.values_mut().map(Arc::make_mut) {
        node.shared_folder = Some(7);
        if let Some(drain) = &mut node.drain {
            drain.volumes_stay = Some("no room".into());
        }
    }

    let quota = state.quotas.values_mut().next().unwrap();
    quota.volumes = Some(5);
    quota.volume_bytes = Some(50 << 30);
    quota.rates = RATES;
    state
}

fn volume(id: VolumeId, location: VolumeLocation) -> Volume {
    Volume {
        id,
        name: format!("data-{}", id.0),
        ownership: Ownership {
            everyone: true,
            ..Ownership::of("ann")
        },
        writers: [EVERYONE.to_owned()].into(),
        labels: super::labels(),
        location,
        limit_bytes: 1 << 30,
        used_bytes: 4096,
        has_folder: true,
        created_at: 5,
    }
}
