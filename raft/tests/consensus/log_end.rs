//! Tests the end of a member's log. After a power cut at any moment, the log must open with everything that was on the
//! disk. If the disk loses some of this data later, opening the log must report it.
//!
//! A test records the writes below a log while entries are appended, truncated and purged, and votes are given. The
//! record is then cut off, and its newest synced writes are damaged or removed. `FP_CUTS` sets the number of
//! repetitions (default 24).

use std::{
    env,
    fs::{self, File},
    io::Write as _,
    ops::Range,
    path::{Path, PathBuf},
};

use bytes::Bytes;
use openraft::{
    EntryPayload, RaftLogReader as _,
    storage::{RaftLogStorage as _, RaftLogStorageExt as _},
};
use raft::{
    log::{Identity, LogError, LogGuard, LogStore, Mark, sled::SledBackend},
    types::{Batch, Entry, LogId, Vote, log_id},
};

use crate::support::device::{Device, Luck, REPORTS, random};
use tempfile::TempDir;

/// Number of recorded changes, and of changes between two restarts of the log.
const CHANGES: u64 = 240;
const CLOSED: u64 = 30;

fn open(dir: &Path, create: bool) -> Result<(LogStore, LogGuard), LogError> {
    let identity = Identity {
        cluster_id: "test".into(),
        node_id: 1,
    };
    LogStore::open(SledBackend::open(dir, create)?, &identity)
}

/// Content of a log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Held {
    vote: (u64, u64),
    last: (u64, u64),
    purged: u64,
}

impl Held {
    async fn by(log: &mut LogStore) -> Self {
        let vote = log.read_vote().await.unwrap().unwrap_or(Vote::new(0, 0));
        let state = log.get_log_state().await.unwrap();
        Self {
            vote: (vote.leader_id.term, vote.leader_id.node_id),
            last: state.last_log_id.map_or((0, 0), position),
            purged: state.last_purged_log_id.map_or(0, |id| id.index),
        }
    }

    async fn found(dir: &Path) -> Result<Self, LogError> {
        let (mut log, _guard) = open(dir, false)?;
        Ok(Self::by(&mut log).await)
    }

    fn line(&self, what: &str) -> String {
        let Self { vote, last, purged } = self;
        format!(
            "{what} {} {} {} {} {purged}\n",
            vote.0, vote.1, last.0, last.1
        )
    }

    /// Parses a reported line: the kind of the next change, and the content of the disk before it.
    fn parse_line(line: &str) -> (&str, Self) {
        let (what, numbers) = line.split_once(' ').unwrap();
        let numbers: Vec<u64> = numbers.split(' ').map(|n| n.parse().unwrap()).collect();
        let held = Self {
            vote: (numbers[0], numbers[1]),
            last: (numbers[2], numbers[3]),
            purged: numbers[4],
        };
        (what, held)
    }
}

/// Returns term and index.
fn position(id: LogId) -> (u64, u64) {
    (id.leader_id.term, id.index)
}

#[tokio::test]
#[ignore = "other tests run this test and record its writes"]
async fn is_recorded() {
    let dir = tempfile::tempdir().unwrap().keep().join("log");
    let mut reported = File::create(env::var(REPORTS).unwrap()).unwrap();
    let mut random = random(3);
    let mut opened = open(&dir, true).unwrap();
    opened.0.save_vote(&Vote::new(1, 1)).await.unwrap();
    for change in 1..=CHANGES {
        let log = &mut opened.0;
        let held = Held::by(log).await;
        let id = |index| log_id(held.vote.0, held.vote.1, index);
        let what = match random(12) {
            _ if change % CLOSED == 0 => "close",
            0 => "vote",
            1 if held.last.1 > held.purged + 4 => "truncate",
            2 if held.last.1 > held.purged + 30 => "purge",
            _ => "append",
        };
        reported.write_all(held.line(what).as_bytes()).unwrap();
        match what {
            "vote" => {
                let vote = Vote::new(held.vote.0 + random(2), 2 + random(7));
                if held.vote < (vote.leader_id.term, vote.leader_id.node_id) {
                    log.save_vote(&vote).await.unwrap();
                }
            }
            "truncate" => {
                // Only a new leader truncates a log.
                let vote = Vote::new(held.vote.0 + 1, 1);
                log.save_vote(&vote).await.unwrap();
                let from = held.last.1 - random(4);
                log.truncate_after(Some(id(from - 1))).await.unwrap();
            }
            "purge" => {
                let entries = log.limited_get_log_entries(held.purged + 20, u64::MAX);
                let purged = entries.await.unwrap()[0].log_id;
                log.purge(purged).await.unwrap();
            }
            "append" => {
                let first = match held.last {
                    (0, 0) => 0,
                    (_, last) => last + 1,
                };
                let entries = (first..=first + random(3)).map(|index| Entry {
                    log_id: id(index),
                    payload: EntryPayload::Normal(Batch(vec![Bytes::from(vec![
                        b'x';
                        random(9_000)
                            as usize
                    ])])),
                });
                let entries: Vec<_> = entries.collect();
                log.blocking_append(entries).await.unwrap();
                log.durable().all().await.unwrap();
            }
            _ => {
                drop(opened);
                opened = open(&dir, false).unwrap();
                let held = Held::by(&mut opened.0).await;
                reported.write_all(held.line("closed").as_bytes()).unwrap();
            }
        }
    }
    let held = Held::by(&mut opened.0).await;
    drop(opened);
    reported.write_all(held.line("end").as_bytes()).unwrap();
}

struct Recorded {
    device: Device,
    /// Original folder of the log.
    dir: PathBuf,
    random: Box<dyn FnMut(u64) -> u64>,
}

impl Recorded {
    fn new() -> Self {
        let device = Device::record("log_end::is_recorded");
        let dir = device.folder("log");
        Self {
            device,
            dir,
            random: Box::new(random(5)),
        }
    }

    /// Returns a random moment after the first report.
    fn moment(&mut self) -> usize {
        let first = self.device.reported[0].0 + 1;
        first + (self.random)((self.device.end - first) as u64) as usize
    }

    /// Restores the log as the disk has it after a cut.
    fn after(&mut self, cut: usize, luck: Luck) -> TempDir {
        let work = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        self.device
            .restore(&self.dir, work.path(), cut, luck, &mut self.random);
        work
    }

    /// Returns the last report before a moment.
    fn parse_line(&self, cut: usize) -> (&str, Held) {
        let reported = self.device.reported.iter().rev();
        let line = reported.clone().find(|(at, _)| *at < cut).unwrap();
        Held::parse_line(&line.1)
    }
}

fn times() -> u64 {
    env::var("FP_CUTS").map_or(24, |cuts| cuts.parse().unwrap())
}

/// Checks a log after a cut. Returns a description of the first error.
async fn wrong_after(recorded: &mut Recorded, cut: usize, luck: Luck) -> Option<String> {
    let work = recorded.after(cut, luck);
    let (what, reported) = recorded.parse_line(cut);
    let found = match Held::found(work.path()).await {
        Ok(found) => found,
        Err(error) => return Some(format!("after {reported:?}, in {what}: {}", error.chain())),
    };
    // The change in progress may have been completed.
    let has = found.vote >= reported.vote
        && found.purged >= reported.purged
        && (found.last.1 >= reported.last.1 || what == "truncate");
    (!has).then(|| format!("reported {reported:?}, then {what}; found {found:?}"))
}

#[tokio::test]
async fn a_log_that_was_cut_off_anywhere_opens_with_what_was_told() {
    let mut recorded = Recorded::new();
    for _ in 0..times() {
        let cut = recorded.moment();
        for luck in [Luck::Nothing, Luck::Everything, Luck::Any] {
            let wrong = wrong_after(&mut recorded, cut, luck).await;
            assert_eq!(wrong, None, "cut at line {cut}, {luck:?} is kept");
        }
    }
}

/// Damages one of the newest durable writes of a log, or removes some of them.
fn damage(recorded: &mut Recorded, cut: usize, to: &Path) -> String {
    let db = recorded.dir.join("db");
    let sure = recorded.device.sure(&db, cut);
    let newest = (recorded.random)(8.min(sure.len() as u64)) as usize;
    let (how, content) = match (recorded.random)(3) {
        0 => {
            let mut content = fs::read(to.join("db")).unwrap();
            let Range { start, end } = sure[newest].clone();
            let at = start + (recorded.random)((end - start) as u64) as usize;
            // The file may have been truncated since.
            if let Some(byte) = content.get_mut(at) {
                *byte ^= 1 << (recorded.random)(8);
            }
            (format!("byte {at} of write {newest} is another"), content)
        }
        kind => {
            let lost = match kind {
                1 => newest..newest + 1,
                _ => 0..newest + 1,
            };
            let content = recorded.device.without(&db, cut, &lost);
            (format!("writes {lost:?} are lost"), content)
        }
    };
    fs::write(to.join("db"), content).unwrap();
    how
}

/// A damaged log is either refused or contains everything that its mark names. The mark always names the last vote. It
/// names the last entry if the log was closed, and otherwise this entry or an earlier one.
#[tokio::test]
async fn what_the_disk_lost_is_missed() {
    let mut recorded = Recorded::new();
    let (mut refused, mut ends) = (0, 0);
    for round in 0..3 * times() {
        let closed: Vec<usize> = recorded.closed();
        let cut = match round % 2 {
            0 => closed[(recorded.random)(closed.len() as u64) as usize],
            _ => recorded.moment(),
        };
        let work = recorded.after(cut, Luck::Nothing);
        let mark = Mark::read(&SledBackend::open(work.path(), false).unwrap()).unwrap();
        let marked = mark.last.map_or((0, 0), position);
        let (_, reported) = recorded.parse_line(cut);
        if round % 2 == 0 {
            assert_eq!(
                marked, reported.last,
                "the mark of a closed log names its last entry"
            );
        }
        let work = recorded.after(cut, Luck::Nothing);
        let how = damage(&mut recorded, cut, work.path());
        match Held::found(work.path()).await {
            Ok(found) => {
                let has = found.vote >= reported.vote && found.last >= marked;
                assert!(has, "cut at line {cut}, {how}: {reported:?}, {found:?}");
            }
            Err(error) => {
                refused += 1;
                let error = error.chain();
                let named = ["its end is missing", "it has fallen back", "its vote is"];
                ends += u64::from(named.iter().any(|name| error.contains(name)));
            }
        }
    }
    println!("{refused} logs are refused, {ends} of them because of the mark");
    assert!(ends > 0);
}

impl Recorded {
    /// Returns the moments just after the log was closed.
    fn closed(&self) -> Vec<usize> {
        let reported = self.device.reported.iter();
        let closed =
            reported.filter(|(_, line)| ["closed", "end"].contains(&Held::parse_line(line).0));
        closed.map(|(at, _)| at + 1).collect()
    }
}
