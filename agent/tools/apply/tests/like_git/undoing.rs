//! A local apply can be taken back.

use std::fs;

use proto::v1::{ApplyOptions, OnConflict};

use crate::{
    random,
    rules::{fork, lines, tree, write},
    trees::{self, ALL, Triple},
    whole::with,
};

#[test]
fn an_undo_restores_random_trees_without_the_source() {
    for seed in 0..60 {
        let [base, target, source] = random::triple(seed);
        let triple = Triple::new([&base, &target, &source]);
        let policy = [OnConflict::Source, OnConflict::Markers][seed as usize % 2];
        let report = triple.apply(ApplyOptions {
            on_conflict: policy.into(),
            ..ALL
        });

        fs::remove_dir_all(&triple.source).unwrap();
        assert_eq!(triple.undo(ALL).is_ok(), report.written, "seed {seed}");
        assert_eq!(trees::read(&triple.target), target, "seed {seed}");
    }
}

#[test]
fn undos_go_back_apply_by_apply_and_keep_later_edits() {
    let triple = fork(&[("f", "1 2 3 4"), ("binary", "\0 1")]);
    for (text, binary) in [("first 2 3 4", "\0 2"), ("second 2 3 4", "\0 3")] {
        write(
            &triple.source,
            &[("f", text), ("binary", binary), ("d/new", "x")],
        );
        triple.apply(ALL);
    }
    write(
        &triple.target,
        &[("f", "second 2 3 mine"), ("d/new", "edited")],
    );

    assert_eq!(
        lines(&triple.undo(ALL).unwrap()),
        ["changed binary", "merged f"]
    );
    assert_eq!(
        lines(&triple.undo(ALL).unwrap()),
        ["changed binary", "conflict d/new", "merged f"]
    );
    triple.undo(with(OnConflict::Source)).unwrap();
    assert_eq!(
        trees::read(&triple.target),
        tree(&[("f", "1 2 3 mine"), ("binary", "\0 1")])
    );
    assert!(!triple.target.join("d").exists());
    assert!(triple.undo(ALL).unwrap_err().message().contains("no apply"));

    assert_eq!(
        lines(&triple.apply(ALL)),
        ["changed binary", "added d/new", "merged f"]
    );
}

#[test]
fn an_interrupted_apply_can_be_taken_back() {
    let triple = fork(&[("a", "\0 1"), ("z/f", "1")]);
    write(&triple.source, &[("a", "\0 2"), ("z/new", "x")]);
    let remove = || fs::remove_dir_all(triple.target.join("z")).unwrap();
    triple.apply_around(ALL, remove).unwrap_err();

    assert_eq!(lines(&triple.undo(ALL).unwrap()), ["changed a"]);
    assert_eq!(trees::read(&triple.target), tree(&[("a", "\0 1")]));
}

#[test]
fn a_file_returns_if_its_replacement_by_a_directory_was_interrupted() {
    for is_repeated in [false, true] {
        let triple = fork(&[("stop/kept", "x"), ("z", "old")]);
        fs::remove_file(triple.source.join("z")).unwrap();
        write(&triple.source, &[("stop/new", "x"), ("z/f", "new")]);
        write(&triple.target, &[("z", "my only copy")]);
        let before = trees::read(&triple.target);

        let stop = triple.target.join("stop");
        let away = triple.home.path().join("away");
        let theirs = with(OnConflict::Source);
        triple
            .apply_around(theirs, || fs::rename(&stop, &away).unwrap())
            .unwrap_err();
        fs::rename(&away, &stop).unwrap();
        assert!(!triple.target.join("z").exists());

        if is_repeated {
            triple.apply(theirs);
            assert_eq!(trees::read(&triple.target), trees::read(&triple.source));
            triple.undo(ALL).unwrap();
        }
        if !triple.target.join("z").is_file() {
            triple.undo(ALL).unwrap();
        }
        assert_eq!(trees::read(&triple.target), before);
    }
}
