//! Tests a power cut of all members at any moment. Everything acknowledged must be on the disks of a majority, every
//! log must open or be reported as damaged, and the members must continue from their disks.
//!
//! The writes of three members are recorded below the storage engine (`support::device`) and replayed up to a moment,
//! with a part of the writes that were not synced then. `FP_CUTS` sets the number of moments (default 12).

use std::{
    env,
    fs::{self, File},
    io::Write as _,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use futures::future::join_all;
use openraft::{EntryPayload, RaftLogReader as _};
use raft::log::{Identity, LogError, LogStore, sled::SledBackend};
use tempfile::TempDir;
use tokio::time::Instant;

use crate::support::{
    app::Ask,
    cluster::{Cluster, TIMEOUT, within},
    device::{Device, Luck, REPORTS, random},
};

const LIMIT: Duration = Duration::from_secs(240);
const MEMBERS: u64 = 3;
/// Number of proposed texts.
const TEXTS: u64 = 150;

/// The recorded workload: proposals through all members, while the leader stops and returns.
#[test]
#[ignore = "other tests run this test and record its writes"]
fn is_recorded() {
    let reported = Arc::new(Mutex::new(
        File::create(env::var(REPORTS).unwrap()).unwrap(),
    ));
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .unwrap();
    runtime.block_on(within(LIMIT, async {
        // A traced process is slow, so all timeouts are longer.
        let patient = |config: &mut raft::consensus::Config| {
            config.heartbeat *= 5;
            config.election.0 *= 5;
            config.election.1 *= 5;
        };
        let mut cluster = Cluster::of(MEMBERS, patient).await;
        for half in 0..2 {
            let writes = (0..4).map(|writer| {
                let (cluster, reported) = (&cluster, Arc::clone(&reported));
                async move {
                    for number in
                        (half * TEXTS / 2..(half + 1) * TEXTS / 2).filter(|n| n % 4 == writer)
                    {
                        let text =
                            format!("{number} {}", "x".repeat((number * 131 % 9_000) as usize));
                        cluster.write(writer % MEMBERS + 1, &text).await;
                        let line = format!("{number}\n");
                        reported.lock().unwrap().write_all(line.as_bytes()).unwrap();
                    }
                }
            });
            join_all(writes).await;
            if half == 0 {
                let leader = cluster.leader(1, &[]).await;
                cluster.stop(leader).await;
                cluster.leader(leader % MEMBERS + 1, &[leader]).await;
                cluster.start(leader, false).await;
            }
        }
        cluster.end().await;
    }));
}

/// A record, and the original folder of the members.
struct Recorded {
    device: Device,
    folder: PathBuf,
    /// The first moment at which a text had been acknowledged.
    first: usize,
}

fn record() -> Recorded {
    let device = Device::record("power_cut::is_recorded");
    let folder = device.folder_of("log/db").expect("no log was written");
    let first = device.reported.first().expect("no text was acknowledged").0;
    assert_eq!(device.reported.len() as u64, TEXTS);
    Recorded {
        device,
        folder,
        first,
    }
}

/// Returns the numbers of the texts in a member's log, in order.
async fn texts_of(folder: &Path, id: u64) -> Result<Vec<String>, LogError> {
    let identity = Identity {
        cluster_id: "test".into(),
        node_id: id,
    };
    let backend = SledBackend::open(&folder.join("log"), false)?;
    let (mut log, _guard) = LogStore::open(backend, &identity)?;
    let read = log.try_get_log_entries(..).await;
    let entries = read.map_err(|error| LogError::Damaged(error.to_string()))?;
    let mut texts = Vec::new();
    for entry in entries {
        let EntryPayload::Normal(batch) = entry.payload else {
            continue;
        };
        for proposal in &batch.0 {
            if let Ok(Ask::Text(_, text)) = domain::codec::decode(proposal, 1 << 24) {
                texts.push(text.split(' ').next().unwrap().to_owned());
            }
        }
    }
    Ok(texts)
}

/// Checks the disks after a cut. Returns a description of the first error.
async fn wrong_after(
    recorded: &Recorded,
    cut: usize,
    luck: Luck,
    random: &mut impl FnMut(u64) -> u64,
) -> Option<String> {
    let work = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let Recorded { device, folder, .. } = recorded;
    device.restore(folder, work.path(), cut, luck, random);
    let mut held = Vec::new();
    for id in 1..=MEMBERS {
        match texts_of(&work.path().join(id.to_string()), id).await {
            Ok(texts) => held.push(texts),
            Err(error) => return Some(format!("the log of {id} cannot be opened: {error:?}")),
        }
    }
    let answered = device.reported.iter().filter(|(at, _)| *at < cut);
    for (_, text) in answered {
        let holders = held.iter().filter(|texts| texts.contains(text)).count();
        if holders <= held.len() / 2 {
            return Some(format!(
                "{text} was acknowledged, but only {holders} members have it"
            ));
        }
    }
    None
}

/// Checks `cuts` random moments. Returns the first error.
async fn inspect(recorded: &Recorded, cuts: u64) -> Option<String> {
    let mut random = random(7);
    for _ in 0..cuts {
        let span = (recorded.device.end - recorded.first) as u64;
        let cut = recorded.first + random(span + 1) as usize;
        for luck in [Luck::Nothing, Luck::Everything, Luck::Any, Luck::Any] {
            if let Some(wrong) = wrong_after(recorded, cut, luck, &mut random).await {
                return Some(format!("cut at line {cut}, {luck:?} is kept: {wrong}"));
            }
        }
    }
    None
}

fn cuts() -> u64 {
    env::var("FP_CUTS").map_or(12, |cuts| cuts.parse().unwrap())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_was_answered_is_on_a_majority_of_the_disks() {
    let recorded = record();
    let wrong = inspect(&recorded, cuts()).await;
    assert_eq!(wrong, None);
}

/// Starts the members themselves from the content of their disks.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_members_go_on_from_what_their_disks_hold() {
    within(LIMIT, async {
        let recorded = record();
        let Recorded {
            device,
            folder,
            first,
        } = &recorded;
        let mut random = random(11);
        for round in 1..=4 {
            let cut = first + (device.end - first) * round / 4;
            let work = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
            device.restore(folder, work.path(), cut, Luck::Any, &mut random);
            let cluster = Cluster::back(work, MEMBERS, |_| {}).await;
            cluster.write(2, "goes on").await;
            for id in cluster.ids() {
                let handle = cluster.handle(id);
                let barrier = handle.read_barrier(Instant::now() + TIMEOUT);
                barrier.await.unwrap();
                let texts = cluster.texts(id);
                let has = |number: &str| {
                    let is_it = |text: &String| text.split(' ').next() == Some(number);
                    texts.list.iter().any(is_it)
                };
                for (at, text) in &device.reported {
                    assert!(*at >= cut || has(text), "node {id} lacks {text}");
                }
            }
            cluster.end().await;
        }
    })
    .await;
}

/// A log damaged by the disk must fail to open or to be read, or contain everything that was written. `log_end` tests
/// the newest writes more thoroughly.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_the_disk_damaged_is_recognised() {
    let recorded = record();
    let Recorded { device, folder, .. } = &recorded;
    let mut random = random(13);
    let whole = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    device.restore(
        folder,
        whole.path(),
        device.end,
        Luck::Everything,
        &mut random,
    );
    let expected = texts_of(&whole.path().join("1"), 1).await.unwrap();
    let mut refused = 0;
    for _ in 0..cuts() {
        let work = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        device.restore(
            folder,
            work.path(),
            device.end,
            Luck::Everything,
            &mut random,
        );
        let log = work.path().join("1");
        let db = log.join("log/db");
        let mut content = fs::read(&db).unwrap();
        // Overwrite a sector that is in use.
        let used: Vec<usize> = (0..content.len() / 512)
            .filter(|sector| content[sector * 512..][..512].iter().any(|byte| *byte != 0))
            .collect();
        let sector = used[random(used.len() as u64) as usize];
        for byte in &mut content[sector * 512..][..512] {
            *byte ^= 0x55;
        }
        fs::write(&db, content).unwrap();
        match texts_of(&log, 1).await {
            Ok(texts) => assert_eq!(texts, expected, "sector {sector}"),
            Err(error) => {
                refused += 1;
                assert!(error.chain().contains("log"), "{error}");
            }
        }
    }
    println!("{refused} logs are refused");
    assert!(refused > 0);
}

/// Checks the tests themselves: they must detect a log that is never synced.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_log_that_does_not_sync_is_found() {
    let mut recorded = record();
    recorded.device.forget_syncs();
    let wrong = inspect(&recorded, cuts()).await;
    println!("{wrong:?}");
    assert!(wrong.is_some());
}
