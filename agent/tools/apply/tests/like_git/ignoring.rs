//! An apply and a patch leave out what Git ignores once the changes are in place.

use std::fs;

use proto::v1::ApplyOptions;

use crate::{
    rules::{fork, lines, write},
    trees::{self, Triple},
};

fn apply(triple: &Triple) -> Vec<String> {
    lines(&triple.apply(ApplyOptions::default()))
}

#[test]
fn the_merged_rules_decide() {
    let triple = fork(&[
        (".gitignore", "lib/ *.o *.a *.so"),
        ("d/.gitignore", "*.py"),
        ("d/f", "1"),
    ]);
    trees::git(&triple.target, &["init"], b"");
    write(&triple.target, &[(".gitignore", "lib/ *.o *.a mine *.so")]);
    fs::remove_file(triple.source.join("d/.gitignore")).unwrap();
    write(
        &triple.source,
        &[
            (".gitignore", "*.o *.a *.so .env"),
            (".env", "secret"),
            ("d/new.py", "x"),
            ("lib/util.py", "x"),
            ("mine", "x"),
            ("venv/.gitignore", "*"),
        ],
    );

    let report = apply(&triple);
    let written = Vec::from_iter(report.iter().filter(|line| !line.starts_with("ignored")));
    assert_eq!(
        written[..4],
        [
            "merged .gitignore",
            "deleted d/.gitignore",
            "added d/new.py",
            "added lib/util.py"
        ]
    );
    for path in [".env", "mine", "venv/.gitignore"] {
        assert!(!triple.target.join(path).exists(), "{path}");
    }
    assert!(!triple.apply(ApplyOptions::default()).written);
}

#[test]
fn a_nested_repository_has_its_own_rules() {
    let triple = fork(&[
        (".gitignore", "lib/"),
        ("part/.gitignore", "*.log"),
        ("part/kept.log", "1"),
    ]);
    trees::git(&triple.target, &["init"], b"");
    let part = triple.target.join("part");
    trees::git(&part, &["init", "--separate-git-dir=../.git/part"], b"");
    trees::git(&part, &["add", "--force", "."], b"");
    trees::git(&part, &["config", "core.excludesFile", "own-rules"], b"");
    write(&part, &[("own-rules", "private")]);
    write(
        &triple.source,
        &[
            ("lib/a", "x"),
            ("part/lib/a", "x"),
            ("part/kept.log", "2"),
            ("part/new.log", "x"),
            ("part/private", "x"),
        ],
    );

    assert_eq!(
        apply(&triple),
        [
            "ignored lib",
            "changed part/kept.log",
            "added part/lib/a",
            "ignored part/new.log",
            "ignored part/private"
        ]
    );
}

#[test]
fn a_patch_lacks_what_the_source_ignores() {
    for is_repository in [false, true] {
        let triple = fork(&[
            (".gitignore", "*.log"),
            ("main.py", "1"),
            ("tracked.log", "1"),
        ]);
        if is_repository {
            trees::git(&triple.source, &["init"], b"");
            trees::git(&triple.source, &["add", "--force", "."], b"");
        }
        write(
            &triple.source,
            &[
                (".gitignore", "*.log .env"),
                (".env", "secret"),
                ("main.py", "2"),
                ("tracked.log", "2"),
            ],
        );

        let patch = String::from_utf8(triple.patch().unwrap()).unwrap();
        assert!(
            patch.contains("b/main.py") && !patch.contains("secret"),
            "{patch}"
        );
        assert_eq!(patch.contains("b/tracked.log"), is_repository);
    }
}

/// Git before 2.38 has no option to accept such a repository, so run this with an old Git on the `PATH` too.
#[test]
fn root_can_ask_the_repository_of_another_user() {
    if !rustix::process::geteuid().is_root() {
        return eprintln!("skipped: only root can give a directory away");
    }
    let triple = fork(&[(".gitignore", "*.log")]);
    trees::git(&triple.target, &["init"], b"");
    for directory in [triple.target.join(".git"), triple.target.clone()] {
        std::os::unix::fs::chown(directory, Some(1234), None).unwrap();
    }

    write(&triple.source, &[("new", "x"), ("new.log", "x")]);
    assert_eq!(apply(&triple), ["added new", "ignored new.log"]);
}
