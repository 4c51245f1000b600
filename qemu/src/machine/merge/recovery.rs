//! Merges whose job does not run any more: after a failure, or when a new agent adopts the machine.

use std::collections::BTreeSet;

use os::files::remove_if_there;

use super::job::{finalize, position};
use crate::{
    disk,
    machine::{
        errors::MachineError,
        instance::Instance,
        nodes::{disk_nodes, remove_nodes},
    },
    qmp::{JobDismiss, JobStatus, QueryJobs},
    record::{Merge, VmRecord},
};

/// Returns the status of the job of the record's merge, if QEMU has that job. Dismisses other jobs that have ended.
pub(super) async fn adopt_job(vm: &Instance) -> Result<Option<JobStatus>, MachineError> {
    let id = vm.record.merge.as_ref().map(Merge::job_id);
    let mut status = None;
    for job in vm.qmp.run(QueryJobs).await? {
        if Some(&job.id) == id.as_ref() {
            status = Some(job.status);
        } else if job.status == JobStatus::Concluded {
            vm.qmp.run(JobDismiss { id: job.id }).await?;
        }
    }
    Ok(status)
}

/// Ends a merge that has no job any more: completes it if the new layer is already in QEMU's chain, and otherwise
/// discards it.
pub(super) async fn end_merge_without_job(vm: &mut Instance) -> Result<(), MachineError> {
    let Some(merge) = vm.record.merge.take() else {
        return Ok(());
    };

    let id = merge.job_id();
    if finalize(&vm.qmp, &id).await?.is_some() {
        vm.qmp.run(JobDismiss { id }).await?;
    }

    // QEMU refuses to remove a node that is in use.
    let node = disk::layer_node(&merge.into).node;
    remove_nodes(vm, vec![node.clone()]).await?;
    if disk_nodes(vm).await?.contains(&node) {
        if let Some(at) = position(&vm.record.layers, &merge.layers) {
            let run = at..at + merge.layers.len();
            vm.record.layers.splice(run, [merge.into]);
        }
        return vm.save_record();
    }

    if let Err(error) = remove_if_there(&vm.engine.layout.layer(&merge.into)) {
        tracing::warn!(
            %error, layer = %merge.into,
            "cannot remove the layer of an unfinished merge; the garbage collection will remove it"
        );
    }
    vm.save_record()
}

/// Removes the block nodes of the disk that the record does not name.
pub(super) async fn remove_stray_nodes(vm: &Instance) -> Result<(), MachineError> {
    let nodes = disk_nodes(vm).await?;
    let strays = nodes
        .difference(&needed_nodes(&vm.record))
        .cloned()
        .collect();
    remove_nodes(vm, strays).await
}

/// Returns the names of all block nodes that the machine needs.
fn needed_nodes(record: &VmRecord) -> BTreeSet<String> {
    let disk = record.layers_with_next();
    let merge = record.merge.iter().map(|merge| &merge.into);
    disk.iter()
        .chain(merge)
        .map(disk::layer_node)
        .chain(disk::image_node(record.image_disk.as_deref()))
        .map(|disk| disk.node)
        .collect()
}
