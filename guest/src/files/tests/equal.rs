//! Files that have the size and the time of the ones that they replace.

use std::time::SystemTime;

use super::*;

fn write_at_epoch(path: &Path, content: &[u8]) {
    fs::write(path, content).unwrap();
    let file = fs::File::open(path).unwrap();
    file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
}

/// All contents of this form and one length have the same CRC-32.
fn with_own_checksum(text: &str) -> Vec<u8> {
    let checksum = crc32fast::hash(text.as_bytes()).to_le_bytes();
    [text.as_bytes(), &checksum].concat()
}

#[test]
fn a_file_is_skipped_only_if_its_content_and_mode_are_equal() {
    let folder = tempfile::tempdir().unwrap();
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));

    for (version, mode, skipped) in [
        ("1.0.1", 0o644, 0),
        ("1.0.2", 0o644, 0),
        ("1.0.2", 0o644, 1),
        ("1.0.2", 0o755, 0),
    ] {
        write_at_epoch(&from, &with_own_checksum(version));
        fs::set_permissions(&from, fs::Permissions::from_mode(mode)).unwrap();
        let outcome = copy(&from, &to, "from", Limits::OF_HOSTS);
        outcome.sent.and(outcome.received).unwrap();
        assert_eq!(listed(&to), listed(&from));
        assert_eq!(get(&outcome.meter.same), skipped, "{version} {mode:o}");
    }
}

#[test]
fn a_second_copy_brings_only_the_unchecked_files() {
    let folder = tempfile::tempdir().unwrap();
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));
    for (root, content) in [(&from, b"new"), (&to, b"old")] {
        fs::create_dir_all(root.join("below")).unwrap();
        write_at_epoch(&root.join("below/unchecked"), content);
        write_at_epoch(&root.join("other"), content);
    }

    let source = From::Again(from, [b"below/unchecked".to_vec()].into());
    let target = To::Path {
        path: to.clone(),
        name: Vec::new(),
    };
    let outcome = copy_until(source, target, Limits::OF_HOSTS, u64::MAX, Broken::Closed);
    outcome.sent.and(outcome.received).unwrap();
    assert_eq!(fs::read(to.join("below/unchecked")).unwrap(), b"new");
    assert_eq!(fs::read(to.join("other")).unwrap(), b"old");
}
