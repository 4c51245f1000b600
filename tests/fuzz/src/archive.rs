//! Reads any bytes as an exported snapshot, as its manifest, and as one of its parts.

use archive::{
    manifest::Manifest,
    part::{self, Part},
    record::{Decoder, Record},
};

pub fn run(bytes: &[u8]) {
    manifest(bytes);
    part(bytes);
    let mut decoder = Decoder::default();
    decoder.push(bytes);
    while let Ok(Some(record)) = decoder.take() {
        match record {
            Record::Manifest(json) => manifest(&json),
            Record::Part { frame, .. } => part(&frame),
            Record::End => {}
        }
    }
}

fn manifest(json: &[u8]) {
    let Ok(manifest) = Manifest::parse(json) else {
        return;
    };
    assert!(manifest.parts_beyond(&manifest).is_empty());
    assert!(manifest.image.is_layered() || archive::manifest::version_of(json) == 1);
    assert!(
        manifest
            .snapshot_files()
            .chain(manifest.image_files())
            .all(|key| manifest.files.contains_key(&key))
    );
    let used = manifest.used_pages();
    for (file, index) in manifest.parts() {
        assert!(
            used.of(file, index)
                .iter()
                .all(|run| run.start < run.end && run.end <= part::PAGES)
        );
    }
}

fn part(frame: &[u8]) {
    if let Ok(part) = Part::decompress(frame, &[0..3, 4..part::PAGES]) {
        assert!(part.bytes() < part::BYTES);
    }
}
