//! Tests recovery from the data of one member after the loss of a majority.

use std::{
    collections::BTreeSet,
    ops::Range,
    path::{Path, PathBuf},
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::Bytes;
use proto::peer::{ReadIndexRequest, raft_service_client::RaftServiceClient};
use raft::{
    consensus::{
        App as _, BeginError, Config, StartError,
        offline::{StoredMember, begin, begin_on, inspect},
    },
    log::{Identity, Key, LogBackend, LogError, sled::SledBackend},
};
use tonic::Code;

use crate::support::{
    app::TextApp,
    cluster::{Cluster, usual_config, within},
};

const LIMIT: Duration = Duration::from_secs(60);

/// Takes snapshots often, so that they contain most of the state.
fn often_snapshots(config: &mut Config) {
    config.snapshot_every = 5;
    config.keep_entries = 1;
}

fn identity(cluster: &str, node_id: u64) -> Identity {
    Identity {
        cluster_id: cluster.into(),
        node_id,
    }
}

fn held(dir: &Path, cluster: &str, node: u64) -> StoredMember<TextApp> {
    inspect(dir, &identity(cluster, node)).unwrap()
}

/// Creates a cluster of three members with some texts and stops it. Also returns the texts and the folder for the
/// recovered first member.
async fn stopped(tune: fn(&mut Config)) -> (Cluster, Vec<String>, PathBuf) {
    let mut cluster = Cluster::of(3, tune).await;
    let texts: Vec<String> = (0..20).map(|number| format!("text {number}")).collect();
    for text in &texts {
        cluster.write(1, text).await;
    }
    for id in 1..=3 {
        cluster.until_text(id, "text 19").await;
    }
    for id in 1..=3 {
        cluster.stop(id).await;
    }
    let anew = cluster.dir(1).with_extension("anew");
    (cluster, texts, anew)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_goes_on_alone_and_those_of_before_cannot_reach_it() {
    for tune in [usual_config, often_snapshots] {
        within(LIMIT, continues_alone(tune)).await;
    }
}

async fn continues_alone(tune: fn(&mut Config)) {
    let (mut cluster, texts, anew) = stopped(tune).await;
    let found = held(&cluster.dir(1), "test", 1);
    assert_eq!(found.app.view().list, texts);
    assert_eq!(found.voters, BTreeSet::from([1, 2, 3]));
    assert!(found.last.index >= 20 && found.committed <= found.last.index);
    assert!(found.term >= found.last.term);
    begin(
        &anew,
        &identity("anew", 1),
        found.last,
        &TextApp::snapshot(&found.app.view()),
    )
    .unwrap();

    cluster.start_in(1, false, "anew", anew.clone()).await;
    cluster.leader(1, &[]).await;
    assert_eq!(cluster.handle(1).status().voters, BTreeSet::from([1]));
    assert_eq!(cluster.texts(1).list, texts);
    assert!(cluster.handle(1).status().applied > found.last.index);
    cluster.write(1, "anew").await;

    // The other members start again and form a majority of their own. No data may pass between them and the recovered
    // member, in either direction.
    for id in [2, 3] {
        cluster.start(id, false).await;
    }
    cluster.leader(2, &[1]).await;
    cluster.write(2, "stale").await;
    cluster.until_text(3, "stale").await;
    let channel = cluster.dialer().channel(1).await.unwrap();
    let ask = ReadIndexRequest {
        cluster_id: "test".into(),
        target: 1,
    };
    let refused = RaftServiceClient::new(channel).read_index(ask).await;
    assert_eq!(refused.unwrap_err().code(), Code::FailedPrecondition);
    cluster.write(1, "still alone").await;
    assert!(!cluster.texts(1).list.contains(&"stale".to_owned()));
    assert!(!cluster.texts(3).list.contains(&"anew".to_owned()));

    // One of the old members joins the recovered cluster with an empty folder, and so does a new node.
    cluster.stop(2).await;
    cluster.stop(3).await;
    let followed = cluster.dir(2).with_extension("anew");
    cluster.start_in(2, true, "anew", followed).await;
    let joined = cluster.dir(4);
    cluster.start_in(4, true, "anew", joined).await;
    cluster.set_members(1, &[1, 2, 4]).await;
    let all = |status: &raft::consensus::Status| {
        !status.changing && status.voters == BTreeSet::from([1, 2, 4])
    };
    cluster.until_status(1, "all vote", all).await;
    cluster.write(4, "together").await;
    for id in [1, 2, 4] {
        cluster.until_text(id, "together").await;
        assert_eq!(cluster.texts(id).list[..20], texts[..]);
    }
    // The recovered log must also work after a restart.
    cluster.stop(1).await;
    cluster.start_in(1, false, "anew", anew).await;
    cluster.until_text(1, "together").await;
    cluster.end().await;
}

/// A storage engine whose disk fails after a number of writes.
struct CutOff {
    engine: SledBackend,
    left: AtomicUsize,
}

impl CutOff {
    fn pass(&self) -> Result<(), LogError> {
        let left = |left: usize| left.checked_sub(1);
        match self
            .left
            .try_update(Ordering::Relaxed, Ordering::Relaxed, left)
        {
            Ok(_) => Ok(()),
            Err(_) => Err(LogError::io("written", std::io::Error::other("no disk"))),
        }
    }
}

impl LogBackend for CutOff {
    fn append(&self, records: &[(u64, Bytes)]) -> Result<(), LogError> {
        self.pass()?;
        self.engine.append(records)
    }

    fn read(&self, range: Range<u64>, max: usize) -> Result<Vec<(u64, Bytes)>, LogError> {
        self.engine.read(range, max)
    }

    fn truncate(&self, from: u64) -> Result<(), LogError> {
        self.pass()?;
        self.engine.truncate(from)
    }

    fn remove_upto(&self, index: u64, limit: usize) -> Result<bool, LogError> {
        self.pass()?;
        self.engine.remove_upto(index, limit)
    }

    fn put(&self, key: Key, value: &[u8]) -> Result<(), LogError> {
        self.pass()?;
        self.engine.put(key, value)
    }

    fn get(&self, key: Key) -> Result<Option<Vec<u8>>, LogError> {
        self.engine.get(key)
    }

    fn flush(&self) -> Result<(), LogError> {
        self.pass()?;
        self.engine.flush()
    }

    fn sync(&self) -> Result<(), LogError> {
        self.pass()?;
        self.engine.sync()
    }

    fn mark(&self, value: &[u8]) -> Result<(), LogError> {
        self.pass()?;
        self.engine.mark(value)
    }

    fn marked(&self) -> Result<Vec<u8>, LogError> {
        self.engine.marked()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn what_is_cut_off_anywhere_leaves_the_log_of_before_as_it_was() {
    within(LIMIT, async {
        let (mut cluster, texts, anew) = stopped(usual_config).await;
        let before = held(&cluster.dir(1), "test", 1);
        let state = TextApp::snapshot(&before.app.view());
        let mut cuts = 0;
        loop {
            let folder = anew.with_extension(cuts.to_string());
            let made = begin_on(&folder, &identity("anew", 1), before.last, &state, |path| {
                Ok(CutOff {
                    engine: SledBackend::open(path, true)?,
                    left: AtomicUsize::new(cuts),
                })
            });
            match made {
                Ok(()) => break,
                Err(BeginError::Log(LogError::Io { .. })) => cuts += 1,
                Err(other) => panic!("{other:?}"),
            }
            let after = held(&cluster.dir(1), "test", 1);
            assert_eq!((after.last, after.term), (before.last, before.term));
        }
        assert_eq!(
            cuts, 5,
            "creating the log takes three values, a sync and a mark"
        );
        // The old members continue as if no recovery had been attempted.
        for id in [1, 2] {
            cluster.start(id, false).await;
        }
        cluster.write(1, "as before").await;
        assert_eq!(cluster.texts(1).list[..20], texts[..]);
        cluster.end().await;
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nothing_is_made_of_a_log_that_is_lost_damaged_or_anothers() {
    within(LIMIT, async {
        let (cluster, _, anew) = stopped(usual_config).await;
        let failed = |dir: &Path, cluster: &str| {
            let looked = inspect::<TextApp>(dir, &identity(cluster, 1));
            match looked.map(|held| held.last) {
                Err(StartError::Log(error)) => error,
                other => panic!("{other:?}"),
            }
        };
        let dir = cluster.dir(1);
        assert!(matches!(failed(&anew, "test"), LogError::Missing(_)));
        assert!(matches!(failed(&dir, "anew"), LogError::Foreign { .. }));
        let log = SledBackend::open(&dir.join("log"), false).unwrap();
        let tail = log.read(10..u64::MAX, usize::MAX).unwrap();
        log.truncate(8).unwrap();
        log.append(&tail).unwrap();
        drop(log);
        assert!(matches!(failed(&dir, "test"), LogError::Damaged(_)));
        // An existing log is not replaced.
        let found = held(&cluster.dir(2), "test", 2);
        let again = begin(&cluster.dir(2), &identity("test", 2), found.last, b"");
        assert!(matches!(again, Err(BeginError::Log(LogError::Exists(_)))));
        cluster.end().await;
    })
    .await;
}
