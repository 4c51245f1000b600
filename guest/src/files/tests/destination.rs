//! Where copies go, and what they replace there.

use super::*;

#[test]
fn destinations_are_resolved_as_cp_does() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    fs::write(at("f"), "content").unwrap();
    fs::create_dir_all(at("d/in")).unwrap();
    fs::create_dir(at("there")).unwrap();
    let copy = |from: &str, to: &str, name: &str| {
        copy(&at(from), &at(to), name, Limits::OF_HOSTS).received
    };
    copy("f", "there", "f").unwrap();
    copy("f", "g", "f").unwrap();
    copy("d", "there", "d").unwrap();
    copy("d", "e", "d").unwrap();
    copy("d", "there", "").unwrap();
    for path in ["there/f", "g", "there/d/in", "e/in", "there/in"] {
        assert!(at(path).exists(), "{path}");
    }
    // Links in the destination path are followed, both to a folder and to a file.
    symlink("there", at("l")).unwrap();
    symlink("g", at("k")).unwrap();
    copy("f", "l", "other").unwrap();
    fs::write(at("f"), "other").unwrap();
    copy("f", "k", "f").unwrap();
    assert!(at("there/other").exists() && at("k").is_symlink());
    assert_eq!(fs::read(at("g")).unwrap(), b"other");
    for (from, to, words) in [
        ("f", "no/such", "no: there is no such file or directory"),
        ("f", "no/", "there is no such directory"),
        ("f", "g/", "Not a directory"),
        ("d", "g", "is not a directory"),
        ("f", "/dev/null", "is not replaced"),
    ] {
        let name = from;
        let error = copy(from, to, name).unwrap_err();
        assert!(error.to_string().contains(words), "{to}: {error}");
    }
    let missing = self::copy(&at("missing"), &at("x"), "missing", Limits::OF_HOSTS);
    let error = missing.sent.unwrap_err().to_string();
    assert!(
        error.ends_with("missing: there is no such file or directory"),
        "{error}"
    );
}

#[test]
fn an_empty_file_brings_its_mode() {
    let folder = tempfile::tempdir().unwrap();
    let (from, to) = (folder.path().join("from"), folder.path().join("to"));
    for (path, mode) in [(&from, 0o600), (&to, 0o644)] {
        fs::write(path, "").unwrap();
        fs::set_permissions(path, fs::Permissions::from_mode(mode)).unwrap();
    }
    copy(&from, &to, "from", Limits::OF_HOSTS).received.unwrap();
    assert_eq!(fs::metadata(to).unwrap().permissions().mode(), 0o100_600);
}

#[test]
fn a_file_replaces_a_link_but_not_a_folder() {
    let folder = tempfile::tempdir().unwrap();
    let at = |name: &str| folder.path().join(name);
    fs::create_dir_all(at("from")).unwrap();
    fs::create_dir_all(at("to/from/a")).unwrap();
    fs::write(at("from/a"), "new").unwrap();
    let error = copy(&at("from"), &at("to"), "from", Limits::OF_HOSTS).received;
    assert!(error.unwrap_err().to_string().contains("is a directory"));
    fs::remove_dir(at("to/from/a")).unwrap();
    fs::write(at("secret"), "untouched").unwrap();
    symlink("../../secret", at("to/from/a")).unwrap();
    copy(&at("from"), &at("to"), "from", Limits::OF_HOSTS)
        .received
        .unwrap();
    assert_eq!(fs::read(at("to/from/a")).unwrap(), b"new");
    assert!(!at("to/from/a").is_symlink());
    assert_eq!(fs::read(at("secret")).unwrap(), b"untouched");
}

#[test]
fn a_single_file_is_copied_from_a_reader_and_to_a_writer() {
    #[derive(Clone, Default)]
    struct Kept(Arc<Mutex<Vec<u8>>>);
    impl io::Write for Kept {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("f");
    let content = vec![9; 3 * CHUNK + 1];
    let reader = From::Reader(Box::new(io::Cursor::new(content.clone())));
    let to = To::Path {
        path: file.clone(),
        name: Vec::new(),
    };
    let outcome = copy_until(reader, to, Limits::OF_HOSTS, u64::MAX, Broken::Cancelled);
    outcome.received.unwrap();
    assert_eq!(fs::read(&file).unwrap(), content);

    let kept = Kept::default();
    let out = |from: &Path| {
        let to = To::Writer(Box::new(kept.clone()));
        let from = From::Path(from.to_owned());
        copy_until(from, to, Limits::OF_GUESTS, u64::MAX, Broken::Cancelled).received
    };
    out(&file).unwrap();
    assert_eq!(*kept.0.lock().unwrap(), content);
    out(Path::new("/proc/self/status")).unwrap();
    assert!(
        kept.0.lock().unwrap().ends_with(b"\n"),
        "files without a size are copied until their end"
    );
    assert!(
        out(folder.path())
            .unwrap_err()
            .to_string()
            .contains("a directory cannot")
    );
    let to = To::Path {
        path: folder.path().to_owned(),
        name: Vec::new(),
    };
    let reader = From::Reader(Box::new(io::empty()));
    let nameless = copy_until(reader, to, Limits::OF_HOSTS, u64::MAX, Broken::Cancelled);
    assert!(
        nameless
            .received
            .unwrap_err()
            .to_string()
            .contains("no name")
    );
}
