//! Loads the children of an operation on this node, and waits for their guests.

use std::{sync::Arc, time::Duration};

use domain::{ChildResult, Content, Power, VmId};
use tokio::{
    task::JoinSet,
    time::{Instant, sleep},
};

use super::{
    job::{Job, failed, running},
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
};

/// How long [work on files](crate::storage::snapshots::work) still pauses after a fork.
const FIRST_REQUESTS: Duration = Duration::from_secs(1);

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

/// Loads the children: takes ready forks, and starts new processes for the rest. Returns the loaded children, and the
/// results of those that failed.
pub(super) async fn load(
    job: &Job<'_>,
    prepared: &mut Prepared,
    content: &Content,
) -> Result<(Vec<Loaded>, Vec<(u32, ChildResult)>), OperationError> {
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
    // The engine limits the time of each load, so a child that hangs ends with an error.
    while let Ok(Some(next)) = job.unless_cancelled(loading.join_next()).await {
        match next? {
            (_, Ok(child)) => loaded.push(child),
            (number, Err(problem)) => results.push((number, failed(problem.reason()))),
        }
    }
    // After a cancellation, no process may start once the children are deleted: nothing would end it.
    loading.shutdown().await;
    prepared.parent_priority = None;
    Ok((loaded, results))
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
        match handle
            .guest()
            .identity_applied(&incarnation, deadline)
            .await
        {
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

/// Delays work on files for a moment longer, because clients now send the first requests to the new VMs.
pub(super) fn expect_requests(job: &Job<'_>) {
    let (storage, cancel) = (Arc::clone(&job.services.storage), job.cancel.clone());
    storage.store.note_forks();
    job.services.tasks.spawn(async move {
        let _io = storage.store.pause_background_io();
        cancel.run_until_cancelled(sleep(FIRST_REQUESTS)).await;
    });
}
