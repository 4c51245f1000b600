//! Merges layers of a running machine's disk to keep its chain short. The guest keeps running, and captures remain
//! possible.
//!
//! QEMU copies the data: the agent creates a new layer on top of the newest layer to be merged, and a `block-stream`
//! job copies the content of the merged layers into it. Nothing uses the new layer meanwhile. When the job is done, the
//! new layer becomes read-only, and the layer above the merged ones gets it as its backing file. Both chains have the
//! same content, so the chain in the record is correct at every moment.
//!
//! The machine's owner waits for `Machine::next_event` and then calls `Machine::continue_merge`.

mod job;
mod plan;
mod recovery;

use std::{collections::BTreeSet, fs, future::pending, ops::Range};

use os::failpoint;
use tokio::sync::OwnedSemaphorePermit;

use super::{
    chain::DiskChain,
    engine::Engine,
    errors::{MachineError, NotReady, system},
    instance::Instance,
    nodes::remove_nodes,
};
use crate::{
    disk,
    names::{DiskLayerName, StreamName},
    qmp::JobStatus,
    record::{Stage, VmRecord},
    sparse::allocated_bytes,
};

pub use self::plan::plan_merge;

/// Maximum number of frozen layers of a machine that was captured itself. Its forks have one more.
pub const OWN_LIMIT: usize = 4;

/// Maximum number of frozen layers of a machine that inherited all of them from its parent. The limit is higher because
/// the parent merges them as well. A hundred forks need not copy the same data a hundred times.
pub const INHERITED_LIMIT: usize = 6;

/// State of a machine's merges.
#[derive(Debug, Default)]
pub(super) struct Merger {
    phase: Phase,
    /// Held while a job runs, because only one machine of a node merges at a time.
    turn: Option<OwnedSemaphorePermit>,
    /// Whether a capture has added a layer to the chain, so that this machine itself makes the chain longer.
    has_own_layers: bool,
    /// The chain whose merge failed. The next attempt waits until the chain has changed.
    failed_chain: Vec<DiskLayerName>,
    /// Captures whose snapshots are not in the replicated state yet.
    pinned: BTreeSet<StreamName>,
    replaced: Vec<Replaced>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum Phase {
    #[default]
    Idle,
    /// Waits for its turn.
    Waiting,
    /// QEMU has the job.
    Running,
}

/// Layers that were merged, but may belong to snapshots that are not in the replicated state yet.
#[derive(Debug)]
struct Replaced {
    layers: Vec<DiskLayerName>,
    pinned_by: BTreeSet<StreamName>,
}

impl Merger {
    /// Continues or discards the merge of an earlier agent, depending on whether its job exists.
    pub async fn adopt(vm: &mut Instance) -> Result<Self, MachineError> {
        // Captures that the earlier agent did not report are repeated, so the replaced layers are not needed.
        if !vm.record.replaced.is_empty() {
            vm.update_record(|record| record.replaced.clear())?;
        }

        let mut merger = Self::default();
        match recovery::adopt_job(vm).await? {
            Some(status) => {
                merger.phase = Phase::Running;
                vm.reported.merge_job_ended = status != JobStatus::Other;
            }
            None => recovery::end_merge_without_job(vm).await?,
        }

        recovery::remove_stray_nodes(vm).await?;
        Ok(merger)
    }

    pub fn is_idle(&self) -> bool {
        self.phase == Phase::Idle
    }

    /// Begins to wait for a turn if the chain is too long.
    pub fn request(&mut self, record: &VmRecord) {
        if self.is_idle()
            && record.stage == Stage::Running
            && self.failed_chain != record.layers
            && record.frozen_layers().len() > self.limit()
        {
            self.phase = Phase::Waiting;
        }
    }

    /// Returns when a requested merge may begin, and never if none is requested. Cancellation safe.
    pub async fn wait_for_turn(&mut self, engine: &Engine) {
        if self.phase != Phase::Waiting {
            return pending().await;
        }
        // Acquiring cannot fail, since the semaphore is never closed.
        self.turn = engine.overlays.turns().acquire_owned().await.ok();
    }

    /// Begins or finishes a merge, if it is time for that.
    pub async fn step(
        &mut self,
        vm: &mut Instance,
        disk: &mut DiskChain,
        name: DiskLayerName,
    ) -> Result<(), MachineError> {
        let next = if vm.reported.merge_job_ended {
            self.finish(vm).await
        } else if self.phase == Phase::Waiting {
            self.begin(vm, disk, name).await
        } else {
            return Ok(());
        };

        match next {
            Ok(phase) => {
                self.enter(vm, phase);
                Ok(())
            }
            // The state of the merge is unknown. Adopting the machine again will determine it.
            Err(error) if error.is_unresponsive() => Err(error),
            Err(error) => {
                self.failed_chain = vm.record.layers.clone();
                self.enter(vm, Phase::Idle);
                recovery::end_merge_without_job(vm).await?;
                Err(error)
            }
        }
    }

    fn enter(&mut self, vm: &mut Instance, phase: Phase) {
        vm.reported.merge_job_ended = false;
        self.phase = phase;
        if phase == Phase::Idle {
            self.turn = None;
        }
    }

    /// Starts the job if the chain is still too long. Returns the next phase.
    async fn begin(
        &self,
        vm: &mut Instance,
        disk: &mut DiskChain,
        name: DiskLayerName,
    ) -> Result<Phase, MachineError> {
        let Some(range) = self.choose_layers(vm)? else {
            return Ok(Phase::Idle);
        };
        if vm.engine.layout.layer(&name).exists() {
            return Err(NotReady::LayerExists.into());
        }

        let disk_bytes = disk.size(vm).await?;
        job::start(vm, range, name, disk_bytes).await?;
        Ok(Phase::Running)
    }

    /// Replaces the merged layers in the chain by the new one, unless the job still runs. Returns the next phase.
    async fn finish(&mut self, vm: &mut Instance) -> Result<Phase, MachineError> {
        let Some(merge) = vm.record.merge.clone() else {
            return Ok(Phase::Idle);
        };
        failpoint::reached("merge.job-ended");

        let job = job::finalize(&vm.qmp, &merge.job_id())
            .await?
            .ok_or(NotReady::NoMergeJob)?;
        if job.status != JobStatus::Concluded {
            return Ok(Phase::Running);
        }
        if let Some(reason) = job.error {
            return Err(MachineError::Merge(reason));
        }

        let range = job::insert_layer(vm, &merge).await?;

        vm.record.layers.splice(range, [merge.into.clone()]);
        vm.record.merge = None;
        if !self.pinned.is_empty() {
            self.replaced.push(Replaced {
                layers: merge.layers.clone(),
                pinned_by: self.pinned.clone(),
            });
        }
        vm.record.replaced = self.replaced_layers();
        vm.save_record()?;
        failpoint::reached("merge.chain-saved");
        tracing::debug!(vm = %vm.dir.path().display(), layers = vm.record.layers.len(), "merged layers");

        let old_nodes = merge
            .layers
            .iter()
            .map(|layer| disk::layer_node(layer).node)
            .collect();
        remove_nodes(vm, old_nodes).await?;
        failpoint::reached("merge.layers-closed");
        Ok(Phase::Idle)
    }

    /// Returns the frozen layers to merge, or `None` if the chain is short enough.
    fn choose_layers(&self, vm: &Instance) -> Result<Option<Range<usize>>, MachineError> {
        let mut sizes = Vec::new();
        for layer in vm.record.frozen_layers() {
            let file = fs::metadata(vm.engine.layout.layer(layer))
                .map_err(system("cannot read the sizes of the disk's layers"))?;
            sizes.push(allocated_bytes(&file));
        }
        Ok(plan_merge(&sizes, self.limit()))
    }

    fn limit(&self) -> usize {
        if self.has_own_layers {
            OWN_LIMIT
        } else {
            INHERITED_LIMIT
        }
    }

    /// Keeps the files of a finished capture's layers until [`Self::unpin`], even if they are merged.
    pub fn pin(&mut self, stream: StreamName, has_added_layer: bool) {
        self.has_own_layers |= has_added_layer;
        self.pinned.insert(stream);
    }

    pub fn unpin(&mut self, vm: &mut Instance, stream: &StreamName) -> Result<(), MachineError> {
        self.pinned.remove(stream);
        self.replaced.retain_mut(|replaced| {
            replaced.pinned_by.remove(stream);
            !replaced.pinned_by.is_empty()
        });

        let layers = self.replaced_layers();
        if layers != vm.record.replaced {
            vm.update_record(|record| record.replaced = layers)?;
        }
        Ok(())
    }

    fn replaced_layers(&self) -> Vec<DiskLayerName> {
        self.replaced
            .iter()
            .flat_map(|replaced| &replaced.layers)
            .cloned()
            .collect()
    }
}
