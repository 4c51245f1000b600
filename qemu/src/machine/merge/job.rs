//! QEMU's side of a merge: the `block-stream` job, and the block nodes of the new layer.

use std::{fs::File, ops::Range};

use os::failpoint;

use crate::{
    disk,
    loan::{Loan, Mode},
    machine::{
        errors::{MachineError, NotReady, in_thread},
        instance::Instance,
        nodes::{remove_nodes, reopen},
    },
    names::DiskLayerName,
    qmp::{
        BlockStream, BlockdevAdd, Job, JobDismiss, JobFinalize, JobStatus, Qmp, QmpError, QueryJobs,
    },
    record::{Merge, VmRecord},
    spec::{DiskNode, backed_node},
};

/// Speed limit of a merge, bytes per second. It keeps the load on other guests low.
const SPEED: u64 = 64 << 20;

/// Creates the layer `name`, and starts to copy a `range` of the frozen layers into it.
pub(super) async fn start(
    vm: &mut Instance,
    range: Range<usize>,
    name: DiskLayerName,
    disk_bytes: u64,
) -> Result<(), MachineError> {
    let frozen = vm.record.frozen_layers();
    let newest = disk::layer_node(&frozen[range.start]).node;
    let base = layer_or_image(&vm.record, frozen.get(range.end)).map(|disk| disk.node);
    let merge = Merge {
        into: name.clone(),
        layers: frozen[range].to_vec(),
    };
    let job_id = merge.job_id();
    tracing::debug!(vm = %vm.dir.path().display(), layers = merge.layers.len(), into = %name, "merging layers");

    vm.engine.overlays.prepare(disk_bytes).await?;
    // Save the record before creating the file. Otherwise the garbage collection would remove it as an unused layer.
    vm.update_record(|record| record.merge = Some(merge))?;
    failpoint::reached("merge.saved");
    vm.engine
        .overlays
        .create(&name, disk_bytes, vm.record.user)?;
    failpoint::reached("merge.layer-made");

    let node = disk::layer_node(&name);
    let loan = Loan::once(&node.path, Mode::ReadWrite);
    let add = BlockdevAdd(backed_node(&node, true, Some(&newest)));
    vm.run_with(vec![loan], add).await?;
    failpoint::reached("merge.layer-open");

    let job = BlockStream {
        job_id,
        device: node.node,
        // The file gets no backing path: the record defines the chain.
        backing_file: base.as_ref().map(|_| String::new()),
        base_node: base,
        speed: SPEED,
        // QEMU 8.2.2 never releases the new layer if the job ends while `stop` flushes the disks.
        auto_finalize: false,
        auto_dismiss: false,
    };
    vm.qmp.run(job).await?;
    failpoint::reached("merge.job-begun");
    Ok(())
}

/// Ends a job if it has copied all data. Returns its state afterwards, or `None` if there is no such job.
pub(super) async fn finalize(qmp: &Qmp, id: &str) -> Result<Option<Job>, QmpError> {
    match find(qmp, id).await? {
        Some(job) if job.status == JobStatus::Pending => {
            qmp.run(JobFinalize { id: job.id }).await?;
            failpoint::reached("merge.job-finalized");
            find(qmp, id).await
        }
        other => Ok(other),
    }
}

async fn find(qmp: &Qmp, id: &str) -> Result<Option<Job>, QmpError> {
    let jobs = qmp.run(QueryJobs).await?;
    Ok(jobs.into_iter().find(|job| job.id == id))
}

/// Puts the layer of a concluded job into QEMU's chain. Returns the range of the record's layers that it replaces.
pub(super) async fn insert_layer(
    vm: &mut Instance,
    merge: &Merge,
) -> Result<Range<usize>, MachineError> {
    let layers = &vm.record.layers;
    let at = position(layers, &merge.layers)
        .filter(|at| *at > 0)
        .ok_or(NotReady::MergedLayersMissing)?;
    let end = at + merge.layers.len();
    let above = disk::layer_node(&layers[at - 1]);
    let merged = disk::layer_node(&merge.into);
    let below = layer_or_image(&vm.record, layers.get(end));

    // Dismiss the job first: most versions of QEMU keep the new layer open for the job's writes until then. If the
    // agent crashes after this point, its successor finds a merge without a job: see `end_merge_without_job`.
    vm.qmp.run(JobDismiss { id: merge.job_id() }).await?;
    failpoint::reached("merge.job-dismissed");

    let reopened = reopen(vm, &merged, false, below.as_ref()).await;
    if let Err(MachineError::Qmp(QmpError::Refused { .. })) = reopened {
        // The new layer is not in the chain yet. `end_merge_without_job` could not tell if something else uses the
        // layer, as QEMU 8.2.2 may after a job that an older agent started with `auto-finalize`.
        vm.update_record(|record| record.merge = None)?;
        remove_nodes(vm, vec![merged.node.clone()]).await?;
    }
    reopened?;
    failpoint::reached("merge.layer-reopened");

    freeze_layer(vm, &merge.into).await?;
    failpoint::reached("merge.layer-closed");

    reopen(vm, &above, at == 1, Some(&merged)).await?;
    failpoint::reached("merge.in-chain");
    Ok(at..end)
}

/// Returns the block node of `layer`, or at the end of the chain that of the image's disk.
fn layer_or_image(record: &VmRecord, layer: Option<&DiskLayerName>) -> Option<DiskNode> {
    layer
        .map(disk::layer_node)
        .or_else(|| disk::image_node(record.image_disk.as_deref()))
}

/// Writes a merged layer to disk and makes it read-only.
async fn freeze_layer(vm: &Instance, name: &DiskLayerName) -> Result<(), MachineError> {
    let overlays = vm.engine.overlays.clone();
    let name = name.clone();
    let path = vm.engine.layout.layer(&name);
    in_thread("cannot freeze a merged layer", move || {
        File::open(&path)?.sync_all()?;
        overlays.freeze(&name)
    })
    .await
}

/// Returns the position of the adjacent layers `run` in the chain.
pub(super) fn position(layers: &[DiskLayerName], run: &[DiskLayerName]) -> Option<usize> {
    layers
        .windows(run.len().max(1))
        .position(|part| part == run)
}
