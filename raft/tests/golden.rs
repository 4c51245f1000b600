//! Checks that released storage formats stay readable, and are still written in the same way.
//!
//! Each line of a file in `tests/golden/v1` contains the name of a record and its bytes in hexadecimal. These records were
//! released. If one of them can no longer be decoded, the change needs a new format, like `stored::v2`; do not replace
//! the record. `tests/golden/v2` contains only records that differ in version 2. To add records, or to change a format
//! before its release, run
//!
//! ```text
//! cargo test -p fp-raft --test golden -- --ignored write_the_golden_files
//! ```

// A panic in a helper is a test failure.
#![allow(clippy::unwrap_used)]

mod samples;

use std::{collections::BTreeMap, fmt::Write as _, fs, path::PathBuf, sync::Arc};

use raft::{
    codec,
    state::{
        Actor, Command, Firmware, FirstBoot, ImageId, NodePort, ObjectId, Proposal, State, VmId,
    },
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

fn proposals() -> Records {
    let record = |(name, proposal)| (name, codec::encode_proposal(&proposal, 1));
    samples::proposals().into_iter().map(record).collect()
}

fn outcomes() -> Records {
    samples::outcomes()
        .into_iter()
        .map(|(name, outcome)| (name, codec::encode_outcome(&outcome)))
        .collect()
}

fn states() -> Records {
    [("full".to_owned(), codec::encode_state(&samples::state()))].into()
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
    assert_eq!(proposals(), golden, "{HINT}");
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
    assert_eq!(outcomes(), golden, "{HINT}");
}

#[test]
fn states_are_read_as_they_were_written() {
    let golden = read("v1/states.hex");
    assert_eq!(
        codec::decode_state(&golden["full"]).unwrap(),
        samples::state(),
        "{HINT}"
    );
    assert_eq!(states(), golden, "{HINT}");
}

/// Proposals whose encoding differs between versions 1 and 2.
fn second_proposals() -> Vec<(&'static str, Proposal)> {
    let all = samples::proposals()
        .into_iter()
        .map(|(_, proposal)| proposal);
    let is_create = |proposal: &Proposal| matches!(proposal.command, Command::CreateVm { .. });
    let mut create = all.clone().find(is_create).unwrap();
    if let Command::CreateVm {
        node_ports,
        first_boot,
        ..
    } = &mut create.command
    {
        node_ports.insert(22, 2222);
        *first_boot = Some(some_first_boot());
    }
    let is_import = |proposal: &Proposal| matches!(proposal.command, Command::ImportImage { .. });
    let mut import = all.clone().find(is_import).unwrap();
    if let Command::ImportImage { firmware, .. } = &mut import.command {
        *firmware = Some(Firmware::Uefi);
    }
    let report = Proposal {
        command: Command::ReportPorts {
            vm: VmId(5),
            ports: [(22, 2222), (65_535, 1)].into(),
        },
        ..create.clone()
    };
    let resize = Proposal {
        command: Command::ResizeVm {
            vm: "web".into(),
            disk_bytes: 1 << 30,
        },
        ..create.clone()
    };
    let timeout = Proposal {
        command: Command::SetBootTimeout {
            image: "tiny".into(),
            boot_timeout_ms: 300_000,
        },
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
    }
}

fn second_state() -> State {
    let mut state = samples::state();
    state.version = 2;
    let port = |port, chosen| NodePort { port, chosen };
    let ports = [(22, port(2222, true)), (80, port(40_000, false))];
    state.ports.insert(VmId(5), ports.into());
    state.firmware.insert(ImageId(3), Firmware::Bios);
    state
        .first_boots
        .insert(VmId(5), Arc::new(some_first_boot()));
    samples::attachments::add_to(&mut state);
    state
}

fn second() -> Records {
    let record = |(name, proposal): (&str, Proposal)| {
        (name.to_owned(), codec::encode_proposal(&proposal, 2))
    };
    let state = ("state".to_owned(), codec::encode_state(&second_state()));
    let proposals = second_proposals().into_iter().map(record);
    proposals.chain([state]).collect()
}

#[test]
fn the_second_version_is_read_as_it_was_written() {
    let golden = read("v2/all.hex");
    for (name, proposal) in second_proposals() {
        let read = codec::decode_proposal(&golden[name]).unwrap();
        assert_eq!(read, proposal, "{name}: {HINT}");
    }
    let read = codec::decode_state(&golden["state"]).unwrap();
    assert_eq!(read, second_state(), "{HINT}");
    assert_eq!(second(), golden, "{HINT}");
}

#[test]
#[ignore = "writes the golden files with which the other tests compare"]
fn write_the_golden_files() {
    write("v1/proposals.hex", &proposals());
    write("v1/outcomes.hex", &outcomes());
    write("v1/states.hex", &states());
    write("v2/all.hex", &second());
}

#[test]
fn what_is_cut_short_altered_or_from_the_future_is_refused() {
    let (_, proposal) = samples::proposals().into_iter().next().unwrap();
    let record = codec::encode_proposal(&proposal, 1);
    for end in 0..record.len() {
        assert!(
            codec::decode_proposal(&record[..end]).is_err(),
            "cut to {end} bytes"
        );
    }
    let longer: Vec<u8> = record.iter().copied().chain([0]).collect();
    assert!(codec::decode_proposal(&longer).is_err());
    let next = raft::version::newest() as u8 + 1;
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
    let one_long_text = Command::CancelOperation {
        operation: "x".repeat(limit - 20),
    };
    // The smallest possible items, two bytes each, so that their number is as large as possible.
    let objects = vec![ObjectId::Vm(VmId(1)); limit / 2 - 15];
    let many_small_items = Command::Purged { node: 1, objects };
    for command in [one_long_text, many_small_items] {
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: 1,
            command,
        };
        let record = codec::encode_proposal(&proposal, 1);
        assert!(
            (limit - 40..=limit).contains(&record.len()),
            "{} bytes",
            record.len()
        );
        assert_eq!(codec::decode_proposal(&record).unwrap(), proposal);
    }
}
