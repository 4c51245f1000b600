//! Decides when this node uploads which object, and runs the jobs.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap, VecDeque},
    iter, mem,
    sync::Arc,
    time::Duration,
};

use client::failure::chain;
use domain::{
    AbandonUploads, BucketFile, BucketSettings, FinishUploads, Holding, NodeId, SnapshotId, State,
    UploadIds,
};
use os::backoff::Backoff;
use qemu::names::StreamName;
use tokio::{
    sync::broadcast,
    task::{self, JoinError, JoinSet},
    time::{Instant, sleep_until},
};

use super::{
    backlog::{Backlog, donors},
    errors::UploadError,
    job::{UploadJob, repair},
    plan::{Class, LocalFile, missing_files, missing_working_set},
    status::UploadStatus,
};
use crate::{
    Storage,
    names::stream_name,
    transfer::source::{holders, upload_of},
};

/// Minimum time between two plans.
const PLAN_PAUSE: Duration = Duration::from_millis(50);
/// After a plan, the next one waits this many times as long as it took. A large backlog so costs little.
const PLAN_REST: u32 = 50;
/// Interval between two plans while there is work, for the changes that the state does not show.
const TICK: Duration = Duration::from_secs(1);
/// How long each online holder of an object leaves its upload to the one before.
const HEAD_START: Duration = Duration::from_secs(5);
/// The pauses after errors of the bucket.
const BUCKET_BACKOFF: Backoff = Backoff::from_secs(1, 30);
/// The pauses after errors of one object. Each attempt may read a large file, and costs log entries.
const OBJECT_BACKOFF: Backoff = Backoff::from_secs(1, 600);
/// Maximum number of objects that one log entry marks.
const MAX_MARKS: usize = 1000;

/// Uploads whenever the cluster has a bucket that it may write. Can be dropped at any point.
pub async fn run_uploads(storage: Arc<Storage>) {
    storage.cluster.catch_up().await;
    let uploads = &storage.transfers.uploads;
    let mut published = storage.cluster.raft.published();
    loop {
        if writable(&storage.cluster.state()).is_some() {
            Uploader::new(&storage).run().await;
            *uploads.status.lock() = UploadStatus::default();
        }
        if published.changed().await.is_err() {
            return;
        }
    }
}

fn writable(state: &State) -> Option<&Arc<BucketSettings>> {
    Some(&state.bucket.as_ref()?.settings).filter(|settings| !settings.is_read_only)
}

/// When a failed upload may be tried again.
#[derive(Debug, Default)]
struct Retry {
    failures: u32,
    due: Option<Instant>,
}

impl Retry {
    fn fail(&mut self, backoff: Backoff) {
        // Jobs that ran at the same time count as one failure.
        if self.is_due() {
            self.due = Some(Instant::now() + backoff.pause(self.failures));
            self.failures += 1;
        }
    }

    fn is_due(&self) -> bool {
        self.due.is_none_or(|due| due <= Instant::now())
    }
}

/// An object that this node could upload.
struct Pending {
    since: Instant,
    retry: Retry,
}

struct Running {
    class: Class,
    /// `None` for a repair.
    object: Option<Holding>,
    files: BTreeSet<BucketFile>,
}

struct Uploader<'a> {
    storage: &'a Arc<Storage>,
    here: NodeId,
    /// The online nodes and this one, at the last plan.
    online: BTreeSet<NodeId>,
    settings: Option<Arc<BucketSettings>>,
    backlog: Backlog,
    /// Snapshots whose working sets may have been recorded after their upload.
    working_sets: BTreeSet<SnapshotId>,
    pending: BTreeMap<Holding, Pending>,
    queues: BTreeMap<Class, VecDeque<Holding>>,
    jobs: JoinSet<Result<(), UploadError>>,
    running: HashMap<task::Id, Running>,
    bucket_retry: Retry,
}

impl<'a> Uploader<'a> {
    fn new(storage: &'a Arc<Storage>) -> Self {
        Self {
            storage,
            here: storage.cluster.here(),
            online: BTreeSet::new(),
            settings: None,
            backlog: Backlog::default(),
            // An earlier agent may have recorded them.
            working_sets: storage
                .cluster
                .state()
                .snapshots
                .managed()
                .map(|snapshot| snapshot.id)
                .collect(),
            pending: BTreeMap::new(),
            queues: BTreeMap::new(),
            jobs: JoinSet::new(),
            running: HashMap::new(),
            bucket_retry: Retry::default(),
        }
    }

    /// Returns when the cluster no longer has a bucket that it may write.
    async fn run(mut self) {
        let storage = self.storage;
        let mut recorded = storage.host.engine.working_sets.recorded();
        let mut published = storage.cluster.raft.published();
        let mut recordings = recorded.resubscribe();
        loop {
            let state = Arc::clone(&published.borrow_and_update().view);
            let Some(settings) = writable(&state) else {
                return;
            };
            if self.settings.replace(Arc::clone(settings)).as_ref() != Some(settings) {
                self.bucket_retry = Retry::default();
            }

            let begun = Instant::now();
            self.note_working_sets(&state, &mut recorded);
            let complete = self.plan(&state);
            let next_plan = begun + PLAN_PAUSE.max(begun.elapsed() * PLAN_REST);
            let has_work = !complete.is_empty() || self.has_work(&state);
            self.abandon_stale(&state).await;
            self.mark(complete).await;

            self.work_until(async {
                sleep_until(next_plan).await;
                tokio::select! {
                    _ = published.changed() => {}
                    _ = recordings.recv() => recordings = recordings.resubscribe(),
                    () = storage.transfers.uploads.wake.notified() => {}
                    () = sleep_until(begun + TICK), if has_work => {}
                }
            })
            .await;
        }
    }

    fn has_work(&self, state: &State) -> bool {
        !self.pending.is_empty()
            || !self.storage.transfers.uploads.damaged.lock().is_empty()
            || state
                .bucket
                .as_ref()
                .is_some_and(|bucket| !bucket.uploads.is_empty())
    }

    /// Fills the queues. Returns the objects that lack only their mark, because others have all of their files.
    fn plan(&mut self, state: &Arc<State>) -> Vec<Holding> {
        self.online = self.storage.cluster.heartbeats.online().unwrap_or_default();
        self.online.insert(self.here);

        let mut complete = Vec::new();
        let mut orphans = Vec::new();
        let mut own = self.late_working_sets(state);
        for object in self.backlog.update(state) {
            if state.bucket_has_files_of(object) {
                complete.push(object);
            } else if state.is_held_by(object, self.here) {
                own.insert(object);
            } else if state.holders_of(object).is_some_and(BTreeSet::is_empty) {
                orphans.push(object);
            }
        }
        own.extend(donors(state, self.here, &orphans));

        self.enqueue(state, own);
        complete
    }

    /// A template gets its working set with its first fork. That of a suspension precedes its upload.
    fn note_working_sets(&mut self, state: &State, recorded: &mut broadcast::Receiver<StreamName>) {
        let streams: BTreeSet<_> = iter::from_fn(|| recorded.try_recv().ok()).collect();
        if streams.is_empty() {
            return;
        }
        for snapshot in state.snapshots.managed() {
            if snapshot
                .content
                .as_ref()
                .is_some_and(|content| streams.contains(&stream_name(content.stream)))
            {
                self.working_sets.insert(snapshot.id);
            }
        }
    }

    /// The snapshots in the bucket whose working sets are only on this node.
    fn late_working_sets(&mut self, state: &State) -> BTreeSet<Holding> {
        let mut noted = mem::take(&mut self.working_sets);
        noted.retain(|id| {
            state
                .snapshots
                .get(id)
                .is_some_and(|snapshot| state.belongs_in_bucket(snapshot))
                && self.working_set(state, Holding::Snapshot(*id)).is_some()
        });
        self.working_sets = noted;

        let uploaded = self
            .working_sets
            .iter()
            .filter(|id| state.snapshots[*id].is_in_bucket);
        uploaded.copied().map(Holding::Snapshot).collect()
    }

    fn working_set(&self, state: &State, object: Holding) -> Option<LocalFile> {
        missing_working_set(state, object)
            .filter(|file| file.name.path(&self.storage.layout).exists())
    }

    /// Queues the oldest objects first. Their checksums cover most of the files that they share with later ones.
    fn enqueue(&mut self, state: &State, objects: BTreeSet<Holding>) {
        let mut earlier = mem::take(&mut self.pending);
        let mut sizes = BTreeMap::new();
        self.queues.clear();
        for object in objects {
            let Some(files) = missing_files(state, object) else {
                continue;
            };
            sizes.extend(files.iter().map(|file| (file.name, file.bytes)));

            let pending = earlier.remove(&object).unwrap_or_else(|| Pending {
                since: Instant::now(),
                retry: Retry::default(),
            });
            if pending.since.elapsed() >= HEAD_START * self.holders_ahead(state, object) {
                self.queues
                    .entry(Class::of(object, &files))
                    .or_default()
                    .push_back(object);
            }
            self.pending.insert(object, pending);
        }

        let mut status = self.storage.transfers.uploads.status.lock();
        status.pending_files = sizes.len() as u64;
        status.pending_bytes = sizes.values().sum();
        if self.pending.is_empty() {
            status.last_error = None;
        }
    }

    fn holders_ahead(&self, state: &State, object: Holding) -> u32 {
        let holders = state.holders_of(object).into_iter().flatten();
        holders
            .filter(|node| **node < self.here && self.online.contains(node))
            .count() as u32
    }

    /// True on the one node that reports what all nodes know.
    fn is_reporter(&self) -> bool {
        self.online.first() == Some(&self.here)
    }

    fn is_running(&self, file: &BucketFile) -> bool {
        self.running.values().any(|job| job.files.contains(file))
    }

    /// Closes the uploads of failed jobs, earlier agents and lost nodes, so that any holder can begin them again.
    async fn abandon_stale(&self, state: &State) {
        let cluster = &self.storage.cluster;
        let uploads: UploadIds = state
            .bucket
            .iter()
            .flat_map(|bucket| &bucket.uploads)
            .filter(|(file, open)| {
                if open.node == self.here {
                    !self.is_running(file)
                } else {
                    self.is_reporter() && cluster.heartbeats.is_away(open.node)
                }
            })
            .map(|(file, open)| (*file, open.id))
            .collect();
        if !uploads.is_empty() {
            cluster.report(AbandonUploads { uploads }.into()).await;
        }
    }

    async fn mark(&self, mut objects: Vec<Holding>) {
        if self.is_reporter() && !objects.is_empty() {
            objects.truncate(MAX_MARKS);
            self.storage
                .cluster
                .report(
                    FinishUploads {
                        files: BTreeMap::new(),
                        objects,
                    }
                    .into(),
                )
                .await;
        }
    }

    /// Keeps the slots filled from the queues until `end`.
    async fn work_until(&mut self, end: impl Future<Output = ()>) {
        tokio::pin!(end);
        loop {
            if self.bucket_retry.is_due() {
                let state = self.storage.cluster.state();
                self.start_repair(&state);
                self.start_uploads(&state);
            }
            tokio::select! {
                () = &mut end => return,
                Some(joined) = self.jobs.join_next_with_id() => self.note_end(joined),
            }
        }
    }

    fn has_slot(&self, class: Class) -> bool {
        self.running
            .values()
            .filter(|job| job.class == class)
            .count()
            < class.slots()
    }

    fn start_uploads(&mut self, state: &State) {
        let mut queues = mem::take(&mut self.queues);
        for (class, queue) in &mut queues {
            while self.has_slot(*class)
                && let Some(object) = queue.pop_front()
            {
                self.start_upload(state, *class, object);
            }
        }
        self.queues = queues;
    }

    /// Starts a job for the files of `object` that nobody uploads.
    fn start_upload(&mut self, state: &State, class: Class, object: Holding) {
        let is_due = self
            .pending
            .get(&object)
            .is_some_and(|pending| pending.retry.is_due());
        if !is_due {
            return;
        }
        let Some(bucket) = &state.bucket else {
            return;
        };

        let mut files = missing_files(state, object).unwrap_or_default();
        files.extend(self.working_set(state, object));
        files.retain(|file| {
            let name = file.name.in_bucket();
            let is_usable = self
                .storage
                .snapshots
                .check_file(&file.name.relative())
                .is_ok();
            is_usable && !bucket.uploads.contains_key(&name) && !self.is_running(&name)
        });
        if files.is_empty() {
            return;
        }

        let running = Running {
            class,
            object: Some(object),
            files: files.iter().map(|file| file.name.in_bucket()).collect(),
        };
        let job = UploadJob {
            storage: Arc::clone(self.storage),
            object,
            files,
        };
        self.running
            .insert(self.jobs.spawn(job.run()).id(), running);
    }

    /// An upload stays while no online node has its file: an administrator may still restore the object.
    fn start_repair(&mut self, state: &State) {
        let mut damaged = self.storage.transfers.uploads.damaged.lock();
        damaged.retain(|upload, (file, _)| upload_of(state, *file) == Some(*upload));
        let repairable = damaged.iter().find(|(_, (file, sources))| {
            let nodes = &holders(state, *sources) | &state.holders_of_shared_file(file.in_bucket());
            !nodes.is_disjoint(&self.online)
        });

        if let Some((upload, (file, _))) = repairable
            && self.has_slot(Class::Repair)
        {
            let job = self
                .jobs
                .spawn(repair(Arc::clone(self.storage), *file, *upload));
            self.running.insert(
                job.id(),
                Running {
                    class: Class::Repair,
                    object: None,
                    files: BTreeSet::new(),
                },
            );
        }
    }

    fn note_end(&mut self, joined: Result<(task::Id, Result<(), UploadError>), JoinError>) {
        let id = joined.as_ref().map_or_else(JoinError::id, |(id, _)| *id);
        let object = self.running.remove(&id).and_then(|job| job.object);
        let uploads = &self.storage.transfers.uploads;

        let Err(error) = joined.map_or_else(|panic| Err(panic.into()), |(_, outcome)| outcome)
        else {
            self.bucket_retry = Retry::default();
            if self.pending.values().all(|pending| pending.retry.is_due()) {
                uploads.status.lock().last_error = None;
            }
            return;
        };

        match object {
            Some(object) if self.storage.cluster.state().holders_of(object).is_none() => return,
            Some(object) if error.is_of_file() => {
                self.pending
                    .entry(object)
                    .and_modify(|pending| pending.retry.fail(OBJECT_BACKOFF));
            }
            _ => self.bucket_retry.fail(BUCKET_BACKOFF),
        }
        uploads.note_failure(chain(&error));
    }
}
