//! This node's part of a fork: gets the snapshot, and starts the children that are placed here.

use std::{sync::Arc, time::Duration};

use domain::{ChildResult, Content, SnapshotReady};
use futures::future::join_all;
use os::failpoint;
use storage::transfer::SnapshotPin;
use vms::{errors::OperationError, guest::pending_identities::PendingIdentity};

use super::{
    capture::{PendingReport, capture_and_resume},
    children::{self, Batch, Loaded, Loading},
    claim,
    job::{ChildResults, Job, OperationPriority, failed},
    phases::Phase,
    prepare::Prepared,
};

/// How long to wait for another node's capture before the check is repeated.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Fork<'a> {
    pub job: &'a Job<'a>,
    pub prepared: &'a mut Prepared,
    pub priority: OperationPriority<'a>,
}

/// What is forked, as seen from this node.
enum Source<'a> {
    LocalVm,
    RemoteVm,
    /// A snapshot that the user named, or a capture that is already complete.
    Snapshot(&'a Content),
}

/// A snapshot that children on this node can load.
struct LocalSnapshot {
    content: Content,
    protection: SnapshotProtection,
}

/// What keeps the snapshot's files from being deleted while the fork runs.
enum SnapshotProtection {
    /// This node has captured it. The fork must not end before the state has it.
    Captured(PendingReport),
    /// Its files come from another node, and must be protected until a child runs.
    Fetched(SnapshotPin),
    /// Nothing is left to do.
    Settled,
}

impl<'a> Fork<'a> {
    /// Each step is named after its [`Phase`].
    pub async fn run(mut self) -> Result<(), OperationError> {
        self.job.admit().await?;

        let mut snapshot = match self.source() {
            Source::LocalVm => self.capture().await?,
            Source::RemoteVm => {
                let content = self.wait_for_peer().await?;
                self.transfer(content).await?
            }
            Source::Snapshot(content) => self.transfer(content.clone()).await?,
        };
        self.queue_again().await?;

        // The claim is committed while the children load.
        let mut loading = self.begin_load(&snapshot.content).await?;
        if let Err(problem) = claim::before_start(self.job).await {
            loading.abandon(self.job).await;
            return Err(problem);
        }

        // Running children would slow down those that still load, so all start in one batch, unless some stall.
        loop {
            let batch = match self.load(&mut loading).await {
                Ok(batch) => batch,
                Err(problem) => {
                    // The children fail, but stay. A move would take a loaded process for their guest, and let it run.
                    loading.abandon(self.job).await;
                    return Err(problem);
                }
            };
            let results = self.start(batch, &mut snapshot).await;
            if loading.is_complete() {
                return self.report(snapshot.protection, results).await;
            }
            self.job.report(results).await;
        }
    }

    fn source(&self) -> Source<'a> {
        let job = self.job;
        match &job.snapshot.content {
            Some(content) => Source::Snapshot(content),
            None if job.operation.node == job.services.cluster.here() => Source::LocalVm,
            None => Source::RemoteVm,
        }
    }

    /// Captures the parent. The snapshot is reported while the children load.
    async fn capture(&mut self) -> Result<LocalSnapshot, OperationError> {
        let job = self.job;
        let content = capture_and_resume(job, self.prepared).await?;

        let ready = SnapshotReady {
            operation: job.operation.id,
            content: content.clone(),
        };
        let cluster = Arc::clone(&job.services.cluster);
        let report = job.services.tasks.spawn(async move {
            let outcome = cluster.report(ready.into()).await;
            failpoint::reached("operation.fork-reported");
            outcome
        });

        Ok(LocalSnapshot {
            content,
            protection: SnapshotProtection::Captured(PendingReport(report)),
        })
    }

    /// Waits until another node has captured the parent. There is no time limit, because that node may be offline for
    /// a while.
    async fn wait_for_peer(&mut self) -> Result<Content, OperationError> {
        let job = self.job;
        self.priority.release();
        job.enter(Phase::Peer);

        loop {
            let captured = job.wait_for(POLL_INTERVAL, |state| {
                let Some(operation) = job.open_in(state) else {
                    return Some(Err(OperationError::EndedElsewhere));
                };
                let snapshot = state.snapshots.get(&operation.snapshot)?;
                snapshot.content.clone().map(Ok)
            });
            if let Some(content) = captured.await? {
                return content;
            }
        }
    }

    /// Fetches the files that the children on this node lack.
    async fn transfer(&mut self, content: Content) -> Result<LocalSnapshot, OperationError> {
        let job = self.job;
        if job.children().is_empty() {
            let protection = SnapshotProtection::Settled;
            return Ok(LocalSnapshot {
                content,
                protection,
            });
        }

        if !job.snapshot.nodes.contains(&job.services.cluster.here()) {
            self.priority.release();
            job.enter(Phase::Transfer);
        }

        let pin = job.fetch_snapshot(&content).await?;
        let protection = pin.map_or(SnapshotProtection::Settled, SnapshotProtection::Fetched);
        Ok(LocalSnapshot {
            content,
            protection,
        })
    }

    /// Waits for another turn, if the fork gave up its first one while it waited for other nodes.
    async fn queue_again(&mut self) -> Result<(), OperationError> {
        let job = self.job;
        if matches!(self.priority, OperationPriority::Released) {
            let turn = job.services.priority(job.operation, job.timeline);
            self.priority = job.unless_cancelled(turn).await?;
        }
        Ok(())
    }

    /// Gives each child a process: a ready fork, or one that begins to load the snapshot.
    async fn begin_load(&mut self, content: &Content) -> Result<Loading, OperationError> {
        let job = self.job;
        let numbers = job.children();
        if job.operation.vm.is_none() && self.prepared.ready.is_none() {
            // The fork of a snapshot was not announced to this node.
            let missing = numbers.len().saturating_sub(self.prepared.starting.len());
            self.prepared.reserve_ready(
                job.services,
                job.snapshot,
                Some(&job.operation.owner),
                missing,
            );
        }
        job.check_cancelled()?;

        // All children have the same application layers.
        job.enter(Phase::Load);
        if let Some(child) = numbers.into_iter().find_map(|number| job.child(number)) {
            job.fetch_layers(&child.spec.attachments.layers).await?;
        }

        Ok(Loading::begin(job, self.prepared, content).await)
    }

    async fn load(&mut self, loading: &mut Loading) -> Result<Batch, OperationError> {
        let batch = loading.next_batch(self.job).await?;
        self.prepared.parent_priority = None;

        failpoint::reached("operation.children-loaded");
        self.job.check_cancelled()?;
        Ok(batch)
    }

    /// Starts the loaded children together. Returns the results of the whole batch.
    async fn start(&self, batch: Batch, snapshot: &mut LocalSnapshot) -> ChildResults {
        self.job.enter(Phase::Start);
        let starts = batch.loaded.iter().map(|child| {
            // Count all guests before the first one starts.
            let identity = self.job.services.vms.pending_identities().one();
            self.start_or_destroy(child, &snapshot.content, identity)
        });
        let mut results = batch.failures;
        results.extend(join_all(starts).await);

        if results.iter().any(|(_, result)| result.error.is_empty()) {
            snapshot.protection.pass_files_to_children();
        }
        results
    }

    async fn start_or_destroy(
        &self,
        child: &Loaded,
        content: &Content,
        identity: PendingIdentity,
    ) -> (u32, ChildResult) {
        let starting = async {
            let started = child.resume(self.job).await?;
            child.complete(self.job, content, started, identity).await
        };
        match starting.await {
            Ok(result) => (child.number, result),
            Err(problem) => {
                child.handle.destroy().await;
                (child.number, failed(&problem))
            }
        }
    }

    /// Reports the last batch, which ends this node's part.
    async fn report(
        mut self,
        protection: SnapshotProtection,
        results: ChildResults,
    ) -> Result<(), OperationError> {
        self.priority.release();
        self.job.enter(Phase::Report);
        protection.settle().await?;
        failpoint::reached("operation.children-run");

        if !results.is_empty() {
            children::expect_requests(self.job);
            self.job.report(results).await;
        }
        Ok(())
    }
}

impl SnapshotProtection {
    /// Lets a download continue after the fork, because a running child now protects the files.
    fn pass_files_to_children(&mut self) {
        match std::mem::replace(self, Self::Settled) {
            Self::Fetched(pin) => pin.keep_downloading(),
            other => *self = other,
        }
    }

    /// Waits until the state has a captured snapshot. Releases fetched files that no child uses.
    async fn settle(self) -> Result<(), OperationError> {
        match self {
            Self::Captured(report) => report.committed().await,
            Self::Fetched(_) | Self::Settled => Ok(()),
        }
    }
}
