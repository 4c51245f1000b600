//! Tests of the format. `v1.json`, `v2.json` and the bytes here are released, and never change.

use std::fs;

use portable::PAGE;
use proptest::prelude::*;

use crate::{
    manifest::Manifest,
    part::{self, Part},
    record::{Decoder, Record},
};

const FIRST: &str = include_str!("v1.json");
const SECOND: &str = include_str!("v2.json");

fn changed(from: &str, to: &str) -> Result<Manifest, crate::BadArchive> {
    assert!(FIRST.contains(from));
    Manifest::parse(FIRST.replace(from, to).as_bytes())
}

#[test]
fn records_and_parts_keep_their_bytes() {
    let record = Record::Part {
        file: 2,
        index: 3,
        frame: "x".into(),
    }
    .encode()
    .unwrap();
    assert_eq!(
        record,
        b"P*M\x18\x18\0\0\0FORKPIGP\x02\0\0\0\0\0\0\0\x03\0\0\0\x01\0\0\0x"[..]
    );
    let raw = [&[2][..], &[0; 63], &[7; PAGE]].concat();
    let part = Part::decompress(&zstd::bulk::compress(&raw, 3).unwrap(), &[0..1, 1..2]).unwrap();
    assert_eq!(part.hash(), blake3::hash(&raw).to_string());
    let (mut decoder, mut records) = (Decoder::default(), Vec::new());
    for byte in [Record::Manifest(FIRST.into()).encode().unwrap(), record].concat() {
        decoder.push(&[byte]);
        records.extend(decoder.take().unwrap());
    }
    assert!(
        matches!(&records[..], [Record::Manifest(json), Record::Part { file: 2, index: 3, .. }] if json == FIRST.as_bytes())
    );
}

#[test]
fn a_manifest_cannot_point_outside_its_files() {
    for (from, to, words) in [
        ("512@0:0", "512@0:1", "outside its files"),
        ("512@0:0", "2@0:0 2@0:1", "a page twice"),
        ("1;512", "../x;512", "memory map is damaged"),
        ("7680", "4000000000", "too large"),
        (r#""stream": 2"#, r#""stream": 4"#, "one purpose"),
        (
            r#""0": "hash3""#,
            r#""4294967295": "hash3""#,
            "outside its file",
        ),
        (r#""slots": [1]"#, r#""slots": [2]"#, "unknown layer"),
    ] {
        let problem = changed(from, to).unwrap_err().to_string();
        assert!(problem.contains(words), "{to}: {problem}");
    }
}

#[test]
fn maxima_must_match_the_memory_and_the_devices() {
    // The memory of a VM with a maximum of 1 GiB.
    let mut manifest = changed("7680", "294400").unwrap();
    let problem = |manifest: &Manifest| {
        Manifest::parse(&serde_json::to_vec(manifest).unwrap())
            .err()
            .map(|error| error.to_string())
    };
    let size = |max_memory_bytes| {
        Some(crate::manifest::Resizable {
            cpus: 1,
            memory_bytes: 256 << 20,
            max_memory_bytes,
        })
    };

    manifest.machine.resizable = size(1 << 30);
    assert!(problem(&manifest).unwrap().contains("memory slots"));

    manifest.machine.devices.push("memory-slots".into());
    assert_eq!(problem(&manifest), None);

    for wrong in [2 << 30, u64::MAX] {
        manifest.machine.resizable = size(wrong);
        assert!(problem(&manifest).unwrap().contains("its maximum"));
    }
}

#[test]
fn a_snapshot_needs_only_the_parts_with_new_pages() {
    let (old, mut new) = (
        changed("", "").unwrap(),
        changed("512@0:0", "500@0:0 12").unwrap(),
    );
    for key in [1, 3] {
        new.files
            .get_mut(&key)
            .unwrap()
            .parts
            .insert(0, "other".into());
    }
    assert_eq!(new.parts_beyond(&old), [(3, 0)]);
    assert_eq!(old.parts_beyond(&new), [(1, 0), (3, 0)]);

    // The old layer of the memory has pages that the new snapshot lacks.
    assert!(new.segments_beyond(&old).iter().eq(["1-0", "3-0"]));
}

#[test]
fn only_an_image_with_layers_needs_the_second_version() {
    const VERSION_AT: usize = 24;

    for (json, version) in [(FIRST, 1), (SECOND, 2)] {
        let written = serde_json::to_value(Manifest::parse(json.as_bytes()).unwrap()).unwrap();
        assert_eq!(written, json.parse::<serde_json::Value>().unwrap());

        let mut record = Record::Manifest(json.into()).encode().unwrap().to_vec();
        assert_eq!(record[VERSION_AT], version);

        for (stated, is_read) in [(version, true), (0, false), (4, false)] {
            record[VERSION_AT] = stated;
            let mut decoder = Decoder::default();
            decoder.push(&record);
            assert_eq!(decoder.take().is_ok(), is_read);
        }
    }
}

#[test]
fn plain_hardware_needs_the_third_version_and_a_cd_needs_its_drive() {
    let with = |hardware: &str| {
        let mut manifest: serde_json::Value = FIRST.parse().unwrap();
        manifest["image"]["hardware"] = serde_json::json!([hardware]);
        manifest.to_string()
    };

    assert!(Manifest::parse(with("sata").as_bytes()).is_ok());
    assert_eq!(crate::manifest::version_of(with("sata").as_bytes()), 3);
    assert!(Manifest::parse(with("cdrom").as_bytes()).is_err());
}

#[test]
fn the_layers_of_an_image_are_checked() {
    let many = format!("{:?}", [6; 25]);
    for (from, to, words) in [
        ("[6]", &*many, "too many layers"),
        (
            r#"7, "diskLayers": [6]"#,
            r#"null, "diskLayers": [6, 7]"#,
            "no disk",
        ),
        (
            r#"[6], "diskBytes": 1"#,
            r#"[6], "diskBytes": 2"#,
            "does not fit",
        ),
    ] {
        let problem = Manifest::parse(SECOND.replace(from, to).as_bytes()).unwrap_err();
        assert!(problem.to_string().contains(words), "{to}: {problem}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn a_chain_may_repeat_its_files_but_has_no_others(layers in prop::collection::vec(5..9u64, 0..4)) {
        let parsed = Manifest::parse(SECOND.replace("[6]", &format!("{layers:?}")).as_bytes());
        let is_valid = layers.contains(&6) && layers.iter().all(|key| [6, 7].contains(key));
        prop_assert_eq!(parsed.is_ok(), is_valid);
    }
    #[test]
    fn a_part_restores_exactly_the_used_pages(pages in prop::collection::vec((0..3u8, any::<bool>()), 1..40), cut in 0..PAGE) {
        let content = |keeps_all: bool| {
            let mut all = pages.iter().map(|(byte, used)| [*byte * u8::from(*used || keeps_all); PAGE]).collect::<Vec<_>>().concat();
            all.truncate(all.len() - cut);
            all
        };
        let used: Vec<_> = (0..).zip(&pages).filter(|(_, page)| page.1).map(|(number, _)| number..number + 1).collect();
        let ([from, to], size) = ([(); 2].map(|()| tempfile::NamedTempFile::new().unwrap()), (pages.len() * PAGE - cut) as u64);
        fs::write(&from, content(true)).unwrap();
        let whole = Part::read(from.as_file(), size, 0, &[0..1, 1..part::PAGES]).unwrap();
        let part = Part::decompress(&whole.compress().unwrap(), &used).unwrap();
        prop_assert_eq!(part.hash(), Part::read(from.as_file(), size, 0, &used).unwrap().hash());
        to.as_file().set_len(size).unwrap();
        part.write(size, 0, |pages, offset| std::os::unix::fs::FileExt::write_all_at(to.as_file(), pages, offset)).unwrap();
        prop_assert!(fs::read(&to).unwrap() == content(false));
    }
}
