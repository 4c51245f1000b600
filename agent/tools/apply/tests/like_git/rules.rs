//! Repeated applies, interruptions, and hostile sources.

use std::{
    fs::{self, File, Permissions},
    os::unix::{
        fs::{PermissionsExt as _, symlink},
        net::UnixListener,
    },
    path::Path,
};

use proto::v1::{ApplyOptions, ApplyResponse, OnConflict};

use crate::trees::{self, ALL, Mode, Tree, Triple};

/// A word stands for a line.
pub fn tree(files: &[(&str, &str)]) -> Tree {
    let text =
        |words: &str| Vec::from_iter(words.split(' ').flat_map(|word| word.bytes().chain(*b"\n")));
    files
        .iter()
        .map(|(path, words)| (path.as_bytes().to_vec(), (Mode::File, text(words))))
        .collect()
}

pub fn write(root: &Path, files: &[(&str, &str)]) {
    trees::write(root, &tree(files));
}

/// A base, and a target and a source that are still like it.
pub fn fork(files: &[(&str, &str)]) -> Triple {
    Triple::new([&tree(files); 3])
}

pub fn lines(report: &ApplyResponse) -> Vec<String> {
    report
        .changes
        .iter()
        .map(|change| format!("{} {}", change.action, change.path))
        .collect()
}

#[test]
fn applying_again_brings_only_what_is_new() {
    let triple = fork(&[("f", "1 2 3 4 5"), ("back", "old")]);
    write(
        &triple.source,
        &[("f", "first 2 3 4 5"), ("unwanted", "x"), ("back", "new")],
    );
    assert_eq!(
        lines(&triple.apply(ALL)),
        ["changed back", "changed f", "added unwanted"]
    );
    assert_eq!(lines(&triple.apply(ALL)), [""; 0]);

    fs::remove_file(triple.target.join("unwanted")).unwrap();
    write(&triple.target, &[("f", "first 2 3 4 mine")]);
    write(&triple.source, &[("f", "second 2 3 4 5"), ("back", "old")]);
    let report = triple.apply(ALL);
    assert_eq!(
        trees::read(&triple.target),
        tree(&[("f", "second 2 3 4 mine"), ("back", "old")])
    );
    assert!(report.warnings[0].contains("unwanted"), "{report:?}");

    assert_eq!(
        lines(&triple.apply(ApplyOptions { again: true, ..ALL })),
        ["added unwanted"]
    );
}

#[test]
fn an_apply_that_was_discarded_comes_again() {
    let triple = fork(&[("f", "old")]);
    write(&triple.source, &[("f", "new"), ("d/g", "x")]);
    triple.apply(ALL);

    fs::remove_dir_all(&triple.target).unwrap();
    write(&triple.target, &[("f", "old")]);
    triple.apply(ALL);
    assert_eq!(trees::read(&triple.target), trees::read(&triple.source));
}

#[test]
fn the_last_apply_comes_again_if_only_that_was_discarded() {
    let triple = fork(&[("f", "1 2 3 4 5")]);
    write(&triple.source, &[("f", "first 2 3 4 5"), ("kept", "x")]);
    triple.apply(ALL);
    write(&triple.source, &[("f", "second 2 3 4 5")]);
    write(&triple.target, &[("f", "first 2 3 4 uncommitted")]);
    triple.apply(ALL);

    write(&triple.target, &[("f", "first 2 3 4 5")]);
    triple.apply(ALL);
    assert_eq!(trees::read(&triple.target), trees::read(&triple.source));
}

#[test]
fn applying_back_does_not_repeat_what_came_from_the_target() {
    let mut triple = fork(&[("f", "1 2 3 4 5")]);
    triple.in_vm = true;
    write(&triple.source, &[("f", "debug 2 3 4 5"), ("debug", "x")]);
    triple.apply(ALL);

    std::mem::swap(&mut triple.source, &mut triple.target);
    fs::remove_file(triple.target.join("debug")).unwrap();
    write(&triple.target, &[("f", "1 2 3 4 5")]);
    write(&triple.source, &[("f", "debug 2 3 4 work")]);
    triple.apply(ALL);
    assert_eq!(trees::read(&triple.target), tree(&[("f", "1 2 3 4 work")]));
}

#[test]
fn applying_back_after_a_discard_deletes_no_work() {
    for edited in ["1 2 3 4 other", "1 other 3 4 5"] {
        let mut triple = fork(&[("f", "1 2 3 4 5")]);
        triple.in_vm = true;
        write(&triple.source, &[("f", "work 2 3 4 5"), ("work", "x")]);
        triple.apply(ALL);
        fs::remove_file(triple.target.join("work")).unwrap();
        write(&triple.target, &[("f", edited)]);

        std::mem::swap(&mut triple.source, &mut triple.target);
        assert_eq!(lines(&triple.apply(ALL)), ["conflict f", "conflict work"]);
        triple.apply(ApplyOptions {
            on_conflict: OnConflict::Source.into(),
            ..ALL
        });
        assert_eq!(trees::read(&triple.target), trees::read(&triple.source));
    }
}

#[test]
fn the_source_can_rework_any_received_change_but_revert_none() {
    for (edited, expected) in [
        ("1 2 3 second 5", "conflict f"),
        ("first 2 3 second 5", "conflict f"),
        ("other words 2 3 second 5", "conflict f"),
        ("first-line 2 3 second 5", "changed f"),
        ("2 3 second 5 first line", "changed f"),
    ] {
        let mut triple = fork(&[("f", "1 2 3 4 5")]);
        triple.in_vm = true;
        for text in ["first line 2 3 4 5", "first line 2 3 second 5"] {
            write(&triple.source, &[("f", text)]);
            triple.apply(ALL);
        }

        write(&triple.target, &[("f", edited)]);
        std::mem::swap(&mut triple.source, &mut triple.target);
        assert_eq!(lines(&triple.apply(ALL)), [expected], "{edited}");
    }
}

#[test]
fn a_rejected_file_stays_out_until_again_and_again_forgets_nothing() {
    let triple = fork(&[("f", "1")]);
    write(
        &triple.source,
        &[("junk", "x"), ("short", "x"), ("long", "x")],
    );
    triple.apply(ALL);
    fs::remove_file(triple.target.join("junk")).unwrap();

    fs::remove_file(triple.source.join("short")).unwrap();
    assert_eq!(lines(&triple.apply(ALL)), ["deleted short"]);
    fs::remove_file(triple.source.join("long")).unwrap();
    assert_eq!(
        lines(&triple.apply(ApplyOptions {
            dry_run: true,
            again: true,
            ..ALL
        })),
        ["added junk", "deleted long"]
    );
    assert_eq!(lines(&triple.apply(ALL)), ["deleted long"]);
    assert_eq!(lines(&triple.apply(ALL)), [""; 0]);
}

#[test]
fn lines_that_the_target_has_reverted_or_moved_are_not_repeated() {
    for (edited, is_revert) in [("1 2 3 mine 5 6", true), ("1 2 3 4 5 new 6", false)] {
        let triple = fork(&[("f", "1 2 3 4 5 6")]);
        write(&triple.source, &[("f", "1 new 2 3 4 5 6")]);
        triple.apply(ALL);

        write(&triple.target, &[("f", edited)]);
        let warnings = triple.apply(ALL).warnings;
        assert_eq!(warnings.concat().contains("--again"), is_revert);
        assert_eq!(trees::read(&triple.target), tree(&[("f", edited)]));
    }
}

#[test]
fn again_keeps_track_of_a_text_that_the_target_has_edited_elsewhere() {
    let triple = fork(&[("f", "1 2 3 4")]);
    write(&triple.source, &[("f", "debug 2 3 4")]);
    triple.apply(ALL);

    write(&triple.target, &[("f", "debug 2 3 mine")]);
    write(&triple.source, &[("f", "1 2 3 4")]);
    triple.apply(ApplyOptions { again: true, ..ALL });
    assert_eq!(trees::read(&triple.target), tree(&[("f", "1 2 3 mine")]));
}

#[test]
fn markers_are_written_once_and_other_conflicts_stay_open() {
    let triple = fork(&[("f", "1 2 3"), ("gone", "x")]);
    write(
        &triple.target,
        &[("f", "1 same mine 3"), ("gone", "edited")],
    );
    write(&triple.source, &[("f", "1 same theirs 3")]);
    fs::remove_file(triple.source.join("gone")).unwrap();

    let markers = ApplyOptions {
        on_conflict: OnConflict::Markers.into(),
        ..ALL
    };
    assert_eq!(
        lines(&triple.apply(markers)),
        ["conflict f", "conflict gone"]
    );
    assert_eq!(
        lines(&triple.apply(markers)),
        ["conflict f", "conflict gone"]
    );
    let text = fs::read_to_string(triple.target.join("f")).unwrap();
    assert_eq!(
        text,
        "1\nsame\n<<<<<<< target\nmine\n=======\ntheirs\n>>>>>>> fork\n3\n"
    );
}

#[test]
fn an_edit_during_the_apply_is_a_conflict_that_changes_nothing() {
    for edited in ["changed", "deleted", "added", "directory/new"] {
        let triple = fork(&[("changed", "1"), ("deleted", "1"), ("directory/f", "1")]);
        fs::remove_dir_all(&triple.source).unwrap();
        write(&triple.source, &[("changed", "2"), ("added", "2")]);

        let report = triple
            .apply_around(ALL, || write(&triple.target, &[(edited, "3")]))
            .unwrap();
        assert_eq!((report.conflicts, report.written), (1, false), "{edited}");
        write(&triple.base, &[(edited, "3")]);
        assert_eq!(trees::read(&triple.target), trees::read(&triple.base));
    }
}

#[test]
fn nothing_is_written_through_a_link() {
    let triple = fork(&[("d/f", "1")]);
    let outside = triple.home.path().join("outside");
    write(
        &triple.source,
        &[("d/f", "2"), ("d/new", "2"), ("e/new", "2")],
    );

    // The directory becomes a link after the plan, and is one for the later applies.
    let swap = || {
        fs::rename(triple.target.join("d"), &outside).unwrap();
        symlink(&outside, triple.target.join("d")).unwrap();
    };
    assert!(!triple.apply_around(ALL, swap).unwrap().written);
    symlink(&outside, triple.target.join("e")).unwrap();
    for policy in [
        OnConflict::Unspecified,
        OnConflict::Markers,
        OnConflict::Source,
    ] {
        assert_eq!(
            triple
                .apply(ApplyOptions {
                    on_conflict: policy.into(),
                    ..ALL
                })
                .conflicts,
            2
        );
    }
    assert_eq!(trees::read(&outside), tree(&[("f", "1")]));
}

#[test]
fn a_hostile_source_gains_no_privilege() {
    let triple = fork(&[("old", "1")]);
    write(
        &triple.source,
        &[
            (".GIT/hooks/pre-commit", "x"),
            ("setuid", "x"),
            ("Old", "x"),
        ],
    );
    for name in ["setuid", "old"] {
        fs::set_permissions(triple.source.join(name), Permissions::from_mode(0o6777)).unwrap();
    }
    symlink("../.ssh/id_rsa", triple.source.join("link")).unwrap();
    UnixListener::bind(triple.source.join("socket")).unwrap();

    let report = triple.apply(ALL);
    assert_eq!(
        lines(&report),
        [
            "skipped .GIT",
            "added Old",
            "skipped link",
            "changed old",
            "added setuid",
            "skipped socket"
        ]
    );
    assert!(
        report.warnings[0].starts_with("old and Old would collide"),
        "{report:?}"
    );
    assert_eq!(fs::read_dir(&triple.target).unwrap().count(), 3);
    for name in ["setuid", "old"] {
        assert_eq!(
            triple
                .target
                .join(name)
                .metadata()
                .unwrap()
                .permissions()
                .mode()
                & 0o7777,
            0o755
        );
    }
}

#[test]
fn what_git_ignores_is_left_out_unless_it_is_tracked() {
    let triple = fork(&[(".gitignore", "build/ *.log"), ("tracked.log", "1")]);
    trees::git(&triple.target, &["init"], b"");
    trees::git(&triple.target, &["add", "--force", "."], b"");
    write(
        &triple.source,
        &[("build/a/b", "x"), (":new.log", "x"), ("tracked.log", "2")],
    );

    assert_eq!(
        lines(&triple.apply(ApplyOptions::default())),
        ["ignored :new.log", "ignored build", "changed tracked.log"]
    );
    assert_eq!(
        lines(&triple.apply(ALL)),
        ["added :new.log", "added build/a/b"]
    );
}

#[test]
fn a_commit_that_stops_halfway_is_completed_by_the_next() {
    let triple = fork(&[("a", "1 2 3"), ("z/f", "1")]);
    write(&triple.target, &[("a", "mine 2 3")]);
    write(&triple.source, &[("a", "theirs 2 3"), ("z/new", "x")]);

    // Nothing is at the path of the last write, so only its rename finds that the directory is gone.
    let markers = ApplyOptions {
        on_conflict: OnConflict::Markers.into(),
        ..ALL
    };
    let failure = triple
        .apply_around(markers, || {
            fs::remove_dir_all(triple.target.join("z")).unwrap()
        })
        .unwrap_err();
    assert!(
        failure
            .message()
            .contains("repeating the command completes it"),
        "{failure:?}"
    );

    let marked = fs::read(triple.target.join("a")).unwrap();
    assert_eq!(lines(&triple.apply(markers)), ["conflict a", "added z/new"]);
    assert_eq!(fs::read(triple.target.join("a")).unwrap(), marked);
    assert_eq!(trees::read(&triple.target).len(), 2);
}

#[test]
fn an_open_file_is_named() {
    let triple = fork(&[("db", "1")]);
    write(&triple.source, &[("db", "2")]);
    let _open = File::open(triple.target.join("db")).unwrap();

    let report = triple.apply(ApplyOptions {
        dry_run: true,
        ..ALL
    });
    assert!(
        report.warnings[0].contains(&format!("(process {}) has db open", std::process::id())),
        "{report:?}"
    );
    assert_eq!(trees::read(&triple.target), tree(&[("db", "1")]));
}
