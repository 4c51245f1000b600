//! Samples of the records that use the features `bucket`, `second-copies`, `resume-anywhere` and `boot-disk`.

use std::sync::Arc;

use domain::*;

const OWNER: u128 = 0x0e;
const BACKUP: BackupId = BackupId(0xb1);
const UPLOADED: Uploaded = Uploaded {
    id: UploadId(0xa1),
    stored_bytes: 4096,
};
const FILES: [BucketFile; 5] = [
    BucketFile::Base(1),
    BucketFile::Layer(2),
    BucketFile::Stream(3),
    BucketFile::Image([4; 32]),
    BucketFile::WorkingSet(3),
];

pub fn proposals() -> Vec<(String, Proposal)> {
    let all = [uploads(), backups(), copies(), resumes()].concat();

    all.into_iter()
        .map(|(name, command)| {
            let proposal = Proposal {
                request: None,
                by: Actor::cluster(),
                now: 1,
                command,
            };
            (name.to_owned(), proposal)
        })
        .collect()
}

fn settings() -> BucketSettings {
    BucketSettings {
        location: BucketLocation {
            url: "s3://bucket/prefix".into(),
            endpoint: Some("https://s3.example".into()),
            region: Some("north".into()),
        },
        sealed_secrets: vec![1, 2, 3],
        key_id: "00ff".into(),
        owner: OWNER,
        is_read_only: true,
        backup_every: 60_000,
        keep_backups: 3_600_000,
    }
}

fn uploads() -> Vec<(&'static str, Command)> {
    let ids = || FILES.map(|file| (file, UPLOADED.id)).into();
    let object = Holding::Image(ImageId(0x31));
    let finish = FinishUploads {
        files: [(FILES[0], UPLOADED)].into(),
        objects: vec![object],
    };
    let evictions = vec![Eviction {
        object,
        ground: EvictionGround::InBucket,
    }];

    vec![
        (
            "bucket-set",
            SetBucket {
                settings: settings(),
            }
            .into(),
        ),
        ("bucket-unset", UnsetBucket { force: true }.into()),
        (
            "bucket-begin-uploads",
            BeginUploads {
                node: 2,
                uploads: ids(),
            }
            .into(),
        ),
        ("bucket-finish-uploads", finish.into()),
        (
            "bucket-abandon-uploads",
            AbandonUploads { uploads: ids() }.into(),
        ),
        ("bucket-lose-uploads", LoseUploads { uploads: ids() }.into()),
        ("bucket-release-files", ReleaseFiles.into()),
        ("bucket-evict", Evict { node: 2, evictions }.into()),
    ]
}

fn backups() -> Vec<(&'static str, Command)> {
    let owner = OWNER;
    let id = BACKUP;

    vec![
        (
            "bucket-adopt-backups",
            AdoptBackups {
                owner,
                found: [(id, 7)].into(),
            }
            .into(),
        ),
        ("bucket-begin-backup", BeginBackup { owner, id }.into()),
        (
            "bucket-finish-backup",
            FinishBackup {
                owner,
                id,
                stored_bytes: 7,
            }
            .into(),
        ),
        (
            "bucket-expire-backups",
            ExpireBackups {
                owner,
                ids: vec![id],
            }
            .into(),
        ),
        (
            "bucket-report-backups",
            ReportBackups {
                owner,
                problem: "full".into(),
            }
            .into(),
        ),
    ]
}

fn copies() -> Vec<(&'static str, Command)> {
    let report = ReportDrainCopies {
        node: 2,
        since: 5,
        copies: DrainCopies::Failing("full".into()),
    };

    vec![
        (
            "second-copies-set",
            SetSecondCopies {
                scope: SecondCopies::Off,
            }
            .into(),
        ),
        ("second-copies-report-drain", report.into()),
    ]
}

fn resumes() -> Vec<(&'static str, Command)> {
    let operation = OperationId(DERIVED_IDS);
    let candidates = vec![Candidate {
        node: 2,
        room: None,
    }];

    let reset = ResetVm {
        operation,
        vm: "a".into(),
        to: None,
        paused: false,
        expires_at: 70,
        candidates: candidates.clone(),
        boots_disk: true,
        undo: None,
    };
    let reassign = ReassignResume {
        operation,
        from: 1,
        reason: "silent".into(),
        is_offline: true,
        candidates,
    };
    let suspend = SuspendVm {
        operation,
        vm: "a".into(),
        mode: CaptureMode::Auto,
        expires_at: 70,
        boots_on_resume: true,
        is_rescue: false,
    };
    let fork = super::proposals()
        .into_iter()
        .find_map(|(_, proposal)| match proposal.command {
            Command::Fork(fork) => Some(Fork {
                boots_disk: true,
                ..fork
            }),
            _ => None,
        });

    vec![
        (
            "resume-anywhere-claim",
            ClaimResume { operation, node: 2 }.into(),
        ),
        ("resume-anywhere-reassign", reassign.into()),
        ("boot-disk-reset", reset.into()),
        ("boot-disk-suspend", suspend.into()),
        ("boot-disk-fork", fork.unwrap().into()),
    ]
}

fn bucket() -> Bucket {
    let upload = Upload {
        id: UploadId(0xa2),
        node: 1,
        begun_at: 8,
    };
    let kept = KeptBackup {
        taken_at: 5,
        replaced_at: Some(6),
        stored_bytes: 7,
        is_inherited: true,
    };

    Bucket {
        settings: Arc::new(settings()),
        files: FILES.into_iter().map(|file| (file, UPLOADED)).collect(),
        uploads: SharedMap::from_iter([(BucketFile::Base(9), upload)]),
        backups: Backups {
            is_adopted: true,
            kept: [(BACKUP, kept)].into(),
            open: Some(BackupId(0xb2)),
            held: SharedMap::from_iter([(UploadId(0xa3), 9)]),
            problem: "full".into(),
        },
    }
}

/// Enables the features in `state`, and gives each of their fields a value.
pub fn added_to(mut state: State) -> State {
    state
        .features
        .extend(["boot-disk", "bucket", "resume-anywhere", "second-copies"].map(str::to_owned));
    state.bucket = Some(bucket());
    state.second_copies = SecondCopies::All;
    Arc::make_mut(state.images.get_mut(&ImageId(0x31)).unwrap()).is_in_bucket = true;

    let id = *state.snapshots.keys().next().unwrap();
    let snapshot = Arc::make_mut(state.snapshots.get_mut(&id).unwrap());
    snapshot.is_in_bucket = true;
    snapshot.was_sandbox = Some(true);

    let id = *state.operations.keys().next().unwrap();
    let operation = Arc::make_mut(state.operations.get_mut(&id).unwrap());
    operation.tentative = Some([1].into());
    operation.boots_disk = true;

    let mut vm = Vm::clone(state.vms.values().next().unwrap());
    vm.node_labels = [("zone".into(), "a".into())].into();
    Arc::make_mut(&mut vm.serving).sandbox = Some(Sandbox {
        boots_on_resume: true,
        ..Sandbox::default()
    });
    state.vms.insert(vm.id, Arc::new(vm));

    let drain = state
        .nodes
        .values_mut()
        .find_map(|node| Arc::make_mut(node).drain.as_mut());
    drain.unwrap().copies = DrainCopies::Pending;
    state
}

/// Uses the feature `durable-copies`.
pub fn with_unsynced_holder(mut state: State) -> State {
    let mut snapshot = Snapshot::clone(state.snapshots.values().next().unwrap());
    snapshot.unsynced = Some(1);
    state.snapshots.insert(snapshot.id, snapshot.into());
    state
}
