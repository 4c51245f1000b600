//! Replays a real log of each release, and compares the resulting state with that of a released agent.
//!
//! A small cluster never writes a snapshot of its state, so its log is its data. If this test fails, a rule of `apply` has
//! changed for entries that are already stored. Put the change under the feature of the next release. Never replace a digest.
//!
//! A file in `tests/logs` has three paragraphs:
//!
//! 1. The `stateDigest` that `fpagent status` of 0.7.0 (or of the later release that wrote the log) printed at the end.
//! 2. The proposals that the release wrote, in hexadecimal, as `raft/examples/print_log.rs` prints them.
//! 3. The proposals that the agent which printed the digest added after its start.

// A panic in a helper is a test failure.
#![allow(clippy::unwrap_used)]

use std::{fs, path::Path};

use domain::{Actor, Migrate, Proposal, SecondCopies, State, Users, apply, check, codec, features};

struct Log {
    release: String,
    digest: String,
    written: String,
    added: String,
}

fn logs() -> Vec<Log> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/logs");
    let mut logs = Vec::new();
    for entry in fs::read_dir(directory).unwrap() {
        let path = entry.unwrap().path();
        let text = fs::read_to_string(&path).unwrap();
        let mut paragraphs = text.split("\n\n").map(str::to_owned);
        logs.push(Log {
            release: path.file_stem().unwrap().display().to_string(),
            digest: paragraphs.next().unwrap(),
            written: paragraphs.next().unwrap(),
            added: paragraphs.next().unwrap(),
        });
    }
    assert!(logs.len() >= 8, "the log of a release is missing");
    logs
}

fn replay(state: &mut State, proposals: &str) {
    for line in proposals.lines() {
        let byte = |at: usize| u8::from_str_radix(&line[at..at + 2], 16).unwrap();
        let record = Vec::from_iter((0..line.len()).step_by(2).map(byte));
        let _may_be_refused = apply(state, &codec::decode_proposal(&record).unwrap());
    }
}

#[test]
fn the_log_of_each_release_gives_the_same_state_as_before() {
    for log in logs() {
        let mut state = State::new();
        replay(&mut state, &log.written);
        replay(&mut state, &log.added);
        assert_eq!(codec::digest(&state), log.digest, "{}", log.release);
    }
}

/// An agent can write a snapshot of an old state, and does so in the newest format.
#[test]
fn a_snapshot_after_any_entry_changes_nothing() {
    for log in logs() {
        let mut state = State::new();
        for line in log.written.lines().chain(log.added.lines()) {
            replay(&mut state, line);
            state = codec::decode_state(&codec::encode_state(&state)).unwrap();
        }
        assert_eq!(codec::digest(&state), log.digest, "{}", log.release);
    }
}

fn migrated(state: &State, command: Migrate) -> State {
    let mut state = state.clone();
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: state.newest(),
        command: command.into(),
    };
    apply(&mut state, &proposal).unwrap();
    state
}

#[test]
fn a_migration_gives_what_the_upgrades_to_0_8_gave() {
    for log in logs() {
        let mut old = State::new();
        replay(&mut old, &log.written);
        let mut upgraded = old.clone();
        replay(&mut upgraded, &log.added);
        assert_eq!(old.needs_migration(), *log.release < *"0.8.0");

        let halfway = migrated(&old, Migrate { reaches_0_8: false });
        assert_eq!(halfway.features, upgraded.features, "{}", log.release);
        assert_eq!(
            (&halfway.vms, &halfway.snapshots),
            (&old.vms, &old.snapshots)
        );

        let mut restored = old.clone();
        restored.restore_backup(old.newest(), Users::Keep);
        upgraded.features.insert("release-0.8".to_owned());
        for state in [&migrated(&old, Migrate::CURRENT), &restored] {
            check(state).unwrap();
            assert_eq!(state.version, upgraded.version, "{}", log.release);
            assert_eq!(state.features, upgraded.features, "{}", log.release);
            assert_eq!(state.certificates, upgraded.certificates, "{}", log.release);
            assert_eq!(state.second_copies, SecondCopies::All, "{}", log.release);
        }
        assert!(features::supported().is_superset(&upgraded.features));
    }
}
