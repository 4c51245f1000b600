//! Captures a VM or takes a snapshot, and starts the children on this node. The operation "snapshot" has no children.

use std::{sync::Arc, time::Duration};

use domain::{ChildResult, Content, OperationKind, SnapshotReady, State};
use futures::future::join_all;
use os::failpoint;
use qemu::machine::capture::AfterCapture;

use super::{
    capture::capture,
    children::{self, Loaded},
    job::{Job, Precedence, Services, failed, running},
    phases::Phase,
    prepare::Prepared,
};
use crate::{
    storage::transfer::SnapshotPin,
    vms::{
        attach::{devices, layers},
        errors::OperationError,
        guest::pending_identities::PendingIdentity,
    },
};

/// How long to wait for another node's capture before the check is repeated.
const POLL_INTERVAL: Duration = Duration::from_secs(60);

pub(super) struct Fork<'a> {
    pub job: &'a Job<'a>,
    pub prepared: &'a mut Prepared,
}

impl Fork<'_> {
    pub async fn run(mut self, precedence: Precedence<'_>) -> Result<(), OperationError> {
        let Job {
            services,
            operation,
            snapshot,
            ..
        } = *self.job;
        let (job, here) = (self.job, services.cluster.here());
        // Dropped while the operation waits for other nodes.
        let mut precedence = Some(precedence);
        let count = job.children().len();
        job.admit()?;
        let mut reporting = None;
        let content = match &snapshot.content {
            Some(content) => content.clone(),
            None if operation.node != here => {
                precedence = None;
                job.enter(Phase::Peer);
                self.captured_elsewhere().await?
            }
            None => {
                let content = capture(job, self.prepared, AfterCapture::Resume, None).await;
                job.attach_devices().await;
                let content = content?;
                failpoint::reached("operation.captured");
                let ready = SnapshotReady {
                    operation: operation.id,
                    content: content.clone(),
                }
                .into();
                if operation.kind == OperationKind::Snapshot {
                    job.enter(Phase::Report);
                    services.cluster.report(ready).await;
                    failpoint::reached("operation.snapshot-reported");
                    return Ok(());
                }
                // The report is sent while the children are being loaded: only the operation's result must wait for it.
                let cluster = Arc::clone(&services.cluster);
                reporting = Some(services.tasks.spawn(async move {
                    let outcome = cluster.report(ready).await;
                    failpoint::reached("operation.fork-reported");
                    outcome
                }));
                content
            }
        };
        let mut pin = None;
        if reporting.is_none() && count > 0 {
            if !snapshot.nodes.contains(&here) {
                precedence = None;
                job.enter(Phase::Transfer);
            }
            pin = job.fetch_snapshot(&content).await?;
        }
        let precedence = match precedence {
            Some(precedence) => precedence,
            None => {
                job.unless_cancelled(services.precedence(&operation.owner, job.timeline))
                    .await?
            }
        };
        if operation.vm.is_none() && self.prepared.ready.is_none() {
            // The operation was not announced to this node.
            let missing = count.saturating_sub(self.prepared.starting.len()) as u32;
            self.prepared.ready = Some((snapshot.id, services.pool.take(snapshot.id, missing)));
        }

        job.check_cancelled()?;
        let results = self.create_children(&content, pin).await?;
        drop(precedence);

        job.enter(Phase::Report);
        if let Some(reporting) = reporting {
            // The operation must not be completed before its snapshot is ready. A refusal means that the operation has
            // ended.
            reporting.await?.transpose()?;
        }
        failpoint::reached("operation.children-run");
        if !results.is_empty() {
            children::expect_requests(job);
            job.report(results).await;
        }
        Ok(())
    }

    /// Waits until another node has captured the parent.
    async fn captured_elsewhere(&self) -> Result<Content, OperationError> {
        let captured = |state: &Arc<State>| {
            let Some(open) = self.job.open_in(state) else {
                return Some(Err("it ended without this node".into()));
            };
            state.snapshots.get(&open.snapshot)?.content.clone().map(Ok)
        };
        // Wait as long as the operation is open, because the other node may be offline for a while.
        loop {
            if let Some(content) = self.job.wait_for(POLL_INTERVAL, captured).await? {
                return content;
            }
        }
    }

    /// Loads the children, and then starts them together, because running children would slow down those that are still
    /// loading. Children that stall follow later. Returns the results that are not reported yet.
    async fn create_children(
        &mut self,
        content: &Content,
        mut pin: Option<SnapshotPin>,
    ) -> Result<Vec<(u32, ChildResult)>, OperationError> {
        let job = self.job;
        job.enter(Phase::Load);
        // All children have the same layers.
        let vm = |number| job.state.vms.get(&job.operation.id.child(number));
        if let Some(child) = job.children().into_iter().find_map(vm) {
            job.fetch_layers(&child.spec.attachments.layers).await?;
        }

        let mut loading = children::begin_loading(job, self.prepared, content).await;
        loop {
            let (loaded, mut results) = loading.next_batch(job).await?;
            self.prepared.parent_priority = None;

            failpoint::reached("operation.children-loaded");
            job.check_cancelled()?;

            job.enter(Phase::Start);
            results.extend(self.start_all(&loaded, content).await);

            // A child that runs protects the fetched files.
            if let Some(pin) =
                pin.take_if(|_| results.iter().any(|(_, result)| result.error.is_empty()))
            {
                pin.keep_downloading();
            }
            if loading.is_complete() {
                return Ok(results);
            }
            job.report(results).await;
        }
    }

    /// Starts loaded children, and returns their results.
    async fn start_all(&self, loaded: &[Loaded], content: &Content) -> Vec<(u32, ChildResult)> {
        let job = self.job;
        let starting = loaded.iter().map(|child| {
            // Count all guests before the first one starts.
            let pending = job.services.vms.pending_identities().one();
            async move {
                match self.start(child, content, pending).await {
                    Ok(result) => (child.number, result),
                    Err(problem) => {
                        child.handle.destroy().await;
                        (child.number, failed(problem.reason()))
                    }
                }
            }
        });
        join_all(starting).await
    }

    /// Starts a loaded child, and waits until it has its identity, its layers and its devices.
    async fn start(
        &self,
        child: &Loaded,
        content: &Content,
        pending: PendingIdentity,
    ) -> Result<ChildResult, OperationError> {
        let (job, Loaded { id, handle, .. }) = (self.job, child);
        let Services { cluster, vms, .. } = job.services;
        let started = child.resume(job).await?;
        let Some(vm) = job.state.vms.get(id).filter(|_| !child.paused) else {
            return Ok(running(started - job.begun));
        };
        vms.introduce(job.state, vm, 1);
        // `introduce` would find this in the snapshot, but the job's state may be older than the capture.
        if !content.agent && job.state.boots_from_disk(&vm.spec) {
            handle.guest().expect_agent(false);
        }
        let mut result = children::result(
            job,
            handle,
            (*id, 1),
            started,
            content.agent.then_some(pending),
        )
        .await;
        let wanted = &vm.spec.attachments.layers;
        if wanted.is_changing {
            layers::confirm(handle, *id, wanted).await?;
        }
        result
            .failed_steps
            .extend(devices::attach(cluster, vms, *id, None).await);
        Ok(result)
    }
}
