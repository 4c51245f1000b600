//! Merges layers of a running machine's disk to keep its chain short. The guest keeps running, and captures remain
//! possible.
//!
//! QEMU copies the data: the agent creates a new layer on top of the newest layer to be merged, and a `block-stream`
//! job copies the content of the merged layers into it. Nothing uses the new layer meanwhile. When the job is done, the
//! new layer becomes read-only, and the layer above the merged ones gets it as its backing file. Both chains have the
//! same content, so the chain in the record is correct at every moment.
//!
//! The machine's owner waits for [`Machine::happened`] and then calls [`Machine::continue_merge`].

mod nodes;
mod plan;
pub(super) mod progress;
mod recovery;

use std::{
    fs::{self, File},
    io,
    ops::Range,
};

use os::failpoint;

use self::progress::{Phase, job_id, replaced};
use super::{Machine, MachineError, in_thread, system};
use crate::{
    disk,
    names::{LayerName, StreamName},
    qmp::{BlockStream, BlockdevAdd, Job, JobDismiss, JobFinalize, JobStatus, QmpError, QueryJobs},
    record::{Merge, Stage},
    sparse::allocated_bytes,
    spec::backed_node,
};

pub use self::plan::plan_merge;
pub use super::events::MachineEvent;

/// Maximum number of frozen layers of a machine that was captured itself. Its forks have one more.
pub const OWN_LIMIT: usize = 4;
/// Maximum number of frozen layers of a machine that inherited all of them from its parent. The limit is higher because
/// the parent merges them as well. A hundred forks need not copy the same data a hundred times.
pub const INHERITED_LIMIT: usize = 6;
/// Speed limit of a merge, bytes per second. It keeps the load on other guests low.
const SPEED: u64 = 64 << 20;

impl Machine {
    /// Requests a merge if the chain is too long, unless merging the same chain has failed. Returns quickly.
    pub fn want_merge(&mut self) {
        if self.merging.phase == Phase::Idle
            && self.record.stage == Stage::Running
            && self.merging.failed != self.record.layers
            && self.frozen().len() > self.merge_limit()
        {
            self.merging.phase = Phase::Waiting;
        }
    }

    /// Returns whether a merge is running or waits for its turn.
    pub fn is_merging(&self) -> bool {
        self.merging.phase != Phase::Idle
    }

    fn merge_limit(&self) -> usize {
        if self.merging.captured {
            OWN_LIMIT
        } else {
            INHERITED_LIMIT
        }
    }

    /// Returns all layers except the writable one.
    fn frozen(&self) -> &[LayerName] {
        self.record.layers.get(1..).unwrap_or_default()
    }

    /// Performs the next step of a merge: starts the job, or puts the merged layer into the chain. `name` is the name
    /// for a new layer, and must never have been used. After a failure the machine continues with the old chain.
    pub async fn continue_merge(&mut self, name: LayerName) -> Result<(), MachineError> {
        let result = match self.merging.phase {
            Phase::Idle | Phase::Running => return Ok(()),
            Phase::Waiting => self.begin_merge(name).await,
            Phase::Copied => self.finish_merge().await,
        };
        match result {
            Ok(true) => self.merging.phase = Phase::Running,
            Ok(false) => self.become_idle(),
            // The state of the merge is unknown. Adopting the machine again will determine it.
            Err(
                error @ MachineError::Qmp(QmpError::Connection { .. } | QmpError::TimedOut { .. }),
            ) => {
                return Err(error);
            }
            Err(error) => {
                self.merging.failed = self.record.layers.clone();
                self.become_idle();
                self.end_merge_without_job().await?;
                return Err(error);
            }
        }
        Ok(())
    }

    /// Ends the current merge, and lets another machine merge.
    fn become_idle(&mut self) {
        self.merging.phase = Phase::Idle;
        self.merging.turn = None;
    }

    /// Starts the job if the chain is still too long. Returns whether it did.
    async fn begin_merge(&mut self, name: LayerName) -> Result<bool, MachineError> {
        let Some(range) = self.plan_next_merge()? else {
            return Ok(false);
        };
        if self.engine.layout.layer(&name).exists() {
            return Err(MachineError::NotReady(
                "a layer with this name exists already",
            ));
        }
        let bytes = self.disk_bytes().await?;
        let merged = self.frozen()[range.clone()].to_vec();
        let above_base = self.frozen().get(range.end).map(disk::layer_node);
        let image = disk::image_node(self.record.image_disk.as_deref());
        let base = above_base.or(image).map(|disk| disk.node);
        let newest = disk::layer_node(&merged[0]).node;
        tracing::debug!(vm = %self.dir.path().display(), layers = merged.len(), into = %name, "merging layers");

        self.engine.overlays.prepare(bytes).await?;
        // Save the record before creating the file. Otherwise the garbage collection would remove it as an unused
        // layer.
        self.record.merge = Some(Merge {
            into: name.clone(),
            layers: merged,
        });
        self.record.save(&self.dir)?;
        failpoint::reached("merge.saved");
        self.engine
            .overlays
            .create(&name, bytes, self.record.user)?;
        failpoint::reached("merge.layer-made");
        let node = disk::layer_node(&name);
        self.qmp
            .run(BlockdevAdd(backed_node(&node, true, Some(&newest))))
            .await?;
        failpoint::reached("merge.layer-open");
        self.qmp
            .run(BlockStream {
                job_id: job_id(&name),
                device: node.node,
                // The file gets no backing path: the record defines the chain.
                backing_file: base.as_ref().map(|_| String::new()),
                base_node: base,
                speed: SPEED,
                // QEMU 8.2.2 never releases the new layer if the job ends while `stop` flushes the disks.
                auto_finalize: false,
                auto_dismiss: false,
            })
            .await?;
        failpoint::reached("merge.job-begun");
        Ok(true)
    }

    /// Returns the frozen layers to merge, or `None` if the chain is short enough.
    fn plan_next_merge(&self) -> Result<Option<Range<usize>>, MachineError> {
        let sizes = self
            .frozen()
            .iter()
            .map(|layer| {
                Ok(allocated_bytes(&fs::metadata(
                    self.engine.layout.layer(layer),
                )?))
            })
            .collect::<io::Result<Vec<_>>>()
            .map_err(system("cannot read the sizes of the disk's layers"))?;
        Ok(plan_merge(&sizes, self.merge_limit()))
    }

    /// Replaces the merged layers in the chain by the new one. Returns `true` if the job is still running.
    async fn finish_merge(&mut self) -> Result<bool, MachineError> {
        let Some(merge) = self.record.merge.clone() else {
            return Ok(false);
        };
        failpoint::reached("merge.job-ended");
        let id = job_id(&merge.into);
        match self.finalize_job(&id).await? {
            Some(known) if known.status != JobStatus::Concluded => return Ok(true),
            Some(Job {
                error: Some(reason),
                ..
            }) => return Err(MachineError::Merge(reason)),
            Some(_) => {}
            None => return Err(MachineError::NotReady("QEMU has no job for the merge")),
        }
        let at = position(&self.record.layers, &merge.layers)
            .filter(|at| *at > 0)
            .ok_or(MachineError::NotReady(
                "the merged layers are not in the chain",
            ))?;
        let end = at + merge.layers.len();
        let below = self
            .record
            .layers
            .get(end)
            .map(disk::layer_node)
            .or_else(|| disk::image_node(self.record.image_disk.as_deref()));
        let (merged, above) = (
            disk::layer_node(&merge.into),
            disk::layer_node(&self.record.layers[at - 1]),
        );
        // Dismiss the job first: most versions of QEMU keep the new layer open for the job's writes until then. If the
        // agent crashes after this point, its successor finds a merge without a job: see `end_merge_without_job`.
        self.qmp.run(JobDismiss { id }).await?;
        failpoint::reached("merge.job-dismissed");
        let reopened = self.reopen(&merged, false, below.as_ref()).await;
        if let Err(MachineError::Qmp(QmpError::Refused { .. })) = reopened {
            // The new layer is not in the chain yet. `end_merge_without_job` could not tell if something else uses
            // the layer, as QEMU 8.2.2 may after a job that an older agent started with `auto-finalize`.
            self.record.merge = None;
            self.record.save(&self.dir)?;
            self.remove_nodes(vec![merged.node.clone()]).await?;
        }
        reopened?;
        failpoint::reached("merge.layer-reopened");
        self.freeze_layer(&merge.into).await?;
        failpoint::reached("merge.layer-closed");
        self.reopen(&above, at == 1, Some(&merged)).await?;
        failpoint::reached("merge.in-chain");

        self.record.layers.splice(at..end, [merge.into.clone()]);
        self.record.merge = None;
        if !self.merging.pinned.is_empty() {
            let pinned = self.merging.pinned.clone();
            self.merging.replaced.push((pinned, merge.layers.clone()));
        }
        self.record.replaced = replaced(&self.merging.replaced);
        self.record.save(&self.dir)?;
        failpoint::reached("merge.chain-saved");
        tracing::debug!(vm = %self.dir.path().display(), layers = self.record.layers.len(), "merged layers");

        self.remove_nodes(
            merge
                .layers
                .iter()
                .map(|layer| disk::layer_node(layer).node)
                .collect(),
        )
        .await?;
        failpoint::reached("merge.layers-closed");
        Ok(false)
    }

    /// Ends a job if it has copied all data. Returns its state afterwards, or `None` if there is no such job.
    async fn finalize_job(&self, id: &str) -> Result<Option<Job>, QmpError> {
        let find = async || {
            let jobs = self.qmp.run(QueryJobs).await?;
            Ok(jobs.into_iter().find(|job| job.id == id))
        };
        match find().await? {
            Some(job) if job.status == JobStatus::Pending => {
                self.qmp.run(JobFinalize { id: job.id }).await?;
                failpoint::reached("merge.job-finalized");
                find().await
            }
            other => Ok(other),
        }
    }

    /// Writes a merged layer to disk and makes it read-only.
    async fn freeze_layer(&self, name: &LayerName) -> Result<(), MachineError> {
        let (overlays, name) = (self.engine.overlays.clone(), name.clone());
        let path = self.engine.layout.layer(&name);
        in_thread("cannot freeze a merged layer", move || {
            File::open(&path)?.sync_all()?;
            overlays.freeze(&name)
        })
        .await
    }

    /// Ends the protection of a capture's layers. Call this once the snapshot is in the replicated state, or if it will
    /// never be.
    pub fn release(&mut self, stream: &StreamName) -> Result<(), MachineError> {
        self.forget_prepared(stream);
        self.merging.pinned.remove(stream);
        for (pinned, _) in &mut self.merging.replaced {
            pinned.remove(stream);
        }
        self.merging
            .replaced
            .retain(|(pinned, _)| !pinned.is_empty());
        let left = replaced(&self.merging.replaced);
        if left != self.record.replaced {
            self.record.replaced = left;
            self.record.save(&self.dir)?;
        }
        Ok(())
    }
}

/// Returns the position of the adjacent layers `run` in the chain.
fn position(layers: &[LayerName], run: &[LayerName]) -> Option<usize> {
    layers
        .windows(run.len().max(1))
        .position(|part| part == run)
}
