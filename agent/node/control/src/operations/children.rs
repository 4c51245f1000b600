//! Loads the children of an operation on this node, and waits for their guests.

use std::{mem, sync::Arc, time::Duration};

use domain::{ChildResult, Content, Power, Vm, VmId};
use futures::future::join_all;
use tokio::{
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use vms::{
    VmHandle,
    command::AfterLoad,
    errors::OperationError,
    guest::pending_identities::PendingIdentity,
    launch::Child,
    launcher::{ProcessOrigin, STALL},
};

use super::{
    job::{ChildResults, Job, failed, running},
    phases::Phase,
    prepare::Prepared,
    start::{GuestStart, StartPolicy},
};

/// How long [work on files](storage::snapshots::work) still pauses after a fork.
const FIRST_REQUESTS: Duration = Duration::from_secs(1);

/// A child whose process has loaded the snapshot.
pub(super) struct Loaded {
    pub number: u32,
    pub id: VmId,
    /// True if its guest must stay paused.
    pub paused: bool,
    pub handle: VmHandle,
    /// `None` for a process that was there before the operation.
    origin: Option<ProcessOrigin>,
}

impl Loaded {
    fn new(number: u32, vm: &Vm, handle: VmHandle, origin: Option<ProcessOrigin>) -> Self {
        Self {
            number,
            id: vm.id,
            paused: vm.power == Power::Paused,
            handle,
            origin,
        }
    }

    /// Starts the guest, and returns when it started.
    pub async fn resume(&self, job: &Job<'_>) -> Result<Instant, OperationError> {
        let then = AfterLoad::unless_paused(self.paused);
        job.services
            .launcher
            .resume(&self.handle, self.id, 1, then)
            .await
    }

    /// Completes the start of a guest that was resumed at `started`.
    pub async fn complete(
        &self,
        job: &Job<'_>,
        content: &Content,
        started: Instant,
        pending: PendingIdentity,
    ) -> Result<ChildResult, OperationError> {
        let mut result = running(started - job.begun);
        if let Some(vm) = job.child(self.number).filter(|_| !self.paused) {
            let start = GuestStart {
                job,
                policy: StartPolicy::FORK,
                vm,
                boot: 1,
                handle: &self.handle,
                has_agent: content.agent,
            };
            start.complete(&mut result, Some(pending)).await?;
        }
        Ok(result)
    }
}

/// Children that can start together, and those that have failed meanwhile.
#[derive(Default)]
pub(super) struct Batch {
    pub loaded: Vec<Loaded>,
    pub failures: ChildResults,
}

impl Batch {
    fn add(&mut self, number: u32, outcome: Result<Loaded, OperationError>) {
        match outcome {
            Ok(child) => self.loaded.push(child),
            Err(problem) => self.failures.push((number, failed(&problem))),
        }
    }
}

/// The children of an operation on this node, while their processes load the snapshot.
pub(super) struct Loading {
    tasks: JoinSet<(u32, Result<Loaded, OperationError>)>,
    batch: Batch,
}

impl Loading {
    /// Takes ready forks for the children, and starts new processes for the rest.
    pub async fn begin(job: &Job<'_>, prepared: &mut Prepared, content: &Content) -> Self {
        let services = job.services;
        let hardware = job.hardware(content);
        let check = services.launcher.check_stream(content);

        // Ready forks take the highest numbers, because processes were started in advance for the lowest.
        let mut tasks = JoinSet::new();
        let mut batch = Batch::default();
        for number in job.children().into_iter().rev() {
            let Some(vm) = job.child(number).cloned() else {
                batch.add(number, Err(OperationError::ChildDeleted));
                continue;
            };
            if let Some(handle) = prepared.take_ready(services, vm.id) {
                batch.loaded.push(Loaded::new(number, &vm, handle, None));
                continue;
            }
            let hardware = match &hardware {
                Ok(hardware) => hardware.clone(),
                Err(problem) => {
                    batch.failures.push((number, failed(problem)));
                    continue;
                }
            };

            let starting = prepared.starting.remove(&number);
            let launcher = Arc::clone(&services.launcher);
            let backing = launcher.backing(content);
            let check = check.clone();
            let load = async move {
                let (handle, origin) = launcher
                    .load(&Child::of(&vm), hardware, &backing?, check, starting)
                    .await?;
                Ok(Loaded::new(number, &vm, handle, origin))
            };
            tasks.spawn(async move { (number, load.await) });
        }

        Self { tasks, batch }
    }

    /// Waits for all children that remain, or for those that are loaded when the others stall.
    pub async fn next_batch(&mut self, job: &Job<'_>) -> Result<Batch, OperationError> {
        job.enter(Phase::Load);

        // The engine limits the time of each load, so a child that hangs ends with an error.
        loop {
            let next = tokio::select! {
                next = self.tasks.join_next() => next,
                () = sleep(STALL), if !self.batch.loaded.is_empty() => None,
                () = job.cancel.cancelled() => {
                    // No process may start once the children are deleted: nothing would end it.
                    self.tasks.shutdown().await;
                    None
                }
            };
            match next.transpose()? {
                Some((number, mut outcome)) => {
                    job.timeline
                        .note_origin(outcome.as_mut().ok().and_then(|child| child.origin.take()));
                    self.batch.add(number, outcome);
                }
                None => return Ok(mem::take(&mut self.batch)),
            }
        }
    }

    /// Ends the processes of the children whose guests have not started.
    pub async fn abandon(mut self, job: &Job<'_>) {
        self.tasks.shutdown().await;

        let children = job.children().into_iter();
        let handles =
            children.filter_map(|number| job.services.vms.get(job.operation.id.child(number)));
        let unstarted = handles.filter(|handle| !handle.seen().has_run);
        // This node may load some of them again, which it cannot while their tasks end.
        let ends = unstarted.map(|handle| async move {
            handle.destroy().await;
            timeout(STALL, handle.gone()).await
        });
        join_all(ends).await;
    }

    /// True if the last batch has left no child behind.
    pub fn is_complete(&self) -> bool {
        self.tasks.is_empty()
    }
}

/// Loads all children as one batch, however long one of them takes.
pub(super) async fn load_all(
    job: &Job<'_>,
    prepared: &mut Prepared,
    content: &Content,
) -> Result<Batch, OperationError> {
    let mut loading = Loading::begin(job, prepared, content).await;
    let mut batch = loading.next_batch(job).await?;
    prepared.parent_priority = None;

    while !loading.is_complete() {
        let late = loading.next_batch(job).await?;
        batch.loaded.extend(late.loaded);
        batch.failures.extend(late.failures);
    }
    Ok(batch)
}

/// Delays work on files for a moment longer, because clients now send the first requests to the new VMs.
pub(super) fn expect_requests(job: &Job<'_>) {
    let storage = Arc::clone(&job.services.storage);
    storage.snapshots.note_forks();

    let cancel = job.cancel.clone();
    job.services.tasks.spawn(async move {
        let _io = storage.snapshots.pause_background_io();
        cancel.run_until_cancelled(sleep(FIRST_REQUESTS)).await;
    });
}
