//! Records are stored data, so each version that a release has written must stay readable.
//!
//! `records/VERSION` is what [`history`] has left. To add the sample of a new version, run these tests with
//! `FP_WRITE_RECORD=VERSION`. Never change an existing sample.

use std::{
    env, fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use crate::{
    rules::{fork, lines, tree, write},
    trees::{self, ALL, Triple},
};

/// Two applies, and a third one that is interrupted after it has written `g`.
fn history() -> Triple {
    let triple = fork(&[("f", "1 2 3 4 5"), ("g", "1"), ("z/f", "1")]);
    write(&triple.source, &[("f", "first 2 3 4 5"), ("junk", "x")]);
    triple.apply(ALL);
    write(&triple.source, &[("f", "first 2 second 4 5")]);
    triple.apply(ALL);

    write(&triple.source, &[("g", "third"), ("z/new", "x")]);
    let remove = || fs::remove_dir_all(triple.target.join("z")).unwrap();
    triple.apply_around(ALL, remove).unwrap_err();
    write(&triple.target, &[("z/f", "1")]);
    triple
}

/// The directory of the record, as release 0.7.0 names it.
fn directory(triple: &Triple) -> PathBuf {
    let [from, to] = [&triple.source, &triple.target].map(|path| &path.as_os_str().as_bytes()[1..]);
    let name = blake3::hash(&[b"tree-1".as_slice(), b"source ", from, to].join(&0));
    trees::records(&triple.target).join(name.to_hex().as_str())
}

#[test]
fn the_record_of_each_version_is_found_and_read() {
    let samples = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/like_git/records");
    if let Ok(version) = env::var("FP_WRITE_RECORD") {
        let triple = history();
        trees::copy(&directory(&triple), &samples.join(version));
    }

    for sample in fs::read_dir(samples).unwrap() {
        let sample = sample.unwrap().path();
        let triple = history();
        fs::remove_dir_all(trees::records(&triple.target)).unwrap();
        trees::copy(&sample, &directory(&triple));

        // Without the record, `f` and `g` would conflict, and `junk` would come again.
        fs::remove_file(triple.target.join("junk")).unwrap();
        write(&triple.target, &[("f", "first 2 second 4 mine")]);
        write(&triple.source, &[("f", "last 2 second 4 5"), ("g", "last")]);
        assert_eq!(
            lines(&triple.apply(ALL)),
            ["merged f", "changed g", "added z/new"],
            "{sample:?}"
        );
        assert_eq!(
            trees::read(&triple.target),
            tree(&[
                ("f", "last 2 second 4 mine"),
                ("g", "last"),
                ("z/f", "1"),
                ("z/new", "x")
            ])
        );
    }
}

#[test]
fn a_record_of_a_newer_release_is_refused() {
    let triple = history();
    fs::write(directory(&triple).join("applied"), b"fpapply \xff").unwrap();
    let failure = triple.apply_around(ALL, || {}).unwrap_err();
    assert!(failure.message().contains("newer release"), "{failure:?}");
}
