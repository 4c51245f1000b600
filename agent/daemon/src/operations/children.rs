//! Loads the children of an operation on this node, and waits for their guests.

use std::{convert::Infallible, mem, sync::Arc, time::Duration};

use domain::{ChildResult, Content, Power, VmId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    job::{Job, failed, running},
    phases::Phase,
    prepare::Prepared,
};
use crate::vms::{
    VmHandle,
    command::AfterLoad,
    errors::OperationError,
    guest::{
        identity,
        pending_identities::{self, PendingIdentity},
    },
    launch::{self, Child},
    launcher::STALL,
};

/// How long [work on files](crate::storage::snapshots::work) still pauses after a fork.
const FIRST_REQUESTS: Duration = Duration::from_secs(1);
/// How long a guest has priority while it applies its identity. A hostile guest never finishes.
const HEAD_START: Duration = Duration::from_secs(3);

/// A child whose process has loaded the snapshot.
pub(super) struct Loaded {
    pub number: u32,
    pub id: VmId,
    /// True if its guest must stay paused.
    pub paused: bool,
    pub handle: VmHandle,
}

impl Loaded {
    /// Starts the guest, and returns when it started.
    pub async fn resume(&self, job: &Job<'_>) -> Result<Instant, OperationError> {
        let then = AfterLoad::unless_paused(self.paused);
        job.services
            .launcher
            .resume(&self.handle, self.id, 1, then)
            .await
    }
}

/// The children of an operation on this node, while their processes load the snapshot.
pub(super) struct Loading {
    tasks: JoinSet<(u32, Result<Loaded, OperationError>)>,
    loaded: Vec<Loaded>,
    failures: Vec<(u32, ChildResult)>,
}

impl Loading {
    /// Waits for the children that can start together: all that remain, or those that are loaded when the others stall.
    /// Returns them, and the results of the children that failed.
    pub async fn next_batch(
        &mut self,
        job: &Job<'_>,
    ) -> Result<(Vec<Loaded>, Vec<(u32, ChildResult)>), OperationError> {
        job.enter(Phase::Load);
        // The engine limits the time of each load, so a child that hangs ends with an error.
        loop {
            let next = tokio::select! {
                next = self.tasks.join_next() => next,
                () = sleep(STALL), if !self.loaded.is_empty() => None,
                () = job.cancel.cancelled() => {
                    // No process may start once the children are deleted: nothing would end it.
                    self.tasks.shutdown().await;
                    None
                }
            };
            match next.transpose()? {
                Some((_, Ok(child))) => self.loaded.push(child),
                Some((number, Err(problem))) => {
                    self.failures.push((number, failed(problem.reason())))
                }
                None => return Ok((mem::take(&mut self.loaded), mem::take(&mut self.failures))),
            }
        }
    }

    /// True if the last batch has left no child behind.
    pub fn is_complete(&self) -> bool {
        self.tasks.is_empty()
    }
}

/// Loads all children, however long one of them takes. Returns the loaded children, and the results of the others.
pub(super) async fn load(
    job: &Job<'_>,
    prepared: &mut Prepared,
    content: &Content,
) -> Result<(Vec<Loaded>, Vec<(u32, ChildResult)>), OperationError> {
    let mut loading = begin_loading(job, prepared, content).await;
    let (mut loaded, mut failures) = loading.next_batch(job).await?;
    prepared.parent_priority = None;

    while !loading.is_complete() {
        let (late, late_failures) = loading.next_batch(job).await?;
        loaded.extend(late);
        failures.extend(late_failures);
    }
    Ok((loaded, failures))
}

/// Takes ready forks for the children, and starts new processes for the rest.
pub(super) async fn begin_loading(
    job: &Job<'_>,
    prepared: &mut Prepared,
    content: &Content,
) -> Loading {
    let services = job.services;
    let hardware =
        launch::snapshot_hardware(&job.snapshot.spec, content, &services.host.fitness.now());
    let mut loading = JoinSet::new();
    let (mut loaded, mut results) = (Vec::new(), Vec::new());
    if let Some((waiting, _lineage)) = prepared.expected.take() {
        // If this failed, the children's processes are started anew.
        drop(waiting.await);
    }
    let check = services.launcher.check_stream(content);
    // Start with the highest number: ready forks take the highest numbers, and processes were started in advance for the
    // others.
    for number in job.children().into_iter().rev() {
        let id = job.operation.id.child(number);
        let Some(child) = job.state.vms.get(&id) else {
            results.push((
                number,
                failed("it was deleted while it was being made".to_owned()),
            ));
            continue;
        };
        let paused = child.power == Power::Paused;
        let with = move |handle| Loaded {
            number,
            id,
            paused,
            handle,
        };
        if let Some(handle) = prepared.take_ready(services, id) {
            loaded.push(with(handle));
            continue;
        }
        let hardware = match &hardware {
            Ok(hardware) => hardware.clone(),
            Err(problem) => {
                results.push((number, failed(problem.to_string())));
                continue;
            }
        };
        let starting = prepared.starting.remove(&number);
        let (launcher, child) = (Arc::clone(&services.launcher), Child::of(child));
        let (backing, check) = (launcher.backing(content), check.clone());
        loading.spawn(async move {
            let load = async {
                launcher
                    .load(&child, hardware, &backing?, check, starting)
                    .await
            };
            (number, load.await.map(with))
        });
    }

    Loading {
        tasks: loading,
        loaded,
        failures: results,
    }
}

/// Returns the result of a guest that has run since `started`. With `pending`, first waits until the guest has applied its
/// new identity. The guest continues with that even after a timeout.
pub(super) async fn result(
    job: &Job<'_>,
    handle: &VmHandle,
    (id, boot): (VmId, u64),
    started: Instant,
    pending: Option<PendingIdentity>,
) -> ChildResult {
    let mut result = running(started - job.begun);
    if let Some(_pending) = pending {
        let (incarnation, deadline) = (
            identity::incarnation(id, boot),
            Instant::now() + pending_identities::TIMEOUT,
        );
        let applied = tokio::select! {
            applied = handle.guest().identity_applied(&incarnation, deadline) => applied,
            never = run_first(job, handle) => match never {},
        };
        match applied {
            Some((at, failed_steps)) => {
                result.ready_us = (at - job.begun).as_micros() as u64;
                result.failed_steps = failed_steps;
            }
            None => result.failed_steps.push(format!(
                "agent: the guest's agent did not answer within {} s after the guest resumed",
                pending_identities::TIMEOUT.as_secs()
            )),
        }
    }
    result
}

/// Lets a new guest run before all others, for [`HEAD_START`] or until the future is dropped. Only a few guests have this
/// priority at once: hundreds together would take the processors from the agent.
async fn run_first(job: &Job<'_>, handle: &VmHandle) -> Infallible {
    if let Some(process) = handle.process() {
        let _turn = job
            .services
            .starting_guests
            .take(&job.operation.owner)
            .await;
        let engine = job.services.vms.engine();
        let _priority = engine
            .priorities
            .first(process, engine.cgroups.of(process.pid).as_deref());
        sleep(HEAD_START).await;
    }
    std::future::pending().await
}

/// Delays work on files for a moment longer, because clients now send the first requests to the new VMs.
pub(super) fn expect_requests(job: &Job<'_>) {
    let (storage, cancel) = (Arc::clone(&job.services.storage), job.cancel.clone());
    storage.store.note_forks();
    job.services.tasks.spawn(async move {
        let _io = storage.store.pause_background_io();
        cancel.run_until_cancelled(sleep(FIRST_REQUESTS)).await;
    });
}
