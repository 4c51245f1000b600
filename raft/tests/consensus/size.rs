//! Tests that the disk space of the log and the snapshots does not grow with the number of entries ever written.

use std::{fs, io, os::unix::fs::MetadataExt as _, path::Path, sync::Arc, time::Duration};

use domain::{Actor, ClusterId, Command, Found, LabelNode, Labels, Proposal};
use futures::future::join_all;
use raft::node::{self, DialError, Dialer, Handle};
use tempfile::TempDir;
use tokio::time::Instant;
use tonic::transport::Channel;

/// Total number of entries, and number of entries between two measurements.
const ENTRIES: u64 = 10_000;
const STEP: u64 = 500;
/// Number of concurrent writers. With more of them, several proposals would share an entry.
const SIDE_BY_SIDE: u64 = 2;
/// Allowed ratio of the largest size in the second half to that in the first. The sizes vary because the log is purged
/// at other times than it is measured.
const MAX_GROWTH: f64 = 1.25;

/// A dialer for a cluster with a single member.
struct Alone;

#[async_trait::async_trait]
impl Dialer for Alone {
    async fn channel(&self, node: u64) -> Result<Channel, DialError> {
        Err(DialError {
            node,
            source: "there is no other member".into(),
        })
    }
}

async fn propose(node: &Handle, command: Command) {
    let proposal = Proposal {
        request: None,
        by: Actor::cluster(),
        now: 1,
        command,
    };
    let deadline = Instant::now() + Duration::from_secs(20);
    node.propose(&proposal, deadline).await.unwrap().unwrap();
}

fn label(number: u64) -> Command {
    LabelNode {
        node: "a".into(),
        set: Labels::from([("written".into(), format!("{number:0255}"))]),
        remove: Vec::new(),
    }
    .into()
}

/// Returns the disk space of a folder's files in bytes. Files that are deleted meanwhile count as 0.
fn size(folder: &Path) -> u64 {
    let of = |path: &Path| match fs::symlink_metadata(path) {
        Ok(found) if found.is_dir() => size(path),
        Ok(found) => found.blocks() * 512,
        Err(error) if error.kind() == io::ErrorKind::NotFound => 0,
        Err(error) => panic!("{}: {error}", path.display()),
    };
    let entries = fs::read_dir(folder).unwrap();
    entries.map(|entry| of(&entry.unwrap().path())).sum()
}

#[tokio::test(flavor = "multi_thread")]
async fn the_store_does_not_grow_with_what_was_written() {
    let dir = TempDir::new_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let mut config = node::config(1, ClusterId(1), dir.path().join("raft"), true);
    config.snapshot_every = 200;
    config.keep_entries = 50;
    let node = node::start(config, Arc::new(Alone)).await.unwrap();
    node.initialize().await.unwrap();
    let found = Found {
        cluster: ClusterId(1),
        name: "a".into(),
        address: "a:1".into(),
        features: domain::features::supported().clone(),
    }
    .into();
    propose(&node, found).await;

    let mut sizes = Vec::new();
    for step in 0..ENTRIES / STEP {
        let writers = (0..SIDE_BY_SIDE).map(|writer| {
            let node = &node;
            async move {
                for number in (writer..STEP).step_by(SIDE_BY_SIDE as usize) {
                    propose(node, label(step * STEP + number)).await;
                }
            }
        });
        join_all(writers).await;
        sizes.push(size(dir.path()));
    }
    let applied = node.status().applied;
    node.shutdown().await;

    let (early, late) = sizes.split_at(sizes.len() / 2);
    let most = |sizes: &[u64]| *sizes.iter().max().unwrap() as f64;
    assert!(applied > ENTRIES / SIDE_BY_SIDE, "{applied} entries");
    assert!(most(late) <= MAX_GROWTH * most(early), "{sizes:?}");
}
