//! Checks that released storage formats stay readable, and that the newest is still written in the same way.
//!
//! Each line of a file in `tests/golden` contains the name of a record and its bytes in hexadecimal. Never replace a
//! released record: if it can no longer be decoded or is written differently, a fixed part of a layout has changed.
//! `v2` contains only records that differ from those of version 1. To add records, run
//!
//! ```text
//! cargo test -p fp-domain --test golden -- --ignored write_the_golden_files
//! ```

// A panic in a helper is a test failure.
#![allow(clippy::unwrap_used)]

mod samples;

use std::{collections::BTreeMap, fmt::Write as _, fs, path::PathBuf, sync::Arc};

use domain::{
    Actor, CancelOperation, Command, EnableFeatures, Firmware, FirstBoot, ImageId, ImportImage,
    NodePort, ObjectId, Outcome, Proposal, Purged, ReportPorts, ResizeVm, SetBootTimeout, State,
    VmId, codec, features,
};

type Records = BTreeMap<String, Vec<u8>>;

const HINT: &str = "has the storage format changed? See the beginning of tests/golden.rs";

fn path(file: &str) -> PathBuf {
    PathBuf::from(env!("CARGO_MANIFEST_DIR"))
        .join("tests/golden")
        .join(file)
}

fn read(file: &str) -> Records {
    let text = fs::read_to_string(path(file)).unwrap();
    let parse = |line: &str| {
        let (name, hex) = line.split_once(' ').unwrap();
        let byte = |at: usize| u8::from_str_radix(&hex[at..at + 2], 16).unwrap();
        (
            name.to_owned(),
            (0..hex.len()).step_by(2).map(byte).collect(),
        )
    };
    text.lines().map(parse).collect()
}

fn write(file: &str, records: &Records) {
    let mut text = String::new();
    for (name, record) in records {
        text.push_str(name);
        text.push(' ');
        for byte in record {
            write!(text, "{byte:02x}").unwrap();
        }
        text.push('\n');
    }
    fs::write(path(file), text).unwrap();
}

#[test]
fn proposals_are_read_as_they_were_written() {
    let golden = read("v1/proposals.hex");
    for (name, proposal) in samples::proposals() {
        let record = golden
            .get(&name)
            .unwrap_or_else(|| panic!("no golden record of {name}: {HINT}"));
        assert_eq!(
            codec::decode_proposal(record).unwrap(),
            proposal,
            "{name}: {HINT}"
        );
    }
}

#[test]
fn outcomes_are_read_as_they_were_written() {
    let golden = read("v1/outcomes.hex");
    for (name, outcome) in samples::outcomes() {
        let record = golden
            .get(&name)
            .unwrap_or_else(|| panic!("no golden record of {name}: {HINT}"));
        assert_eq!(
            codec::decode_outcome(record).unwrap(),
            outcome,
            "{name}: {HINT}"
        );
    }
}

#[test]
fn states_are_read_as_they_were_written() {
    let golden = read("v1/states.hex");
    assert_eq!(
        codec::decode_state(&golden["full"]).unwrap(),
        samples::state(),
        "{HINT}"
    );
}

/// Proposals whose encoding differs between versions 1 and 2.
fn second_proposals() -> Vec<(&'static str, Proposal)> {
    let all = samples::proposals()
        .into_iter()
        .map(|(_, proposal)| proposal);
    let is_create = |proposal: &Proposal| matches!(proposal.command, Command::CreateVm(_));
    let mut create = all.clone().find(is_create).unwrap();
    if let Command::CreateVm(create) = &mut create.command {
        create.node_ports.insert(22, 2222);
        create.first_boot = Some(some_first_boot());
    }
    let is_import = |proposal: &Proposal| matches!(proposal.command, Command::ImportImage(_));
    let mut import = all.clone().find(is_import).unwrap();
    if let Command::ImportImage(ImportImage { firmware, .. }) = &mut import.command {
        *firmware = Some(Firmware::Uefi);
    }
    let report = Proposal {
        command: ReportPorts {
            vm: VmId(5),
            ports: [(22, 2222), (65_535, 1)].into(),
        }
        .into(),
        ..create.clone()
    };
    let resize = Proposal {
        command: ResizeVm {
            vm: "web".into(),
            disk_bytes: 1 << 30,
            ..Default::default()
        }
        .into(),
        ..create.clone()
    };
    let timeout = Proposal {
        command: SetBootTimeout {
            image: "tiny".into(),
            boot_timeout_ms: 300_000,
        }
        .into(),
        ..create.clone()
    };
    [
        ("create", create),
        ("import", import),
        ("report", report),
        ("resize", resize),
        ("timeout", timeout),
    ]
    .into_iter()
    .chain(samples::attachments::proposals())
    .collect()
}

fn some_first_boot() -> FirstBoot {
    FirstBoot {
        ssh_keys: vec!["ssh-ed25519 AAAA ann".into()],
        password: "$6$salt$hash".into(),
        user_data: "#cloud-config\n".into(),
        installs_agent: true,
        container: None,
    }
}

/// What remains of the record `state` of version 2: most entries of its side tables describe no object.
fn sparse_second_state() -> State {
    let mut state = samples::state();
    state.version = 2;
    samples::attachments::add_to(&mut state);
    state
}

/// A state with an entry in each side table of version 2.
fn second_state() -> State {
    let mut state = sparse_second_state();
    let port = |port, chosen| NodePort { port, chosen };
    let vm = state.vms.values().next().unwrap().id;
    state.vms.change(&vm, |vm| {
        vm.ports = [(22, port(2222, true)), (80, port(40_000, false))].into();
        vm.first_boot = Some(Arc::new(some_first_boot()));
    });
    let image = Arc::make_mut(state.images.get_mut(&ImageId(0x31)).unwrap());
    (image.firmware, image.is_layer) = (Some(Firmware::Bios), true);
    let snapshot = *state.snapshots.keys().next().unwrap();
    Arc::make_mut(state.snapshots.get_mut(&snapshot).unwrap())
        .spec
        .attachments = samples::attachments::attachments();
    state.certificates.values_mut().next().unwrap().key_hash = Some([5; 32]);
    state
}

#[test]
fn the_second_version_is_read_as_it_was_written() {
    let golden = read("v2/all.hex");
    for (name, proposal) in second_proposals() {
        let read = codec::decode_proposal(&golden[name]).unwrap();
        assert_eq!(read, proposal, "{name}: {HINT}");
    }
    for (name, state) in [
        ("state", sparse_second_state()),
        ("whole-state", second_state()),
    ] {
        assert_eq!(
            codec::decode_state(&golden[name]).unwrap(),
            state,
            "{name}: {HINT}"
        );
    }
}

/// The request for a VM with the feature `container-settings`.
fn container_proposal() -> Option<(String, Proposal)> {
    samples::proposals().into_iter().find_map(|(_, mut one)| {
        let Command::CreateVm(create) = &mut one.command else {
            return None;
        };
        create.first_boot = Some(FirstBoot {
            container: Some(domain::ContainerSettings {
                env: vec!["A=1".into()],
                entrypoint: Some("sh".into()),
                command: vec!["-c".into(), "true".into()],
            }),
            ..some_first_boot()
        });
        Some(("container-settings".to_owned(), one))
    })
}

fn third_proposals() -> Vec<(String, Proposal)> {
    let mut all = samples::proposals();
    let second = second_proposals().into_iter();
    all.extend(second.map(|(name, proposal)| (format!("second-{name}"), proposal)));
    let features = || ["one".to_owned(), "two".to_owned()].into();
    for (_, proposal) in &mut all {
        match &mut proposal.command {
            Command::Join(join) => join.features = features(),
            Command::ReportNode(report) => report.capacity.features = features(),
            _ => {}
        }
    }
    let enable = Proposal {
        command: EnableFeatures {
            features: features(),
        }
        .into(),
        ..all[0].1.clone()
    };
    all.push(("enable-features".to_owned(), enable));
    all.extend(samples::memory_layers::proposals());
    all.extend(samples::gateway::sandbox_options());
    all.extend(container_proposal());
    all.extend(samples::egress::proposals());
    all.extend(samples::templates::proposals());
    all.extend(samples::history::proposals());
    all.extend(samples::gateway::sessions());
    all.extend(samples::gateway::https_ports());
    all.extend(samples::templates::free_disk());
    all.extend(samples::eviction::proposals());
    all.extend(samples::templates::everywhere());
    all.extend(samples::durability::proposals());
    all.extend(samples::resources::proposals());
    all.extend(samples::isolation::proposals());
    all.extend(samples::cpu_features::proposals());
    all.push(samples::review::proposal());
    all.extend(samples::resizing::proposals());
    all.extend(samples::failure_causes::proposals());
    all.extend(samples::elastic::proposals());
    all.extend(samples::checkpoints::proposals());
    all.extend(samples::checkpoints::running_step_proposals());
    all.extend(samples::yielding::proposals());
    all.push(samples::failure_causes::vm_proposal());
    all.push(samples::release_0_8::proposal());
    all.push(samples::release_0_8::fork_with_secrets());
    all.push(samples::release_0_8::rescue());
    all.extend(samples::release_0_8::founding_and_migration());
    all
}

fn third_outcomes() -> Vec<(String, Outcome)> {
    let of_features = vec![samples::memory_layers::outcome()];
    [samples::outcomes(), samples::coded_outcomes(), of_features].concat()
}

fn third_states() -> [(String, State); 20] {
    let full = State {
        version: 3,
        features: ["serving-events".to_owned()].into(),
        ..second_state()
    };
    let layered = samples::memory_layers::added_to(full.clone());
    [
        ("egress".to_owned(), samples::egress::added_to(full.clone())),
        (
            "disk-layers".to_owned(),
            samples::disk_layers::added_to(full.clone()),
        ),
        (
            "eviction".to_owned(),
            samples::eviction::added_to(full.clone()),
        ),
        (
            "templates".to_owned(),
            samples::templates::added_to(full.clone()),
        ),
        (
            "history".to_owned(),
            samples::history::added_to(full.clone()),
        ),
        (
            "template-copies".to_owned(),
            samples::templates::with_two_copies(full.clone()),
        ),
        (
            "bucket".to_owned(),
            samples::durability::added_to(full.clone()),
        ),
        (
            "volumes".to_owned(),
            samples::resources::added_to(full.clone()),
        ),
        (
            "isolation".to_owned(),
            samples::isolation::added_to(full.clone()),
        ),
        (
            "kept-sizes".to_owned(),
            samples::resizing::added_to(full.clone()),
        ),
        (
            "separate-hosts".to_owned(),
            samples::egress::with_separate_hosts(samples::egress::added_to(full.clone())),
        ),
        (
            "sealed-tokens".to_owned(),
            samples::gateway::with_kept_tokens(full.clone()),
        ),
        samples::review::state(),
        samples::review::trial(),
        samples::release_0_8::added_to(full.clone()),
        samples::review::with_last_reset(full.clone()),
        (
            "yielding-checkpoints".to_owned(),
            samples::yielding::added_to(full.clone()),
        ),
        (
            "durable-copies".to_owned(),
            samples::durability::with_unsynced_holder(full.clone()),
        ),
        ("full".to_owned(), full),
        ("memory-layers".to_owned(), layered),
    ]
}

fn third() -> [(&'static str, Records); 3] {
    let proposals = third_proposals()
        .into_iter()
        .map(|(name, one)| (name, codec::encode_proposal(&one)));
    let outcomes = third_outcomes()
        .into_iter()
        .map(|(name, one)| (name, codec::encode_outcome(&one)));
    let states = third_states().map(|(name, one)| (name, codec::encode_state(&one)));
    [
        ("v3/proposals.hex", proposals.collect()),
        ("v3/outcomes.hex", outcomes.collect()),
        ("v3/states.hex", states.into()),
    ]
}

#[test]
fn the_third_version_is_read_as_it_was_written() {
    let [proposals, outcomes, states] = third().map(|(file, records)| {
        assert_eq!(records, read(file), "{file}: {HINT}");
        records
    });
    for (name, proposal) in third_proposals() {
        assert_eq!(
            codec::decode_proposal(&proposals[&name]).unwrap(),
            proposal,
            "{name}"
        );
    }
    for (name, outcome) in third_outcomes() {
        assert_eq!(
            codec::decode_outcome(&outcomes[&name]).unwrap(),
            outcome,
            "{name}"
        );
    }
    for (name, state) in third_states() {
        assert_eq!(
            codec::decode_state(&states[&name]).unwrap(),
            state,
            "{name}"
        );
    }
}

/// A misspelled feature in a layout would never be enabled.
#[test]
fn the_features_of_all_proposals_exist() {
    for (name, proposal) in third_proposals() {
        for feature in codec::encode_proposal_with_features(&proposal).1 {
            assert!(features::supported().contains(feature), "{name}: {feature}");
        }
    }
}

#[test]
#[ignore = "writes the golden files with which the other tests compare"]
fn write_the_golden_files() {
    for (file, records) in third() {
        write(file, &records);
    }
}

#[test]
fn what_is_cut_short_altered_or_from_the_future_is_refused() {
    for file in ["v1/proposals.hex", "v3/proposals.hex"] {
        check_damage(read(file).values().next().unwrap());
    }
    check_damage(&read("v2/all.hex")["create"]);
}

fn check_damage(record: &[u8]) {
    for end in 0..record.len() {
        assert!(
            codec::decode_proposal(&record[..end]).is_err(),
            "cut to {end} bytes"
        );
    }
    let longer: Vec<u8> = record.iter().copied().chain([0]).collect();
    assert!(codec::decode_proposal(&longer).is_err());
    let next = domain::version::NEWEST as u8 + 1;
    let newer: Vec<u8> = [next]
        .into_iter()
        .chain(record[1..].iter().copied())
        .collect();
    assert!(matches!(
        codec::decode_proposal(&newer),
        Err(codec::CodecError::Version(version)) if version == next
    ));
    assert!(matches!(
        codec::decode_proposal(&[]),
        Err(codec::CodecError::Empty)
    ));
}

#[test]
fn a_length_that_lies_allocates_nothing() {
    // A request id with a length of 2^60 bytes: version, `Some`, a varint of eight bytes.
    let mut record = vec![1, 1, 253];
    record.extend_from_slice(&(1u64 << 60).to_le_bytes());
    assert!(matches!(
        codec::decode_proposal(&record),
        Err(codec::CodecError::Malformed(_))
    ));
}

/// Every proposal that the log accepts must be readable, because a member that cannot read a committed entry has to
/// stop.
#[test]
fn the_largest_proposals_are_read() {
    let limit = usize::try_from(codec::PROPOSAL_LIMIT).unwrap();
    let one_long_text = CancelOperation {
        operation: "x".repeat(limit - 20),
    }
    .into();
    // The smallest possible items, three bytes each, so that their number is as large as possible.
    let objects = vec![ObjectId::Vm(VmId(1)); limit / 3 - 10];
    let many_small_items = Purged { node: 1, objects }.into();
    for command in [one_long_text, many_small_items] {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command,
        };
        let record = codec::encode_proposal(&proposal);
        assert!(
            (limit - 40..=limit).contains(&record.len()),
            "{} bytes",
            record.len()
        );
        assert_eq!(codec::decode_proposal(&record).unwrap(), proposal);
    }
}
