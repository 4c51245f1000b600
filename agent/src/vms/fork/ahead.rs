//! Preparations for an operation that is not committed yet: prepares the capture, and starts children's processes.

use std::{sync::Arc, time::Duration};

use qemu::{machine::Shape, names::StreamName};
use raft::state::{CaptureMode, OperationId, State, VmId, VmSpec};
use tokio::time::timeout;
use tokio_util::task::AbortOnDropHandle;

use super::{Parts, Prepared, Source, Starting, engine_mode, fresh_file};
use crate::{
    storage::names,
    vms::{
        command::Command,
        fork::errors::OperationError,
        hypervisor::Hypervisor,
        launch::{self, Child, Kind},
        pool::Blank,
    },
};

/// How long a killed process may take to end.
const ENDS_WITHIN: Duration = Duration::from_secs(10);

/// Prepares the capture, and starts the children's processes with the files to which the snapshot will refer.
pub(super) async fn prepare(
    hypervisor: &Arc<Hypervisor>,
    state: &State,
    operation: OperationId,
    source: Source,
    mut children: Vec<u32>,
    mode: CaptureMode,
) -> Result<Prepared, OperationError> {
    let (mut capture, mut ready, mut parent_first, mut existing) = (None, None, None, None);
    let (parts, hardware, spec) = match source {
        Source::Vm(id) => {
            let vm = state.vms.get(&id).ok_or("the VM is not known here yet")?;
            if vm.node != hypervisor.cluster.here() {
                // The snapshot's files will be on another node.
                return match children.is_empty() {
                    true => Ok(Prepared::default()),
                    false => expect_elsewhere(hypervisor, state, vm.lineage, &vm.spec),
                };
            }
            let handle = hypervisor.vms.get(id).ok_or("the VM is not here")?;
            let stream = names::stream_name(fresh_file(operation));
            capture = Some((id, stream.clone()));
            let mode = engine_mode(mode);
            let (expected, first) = handle.ask(|done| Command::Expect { done }).await??;
            parent_first = (!children.is_empty()).then_some(first);
            // The preparation runs while processes start. The capture follows in the VM's queue, and handles all
            // problems itself.
            handle
                .tell(Command::Prepare {
                    stream,
                    layer: names::layer_name(fresh_file(operation)),
                    mode,
                })
                .await?;
            let parts = Parts {
                lineage: handle.lineage(),
                layers: expected.layers,
            };
            (parts, Ok(expected.hardware), vm.spec.clone())
        }
        Source::Snapshot(id) => {
            let snapshot = state
                .snapshots
                .get(&id)
                .ok_or("the snapshot is not known here yet")?;
            let content = snapshot
                .content
                .as_ref()
                .ok_or("the snapshot is not ready")?;
            if !snapshot.nodes.contains(&hypervisor.cluster.here()) {
                return match children.is_empty() {
                    true => Ok(Prepared::default()),
                    false => expect_elsewhere(hypervisor, state, snapshot.lineage, &snapshot.spec),
                };
            }
            hypervisor.storage.store.check_usable(id, content)?;
            let hardware =
                launch::snapshot_hardware(&snapshot.spec, content, &hypervisor.host.fitness.now());
            existing = Some(names::stream_name(content.stream));
            ready = Some((id, hypervisor.pool.take(id, children.len() as u32)));
            (
                Parts::of(hypervisor, content)?,
                hardware,
                snapshot.spec.clone(),
            )
        }
    };
    let hardware = hardware?;
    let start = |number| {
        let child = Child {
            id: operation.child(number),
            boot: 1,
            spec: spec.clone(),
        };
        let (context, parts, hardware) = (Arc::clone(hypervisor), parts.clone(), hardware.clone());
        let (with, stream) = (parts.clone(), existing.clone());
        let started = hypervisor
            .tasks
            .spawn(async move { start_child(&context, &child, hardware, &with, stream).await });
        let starting = Starting {
            parts,
            disk_bytes: spec.disk_bytes,
            started: AbortOnDropHandle::new(started),
        };
        (number, starting)
    };
    let there = ready.as_ref().map_or(0, |(_, members)| members.len());
    // Pool members take the highest child numbers; processes are started for the rest.
    children.truncate(children.len().saturating_sub(there));
    Ok(Prepared {
        capture,
        parent_first,
        ready,
        expected: None,
        starting: children.into_iter().map(start).collect(),
    })
}

/// Keeps a process without a disk ready for a child whose parent is on another node.
fn expect_elsewhere(
    hypervisor: &Arc<Hypervisor>,
    state: &State,
    lineage: VmId,
    spec: &VmSpec,
) -> Result<Prepared, OperationError> {
    let lineage = hypervisor.storage.reserve_lineage(state, lineage)?;
    let fitness = hypervisor.host.fitness.now();
    let kind = launch::hardware(state, spec, &fitness)
        .and_then(|hardware| Kind::of(state, spec, hardware, lineage.group(), &fitness));
    let kind = kind?;
    let context = Arc::clone(hypervisor);
    let waiting = hypervisor
        .tasks
        .spawn(async move { context.pool.expect_blank(&context, kind).await });
    Ok(Prepared {
        expected: Some((waiting, lineage)),
        ..Prepared::default()
    })
}

/// Turns a process that was started in advance into a child's process, which then waits for its stream.
async fn give_shape(
    hypervisor: &Arc<Hypervisor>,
    blank: &Blank,
    child: &Child,
    parts: &Parts,
    stream: Option<StreamName>,
) -> Result<(), OperationError> {
    let shape = Shape {
        stream,
        below: parts.layers.clone(),
        disk_bytes: child.spec.disk_bytes,
    };
    if !hypervisor.vms.rename(blank.id, child.id) {
        return Err("there are already files or a process of the child".into());
    }
    let shaped = blank
        .handle
        .ask(|done| Command::Shape {
            shape: Box::new(shape),
            done,
        })
        .await?;
    Ok(shaped?)
}

/// Starts a child's process, which then waits for its stream. Uses a process that was started in advance, if one fits.
/// `stream` is given if all files of the snapshot are on this node.
pub async fn start_child(
    hypervisor: &Arc<Hypervisor>,
    child: &Child,
    hardware: qemu::hardware::Hardware,
    parts: &Parts,
    stream: Option<StreamName>,
) -> Result<(), OperationError> {
    let _turn = hypervisor.forks.turn().await?;
    let state = hypervisor.cluster.state();
    let kind = Kind::of(
        &state,
        &child.spec,
        hardware.clone(),
        parts.lineage,
        &hypervisor.host.fitness.now(),
    )?;
    if let Some(blank) = hypervisor.pool.take_blank(&kind) {
        match give_shape(hypervisor, &blank, child, parts, stream).await {
            Ok(()) => return Ok(()),
            Err(problem) => {
                tracing::warn!(vm = %child.id, problem = problem.reason(), "cannot use a waiting process; starting another");
                // If its task has ended, there is nothing to destroy.
                let _gone = blank.handle.tell(Command::Destroy).await;
                timeout(ENDS_WITHIN, blank.handle.gone())
                    .await
                    .map_err(|_| OperationError::Stuck(problem.reason()))?;
            }
        }
    }
    start(hypervisor, &state, child, hardware, parts).await
}

/// Starts a new process for a child that is prepared for later. Processes that were started in advance are left for
/// forks that users wait for.
pub async fn start_new_child(
    hypervisor: &Arc<Hypervisor>,
    child: &Child,
    hardware: qemu::hardware::Hardware,
    parts: &Parts,
) -> Result<(), OperationError> {
    let _turn = hypervisor.forks.turn().await?;
    start(
        hypervisor,
        &hypervisor.cluster.state(),
        child,
        hardware,
        parts,
    )
    .await
}

async fn start(
    hypervisor: &Arc<Hypervisor>,
    state: &State,
    child: &Child,
    hardware: qemu::hardware::Hardware,
    parts: &Parts,
) -> Result<(), OperationError> {
    let handle = hypervisor.vms.get_or_create(child.id, parts.lineage)?;
    let place = handle.place();
    let launch = launch::restore(state, child, hardware, place, &parts.layers)?;
    let started = handle
        .ask(|done| Command::Prestart {
            launch: Box::new(launch),
            done,
        })
        .await?;
    Ok(started?)
}
