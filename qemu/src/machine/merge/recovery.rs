//! Merges whose job does not run any more: after a failure, or when a new agent adopts the machine.

use std::{collections::BTreeSet, fs, io};

use super::{
    position,
    progress::{Phase, job_id},
};
use crate::{
    disk,
    machine::{Machine, MachineError},
    qmp::{JobDismiss, JobStatus, QueryJobs},
    record::VmRecord,
};

impl Machine {
    /// Continues or discards the merge of an earlier agent, depending on whether its job exists.
    pub(crate) async fn adopt_merge(&mut self) -> Result<(), MachineError> {
        // Captures that the earlier agent did not report are repeated, so the replaced layers are not needed.
        let changed = !self.record.replaced.is_empty();
        self.record.replaced.clear();
        if changed {
            self.record.save(&self.dir)?;
        }
        let ours = self.record.merge.as_ref().map(|merge| job_id(&merge.into));
        let mut phase = None;
        for known in self.qmp.run(QueryJobs).await? {
            if Some(&known.id) == ours.as_ref() {
                phase = Some(match known.status {
                    JobStatus::Pending | JobStatus::Concluded => Phase::Copied,
                    JobStatus::Other => Phase::Running,
                });
            } else if known.status == JobStatus::Concluded {
                self.qmp.run(JobDismiss { id: known.id }).await?;
            }
        }
        match phase {
            Some(phase) => self.merging.phase = phase,
            None => self.end_merge_without_job().await?,
        }
        let wanted = wanted_nodes(&self.record);
        let strays = self
            .disk_nodes()
            .await?
            .difference(&wanted)
            .cloned()
            .collect();
        self.remove_nodes(strays).await
    }

    /// Ends a merge that has no job any more: completes it if the new layer is already in QEMU's chain, and otherwise
    /// discards it.
    pub(super) async fn end_merge_without_job(&mut self) -> Result<(), MachineError> {
        let Some(merge) = self.record.merge.take() else {
            return Ok(());
        };
        let id = job_id(&merge.into);
        if self.finalize_job(&id).await?.is_some() {
            self.qmp.run(JobDismiss { id }).await?;
        }
        // QEMU refuses to remove a node that is in use.
        let node = disk::layer_node(&merge.into).node;
        self.remove_nodes(vec![node.clone()]).await?;
        if self.disk_nodes().await?.contains(&node) {
            if let Some(at) = position(&self.record.layers, &merge.layers) {
                let run = at..at + merge.layers.len();
                self.record.layers.splice(run, [merge.into]);
            }
            return Ok(self.record.save(&self.dir)?);
        }
        match fs::remove_file(self.engine.layout.layer(&merge.into)) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                tracing::warn!(
                    %error, layer = %merge.into,
                    "cannot remove the layer of an unfinished merge; the garbage collection will remove it"
                );
            }
            _ => {}
        }
        Ok(self.record.save(&self.dir)?)
    }
}

/// Returns the names of all block nodes that the machine needs.
fn wanted_nodes(record: &VmRecord) -> BTreeSet<String> {
    let disk = record.layers_with_next();
    let merge = record.merge.iter().map(|merge| &merge.into);
    disk.iter()
        .chain(merge)
        .map(disk::layer_node)
        .chain(disk::image_node(record.image_disk.as_deref()))
        .map(|disk| disk.node)
        .collect()
}
