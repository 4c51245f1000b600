//! Copies for the bucket. This node uploads what it holds, unless a holder with a lower number does.

use std::{
    collections::{BTreeMap, BTreeSet},
    future::pending,
    iter,
    sync::Arc,
    time::Duration,
};

use domain::{
    AbandonUploads, FinishUploads, Holding, NodeId, Safety, SnapshotId, State, UploadIds,
};
use os::backoff::Backoff;
use qemu::names::StreamName;
use storage::{names::stream_name, transfer::Uploads};
use tokio::{sync::broadcast, time::Instant};

use super::{
    attempt::{Attempt, Holder, Outcome},
    backlog::{Backlog, RECHECK},
    lacking::{Lacking, donors},
};
use crate::node::Node;

/// How long each online holder of an object leaves its upload to the one before.
const HEAD_START: Duration = Duration::from_secs(5);
/// The pauses after errors of one object. Each attempt may read a large file, and costs log entries.
const BACKOFF: Backoff = Backoff::from_secs(1, 600);
/// Maximum number of objects that one log entry marks.
const MAX_MARKS: usize = 1000;

pub struct ToStore<'a> {
    node: &'a Node,
    /// The state of the last round. `None` unless it has a bucket that the cluster may write.
    seen: Option<Arc<State>>,
    /// The online nodes and this one, at the last round.
    online: BTreeSet<NodeId>,
    lacking: Lacking,
    /// Objects that lack only their mark, because others have all of their files.
    unmarked: Vec<Holding>,
    recorded: broadcast::Receiver<StreamName>,
    /// Snapshots whose working sets may have been recorded after their upload.
    working_sets: BTreeSet<SnapshotId>,
    backlog: Backlog,
}

/// Returns when the state differs from `seen`, the result of [`ToStore::seen`].
pub async fn until_news(node: &Node, seen: Option<Arc<State>>) {
    let Some(seen) = seen else {
        return pending().await;
    };
    let mut published = node.cluster.raft.published();
    // The channel cannot close while the node exists.
    drop(
        published
            .wait_for(|now| !Arc::ptr_eq(&now.view, &seen))
            .await,
    );
}

impl<'a> ToStore<'a> {
    pub fn new(node: &'a Node) -> Self {
        Self {
            node,
            seen: None,
            online: BTreeSet::new(),
            lacking: Lacking::default(),
            unmarked: Vec::new(),
            recorded: node.host.engine.working_sets.recorded(),
            working_sets: BTreeSet::new(),
            backlog: Backlog::new(BACKOFF),
        }
    }

    pub fn seen(&self) -> Option<Arc<State>> {
        self.seen.clone()
    }

    /// Updates the backlog, and the node's status of uploads.
    pub fn follow(&mut self, state: &Arc<State>) {
        let objects = if state.writable_bucket().is_some() {
            self.note_working_sets(state);
            self.seen = Some(Arc::clone(state));
            self.own_objects(state)
        } else {
            self.seen = None;
            self.lacking = Lacking::default();
            BTreeSet::new()
        };

        let listed = self.backlog.entries().keys();
        let done: Vec<_> = listed
            .filter(|one| !objects.contains(one))
            .copied()
            .collect();
        for object in done {
            self.backlog.remove(object);
        }
        // Older objects come first. Their checksums cover most of the files that they share with later ones.
        let now = Instant::now();
        for object in &objects {
            self.backlog.add(*object, now);
        }
        self.uploads().set_pending(state, &objects);
    }

    fn uploads(&self) -> &'a Uploads {
        &self.node.storage.transfers.uploads
    }

    /// The objects of which this node can upload something.
    fn own_objects(&mut self, state: &Arc<State>) -> BTreeSet<Holding> {
        let here = self.node.cluster.here();
        self.online = self.node.cluster.heartbeats.online().unwrap_or_default();
        self.online.insert(here);

        let mut own = self.late_working_sets(state);
        let mut orphans = Vec::new();
        self.unmarked.clear();
        for object in self.lacking.update(state) {
            if state.bucket_has_files_of(object) {
                self.unmarked.push(object);
            } else if state.is_held_by(object, here) {
                own.insert(object);
            } else if state.holders_of(object).is_some_and(BTreeSet::is_empty) {
                orphans.push(object);
            }
        }
        own.extend(donors(state, here, &orphans));

        own.retain(|object| has_checksums(state, *object));
        own
    }

    /// A template gets its working set with its first fork. That of a suspension precedes its upload.
    fn note_working_sets(&mut self, state: &State) {
        // At first, any snapshot may have one from an earlier agent.
        let is_first_round = self.seen.is_none();
        let streams: BTreeSet<_> = iter::from_fn(|| self.recorded.try_recv().ok()).collect();
        if streams.is_empty() && !is_first_round {
            return;
        }

        for snapshot in state.snapshots.managed() {
            let content = snapshot.content.as_ref();
            let stream = content.map(|content| stream_name(content.stream));
            if is_first_round || stream.is_some_and(|stream| streams.contains(&stream)) {
                self.working_sets.insert(snapshot.id);
            }
        }
    }

    /// The snapshots in the bucket whose working sets are only on this node.
    fn late_working_sets(&mut self, state: &State) -> BTreeSet<Holding> {
        let storage = &self.node.storage;
        self.working_sets.retain(|id| {
            let snapshot = state.snapshots.get(id);
            snapshot.is_some_and(|snapshot| state.belongs_in_bucket(snapshot))
                && storage.has_working_set_to_upload(state, *id)
        });

        let uploaded = self
            .working_sets
            .iter()
            .filter(|id| state.snapshots[*id].is_in_bucket);
        uploaded.copied().map(Holding::Snapshot).collect()
    }

    /// The uploads that may begin now. They wait for their slots themselves.
    pub fn take_due(&mut self, state: &State) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        while let Some(object) = self.backlog.take_due() {
            let waited = self.backlog.entries()[&object].added.elapsed();
            if waited < HEAD_START * self.holders_ahead(state, object) {
                self.backlog.schedule(object, Instant::now() + RECHECK);
                continue;
            }

            self.backlog.note_start(object);
            let holder = Holder::Bucket;
            attempts.push(Attempt { object, holder });
        }
        attempts
    }

    fn holders_ahead(&self, state: &State, object: Holding) -> u32 {
        let holders = state.holders_of(object).into_iter().flatten();
        holders
            .filter(|node| **node < self.node.cluster.here() && self.online.contains(node))
            .count() as u32
    }

    pub fn finish(&mut self, object: Holding, outcome: Outcome) {
        match outcome {
            Ok(()) => self.backlog.note_success(object),
            Err(problem) => self.backlog.note_failure(object, None, problem),
        }
    }

    /// Closes stale uploads, so that any holder can begin them again, and marks the objects that are complete.
    pub async fn report(&mut self, state: &State) {
        if self.seen.is_none() {
            return;
        }
        let cluster = &self.node.cluster;

        let uploads = self.stale_uploads(state);
        if !uploads.is_empty() {
            cluster.report(AbandonUploads { uploads }.into()).await;
        }

        if self.is_reporter() && !self.unmarked.is_empty() {
            let marks = FinishUploads {
                files: BTreeMap::new(),
                objects: self.unmarked.iter().copied().take(MAX_MARKS).collect(),
            };
            cluster.report(marks.into()).await;
        }
    }

    /// The open uploads of failed jobs, earlier agents and lost nodes.
    fn stale_uploads(&self, state: &State) -> UploadIds {
        let cluster = &self.node.cluster;
        let open = state.bucket.iter().flat_map(|bucket| &bucket.uploads);
        open.filter(|(file, open)| {
            if open.node == cluster.here() {
                !self.uploads().is_running(file)
            } else {
                self.is_reporter() && cluster.heartbeats.is_away(open.node)
            }
        })
        .map(|(file, open)| (*file, open.id))
        .collect()
    }

    /// True on the one node that reports what all nodes know.
    fn is_reporter(&self) -> bool {
        self.online.first() == Some(&self.node.cluster.here())
    }
}

/// False for a snapshot that is not on disk yet.
fn has_checksums(state: &State, object: Holding) -> bool {
    let Holding::Snapshot(id) = object else {
        return true;
    };
    let content = state
        .snapshots
        .get(&id)
        .and_then(|one| one.content.as_ref());
    content.is_some_and(|content| content.safety != Safety::Memory)
}
