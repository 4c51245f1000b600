//! Loads and starts single VMs, and describes the results.

use std::{sync::Arc, time::Duration};

use futures::future::{BoxFuture, FutureExt as _, Shared};
use qemu::checksum::{CheckedStream, StreamRef, StreamUnfit};
use raft::state::{ChildResult, VmId};
use tokio::time::Instant;

use super::{Parts, Starting, start_child};
use crate::{
    metrics,
    vms::{
        VmHandle,
        attach::layers,
        command::{Command, Then},
        fork::errors::OperationError,
        guest::{
            becoming::{self, One},
            identity,
        },
        hypervisor::Hypervisor,
        launch::Child,
        status::VmPhase,
        vm_name,
    },
};

/// A loaded child: its number, its id, whether it must stay paused, and its process.
pub(super) type Loaded = (u32, VmId, bool, VmHandle);

/// Whether a guest has applied its identity, when, and which steps failed.
#[derive(Debug, Default)]
pub(super) struct Became {
    /// Time at which the guest had applied it.
    pub(super) at: Option<Instant>,
    /// The steps that failed.
    pub(super) failed_steps: Vec<String>,
}

/// Waits until a guest has applied its new identity. The guest continues with that even after a timeout. `one` counts
/// the guest as applying its identity until then.
pub(super) async fn became(handle: &VmHandle, id: VmId, boot: u64, one: One) -> Became {
    let incarnation = identity::incarnation(id, boot);
    let deadline = Instant::now() + becoming::PATIENCE;
    let became = handle.guest().became(&incarnation, deadline).await;
    drop(one);
    match became {
        Some((at, failed_steps)) => Became {
            at: Some(at),
            failed_steps,
        },
        None => Became {
            at: None,
            failed_steps: vec![format!(
                "agent: the guest's agent did not answer within {} s after the guest resumed",
                becoming::PATIENCE.as_secs()
            )],
        },
    }
}

/// Starts a loaded child as the given boot of VM `id`. With [`Then::Pause`] the guest stays paused.
pub(super) async fn go_on(
    hypervisor: &Hypervisor,
    handle: &VmHandle,
    id: VmId,
    boot: u64,
    then: Then,
) -> Result<Instant, OperationError> {
    if matches!(
        handle.seen().phase,
        VmPhase::Running { .. } | VmPhase::Paused { .. }
    ) {
        // An earlier agent had already started the child.
        return Ok(Instant::now());
    }
    let (name, state) = (vm_name(id), hypervisor.cluster.state());
    let wanted = state.vms.get(&id).map(|vm| state.layers_in(vm, boot));
    let shelf = layers::fetch(hypervisor, &wanted.unwrap_or_default()).await?;
    let started = handle
        .ask(|done| Command::Go {
            name,
            boot,
            then,
            shelf,
            done,
        })
        .await?;
    Ok(started?)
}

/// The verification of a stream, shared by all children that load the stream.
pub(super) type Checking = Shared<BoxFuture<'static, Result<CheckedStream, Arc<StreamUnfit>>>>;

/// Verifies a stream. The work starts when the result is first awaited.
pub(super) fn check(hypervisor: &Arc<Hypervisor>, stream: StreamRef) -> Checking {
    let hypervisor = Arc::clone(hypervisor);
    let check = async move {
        let checked = CheckedStream::check(&hypervisor.vms.engine().bases, stream).await;
        checked.map_err(|unfit| {
            hypervisor.storage.store.note_unfit(&unfit);
            Arc::new(unfit)
        })
    };
    check.boxed().shared()
}

/// Loads one child, and starts a process for it if none is waiting. Returns a child that already runs unchanged.
pub(super) async fn load_child(
    hypervisor: &Arc<Hypervisor>,
    child: &Child,
    hardware: qemu::hardware::Hardware,
    parts: &Parts,
    check: Checking,
    starting: Option<Starting>,
) -> Result<VmHandle, OperationError> {
    if let Some(handle) = hypervisor.vms.get(child.id)
        && matches!(
            handle.seen().phase,
            VmPhase::Running { .. } | VmPhase::Paused { .. }
        )
    {
        return Ok(handle);
    }
    let waits = match starting {
        // The parent may have been resized between the start of the process and the operation.
        Some(starting)
            if starting.parts == *parts && starting.disk_bytes == child.spec.disk_bytes =>
        {
            matches!(starting.started.await, Ok(Ok(())))
        }
        Some(starting) => {
            // The captured files differ from the expected ones, so the process that was started in advance is useless.
            tracing::debug!(vm = %child.id, expected = ?starting.parts, captured = ?parts, "restarting a child");
            let _ended_in_vain = starting.started.await;
            false
        }
        None => false,
    };
    let start = async {
        if !waits {
            hypervisor
                .storage
                .fetch_image_disk(child.spec.image)
                .await?;
            start_child(hypervisor, child, hardware, parts, None).await?;
        }
        Ok::<_, OperationError>(())
    };
    let (checked, started) = tokio::join!(check, start);
    started?;
    let stream = match checked {
        Ok(stream) => stream,
        Err(unfit) => {
            // The child's process waits for a stream that it will never get.
            if let Some(handle) = hypervisor.vms.get(child.id) {
                destroy(&handle).await;
            }
            return Err(unfit.into());
        }
    };
    let handle = hypervisor
        .vms
        .get(child.id)
        .ok_or("it was deleted while it was being made")?;
    let _turn = hypervisor.forks.turn().await?;
    let loaded = async { Ok(handle.ask(|done| Command::Load { stream, done }).await??) };
    if let Err(problem) = loaded.await {
        destroy(&handle).await;
        return Err(problem);
    }
    Ok(handle)
}

/// Updates the metrics with the results of children.
pub(super) fn measure(results: &[(u32, ChildResult)]) {
    for (_, result) in results {
        metrics::child(
            Duration::from_micros(result.running_us),
            Duration::from_micros(result.ready_us),
            !result.error.is_empty(),
        );
    }
}

pub(super) fn running(since: Duration) -> ChildResult {
    ChildResult {
        running_us: since.as_micros() as u64,
        ready_us: 0,
        error: String::new(),
        gave_way: false,
        failed_steps: vec![],
    }
}

/// Kills a child's process, and deletes its files. A later start of the child begins with its snapshot.
pub(super) async fn destroy(child: &VmHandle) {
    // If its task has ended, there is nothing left to destroy.
    let _gone = child.tell(Command::Destroy).await;
}

pub(super) fn failed(error: String) -> ChildResult {
    ChildResult {
        running_us: 0,
        ready_us: 0,
        error,
        gave_way: false,
        failed_steps: vec![],
    }
}
