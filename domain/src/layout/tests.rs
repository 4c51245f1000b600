//! Tests with the same types as an older and a newer agent declare them.

use proptest::prelude::*;

use super::*;

mod older {
    #[derive(Debug, PartialEq)]
    pub struct Disk {
        pub name: String,
        pub mode: Mode,
    }

    #[derive(Debug, PartialEq)]
    pub enum Mode {
        Plain,
        Cached { mib: u32 },
    }

    super::layouts! {
        struct Disk { name, mode }
        enum Mode { 0: Plain, 1: Cached { mib } }
    }
}

mod newer {
    #[derive(Debug, PartialEq)]
    pub struct Disk {
        pub name: String,
        pub mode: Mode,
        pub is_encrypted: bool,
        pub queues: Vec<u32>,
    }

    #[derive(Debug, PartialEq)]
    pub enum Mode {
        Plain,
        Cached { mib: u32, is_shared: bool },
        Remote(String),
    }

    super::layouts! {
        struct Disk { name, mode; 1: is_encrypted in "test-encryption", 300: queues in "test-queues" }
        enum Mode { 0: Plain, 1: Cached { mib; 1: is_shared in "test-sharing" }, 2: Remote(url) in "test-remote" }
    }
}

fn write<T: Stored>(value: &T) -> Writer {
    let mut writer = Writer::default();
    value.write(&mut writer);
    writer
}

fn read<T: Stored>(version: u32, bytes: &[u8]) -> Result<T, LayoutError> {
    let mut reader = Reader::new(version, bytes);
    let value = reader.read()?;
    reader.finish().map(|()| value)
}

fn disk() -> newer::Disk {
    newer::Disk {
        name: "root".into(),
        mode: newer::Mode::Cached {
            mib: 300,
            is_shared: false,
        },
        is_encrypted: false,
        queues: Vec::new(),
    }
}

#[test]
fn unused_fields_change_no_byte() {
    let old = older::Disk {
        name: "root".into(),
        mode: older::Mode::Cached { mib: 300 },
    };
    let written = write(&disk());
    assert!(written.features.is_empty());
    assert_eq!(written.bytes, write(&old).bytes);
    assert_eq!(read::<older::Disk>(THIRD, &written.bytes).unwrap(), old);
    assert_eq!(read::<newer::Disk>(THIRD, &written.bytes).unwrap(), disk());
}

#[test]
fn a_used_field_needs_its_feature_and_an_older_agent_refuses_it() {
    let shared = newer::Mode::Cached {
        mib: 1,
        is_shared: true,
    };
    let with_mode = |mode| newer::Disk { mode, ..disk() };
    let (mut encrypted, mut queued) = (disk(), disk());
    (encrypted.is_encrypted, queued.queues) = (true, vec![4]);
    let remote = newer::Mode::Remote("nbd://a".into());
    for (disk, feature, refusal) in [
        (encrypted, "test-encryption", "Disk has the unknown field 1"),
        (queued, "test-queues", "Disk has the unknown field 300"),
        (
            with_mode(shared),
            "test-sharing",
            "Mode has the unknown field 1",
        ),
        (
            with_mode(remote),
            "test-remote",
            "Mode has the unknown variant 2",
        ),
    ] {
        assert_eq!(write(&disk).features, [feature].into());
        let bytes = write(&disk).bytes;
        assert_eq!(read::<newer::Disk>(THIRD, &bytes).unwrap(), disk);
        let refused = read::<older::Disk>(THIRD, &bytes).unwrap_err().to_string();
        assert_eq!(refused, format!("{refusal}: a newer agent is needed"));
    }
}

#[test]
fn repeated_tags_are_refused() {
    let mut bytes = write(&disk()).bytes;
    bytes.pop();
    bytes.extend([1, 1, 1, 1, 0]);
    assert!(read::<newer::Disk>(THIRD, &bytes).is_err());
}

type Containers = (
    Vec<Option<(String, u128)>>,
    (
        std::collections::BTreeMap<u16, Result<i32, [u8; 32]>>,
        BTreeSet<u64>,
    ),
);

proptest! {
    #[test]
    fn containers_are_plain_bincode(value: Containers) {
        let bytes = bincode_options().serialize(&value).unwrap();
        prop_assert_eq!(&write(&value).bytes, &bytes);
        prop_assert_eq!(read::<Containers>(THIRD, &bytes).unwrap(), value);
    }
}
