//! A change is carried whole, or is a conflict.

use std::{
    fs,
    os::unix::{fs::symlink, net::UnixListener},
};

use proto::v1::{ApplyOptions, OnConflict};

use crate::{
    rules::{fork, lines, tree, write},
    trees::{self, ALL},
};

pub fn with(policy: OnConflict) -> ApplyOptions {
    ApplyOptions {
        on_conflict: policy.into(),
        ..ApplyOptions::default()
    }
}

#[test]
fn a_directory_stays_if_its_replacement_is_left_out() {
    for is_link in [true, false] {
        let files = [("data/deep/table", "rows")];
        let triple = fork(&files);
        let data = triple.source.join("data");
        fs::remove_dir_all(&data).unwrap();
        if is_link {
            symlink("/moved", data).unwrap();
        } else {
            UnixListener::bind(data).unwrap();
        }

        for policy in [
            OnConflict::Unspecified,
            OnConflict::Markers,
            OnConflict::Source,
        ] {
            assert_eq!(lines(&triple.apply(with(policy))), ["conflict data/"]);
        }
        assert_eq!(
            lines(&triple.apply(with(OnConflict::Target))),
            ["skipped data/"]
        );
        assert_eq!(trees::read(&triple.target), tree(&files));
    }
}

#[test]
fn a_file_stays_if_it_has_moved_to_a_place_that_is_left_out() {
    for place in ["build/notes", ".git/notes"] {
        let triple = fork(&[
            (".gitignore", "build/"),
            ("d/notes", "precious"),
            ("old", "x"),
        ]);
        trees::git(&triple.target, &["init"], b"");
        fs::remove_dir_all(triple.source.join("d")).unwrap();
        fs::remove_file(triple.source.join("old")).unwrap();
        write(&triple.source, &[(place, "precious"), ("build/other", "y")]);

        assert!(triple.patch().unwrap_err().message().contains("d/notes"));
        assert_eq!(
            triple.apply(with(OnConflict::Markers)).conflicts,
            1,
            "{place}"
        );
        assert!(triple.target.join("d/notes").exists() && !triple.target.join("old").exists());
        assert_eq!(triple.apply(with(OnConflict::Source)).conflicts, 0);
        assert!(!triple.target.join("d").exists());
    }
}

#[test]
fn a_file_stays_if_it_was_edited_on_its_way_to_a_place_that_is_left_out() {
    for place in ["build/renamed", "notes/main", "mount/notes", "taken"] {
        let mut triple = fork(&[(".gitignore", "build/ notes/"), ("notes", "a b c d")]);
        trees::git(&triple.target, &["init"], b"");
        triple.mounts = vec!["mount"];
        fs::remove_file(triple.source.join("notes")).unwrap();
        write(&triple.source, &[(place, "a b c edited")]);
        write(&triple.target, &[("taken", "mine")]);

        let deletes = |patch: Vec<u8>| String::from_utf8(patch).unwrap().contains("deleted file");
        assert_eq!(triple.patch().is_ok_and(deletes), place == "taken");
        assert!(!triple.apply(ApplyOptions::default()).written, "{place}");
        triple.apply(with(OnConflict::Target));
        assert!(triple.target.join("notes").is_file(), "{place}");
    }
}

#[test]
fn no_other_change_passes_for_the_arrival_of_a_moved_file() {
    for (content, other) in [
        ("a b c d", ("example", "a b c d more")),
        ("a b c d", ("unrelated", "a b x y")),
        ("a b c d", ("link", "")),
        ("a", ("unrelated", "x")),
    ] {
        let triple = fork(&[
            (".gitignore", "local/"),
            ("env", content),
            ("example", "a b c d"),
        ]);
        trees::git(&triple.target, &["init"], b"");
        fs::remove_file(triple.source.join("env")).unwrap();
        write(
            &triple.source,
            &[("local/env", &format!("{content} more")), other],
        );
        if other.0 == "link" {
            symlink("local/env", triple.source.join("env")).unwrap();
        }

        assert!(triple.patch().is_err(), "{other:?}");
        let report = lines(&triple.apply(ApplyOptions::default()));
        assert!(report.contains(&"conflict env".into()), "{report:?}");
    }
}

#[test]
fn a_copy_in_an_ignored_place_does_not_stop_a_move_or_a_deletion() {
    let triple = fork(&[
        (".gitignore", "build/"),
        ("old", "a b c d"),
        ("short", "strict x"),
    ]);
    trees::git(&triple.target, &["init"], b"");
    for name in ["old", "short"] {
        fs::remove_file(triple.source.join(name)).unwrap();
    }
    write(
        &triple.source,
        &[
            ("new", "a b c edited"),
            ("build/old", "a b c d"),
            ("build/short", "strict y"),
        ],
    );

    triple.patch().unwrap();
    assert_eq!(
        lines(&triple.apply(ApplyOptions::default())),
        ["ignored build", "added new", "deleted old", "deleted short"]
    );
}

#[test]
fn deleting_a_part_of_what_was_received_is_a_conflict_on_the_way_back() {
    for edited in ["1 f g 2", "1 f g unrelated 2", "1 f g self.i(x) 2"] {
        let mut triple = fork(&[("code", "1 2")]);
        triple.in_vm = true;
        write(&triple.source, &[("code", "1 f g self.h() self.i() 2")]);
        triple.apply(ALL);

        write(&triple.target, &[("code", edited)]);
        std::mem::swap(&mut triple.source, &mut triple.target);
        assert_eq!(lines(&triple.apply(ALL)), ["conflict code"], "{edited}");
    }
}

#[test]
fn a_file_stays_if_the_target_refuses_its_new_name() {
    for policy in [OnConflict::Markers, OnConflict::Target] {
        let triple = fork(&[("old", "precious")]);
        fs::rename(triple.source.join("old"), triple.source.join("new")).unwrap();
        write(&triple.target, &[("new/mine", "x")]);

        triple.apply(with(policy));
        assert_eq!(
            trees::read(&triple.target),
            tree(&[("old", "precious"), ("new/mine", "x")])
        );
    }
}

#[test]
fn what_a_mount_hides_is_never_deleted() {
    let mut triple = fork(&[("uploads/old", "picture")]);
    write(&triple.source, &[("cache/received", "x")]);
    triple.apply(ALL);
    let files = trees::read(&triple.target);

    fs::remove_file(triple.source.join("uploads/old")).unwrap();
    fs::remove_file(triple.source.join("cache/received")).unwrap();
    triple.mounts = vec!["uploads", "cache"];
    assert_eq!(
        lines(&triple.apply(with(OnConflict::Source))),
        ["conflict cache", "conflict uploads"]
    );
    assert_eq!(
        lines(&triple.apply(with(OnConflict::Target))),
        ["skipped cache", "skipped uploads"]
    );
    assert!(triple.patch().unwrap_err().message().contains("mount"));

    triple.mounts = vec![""];
    assert!(
        triple
            .apply_around(ALL, || {})
            .unwrap_err()
            .message()
            .contains("mounts")
    );
    assert_eq!(trees::read(&triple.target), files);
}

#[test]
fn markers_are_a_conflict_until_they_are_resolved() {
    let triple = fork(&[("f", "1 2 3")]);
    write(&triple.target, &[("f", "mine 2 3")]);
    write(&triple.source, &[("f", "theirs 2 3")]);
    triple.apply(with(OnConflict::Markers));

    let marked = trees::read(&triple.target);
    write(&triple.source, &[("f", "theirs 2 later")]);
    for policy in [
        OnConflict::Unspecified,
        OnConflict::Markers,
        OnConflict::Source,
    ] {
        assert_eq!(lines(&triple.apply(with(policy))), ["conflict f"]);
    }
    assert_eq!(trees::read(&triple.target), marked);

    write(&triple.target, &[("f", "both 2 3")]);
    assert_eq!(lines(&triple.apply(ALL)), ["merged f"]);
    assert_eq!(trees::read(&triple.target), tree(&[("f", "both 2 later")]));
}
