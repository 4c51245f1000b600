//! The disk of a snapshot, with the files that a fork of it has.
//!
//! A snapshot's own layers lack what its guest had only in its cache. So the guest continues for a moment in a temporary
//! process, and writes its cache to one more layer. That process is not in the cluster's state, and therefore has no
//! network, ports or devices, and has volumes only if it [stands for a VM](Saving::Shutdown). Its guest gets no new identity,
//! so no hook runs, and no waiting program continues.
//!
//! The process ends with the future that started it. If the agent dies, the next one finds the
//! [mark](qemu::layout::VmDir::temporary_mark). The sweep removes the layer once nothing uses it.

use std::{fs, io, time::Duration};

use common::host::{Host, admission::Need};
use domain::{Accelerator, Allowance, CHILD_BYTES, Content, FileId, GuestAgent, Snapshot, VmId};
use guest::channel::message::DISK_WARNING_STEP;
use qemu::{hardware::Hardware, names::DiskLayerName};
use storage::{files::FileSet, names::layer_name, pins::FilePin, transfer::Until};
use tokio::time::{Instant, timeout};
use ulid::Ulid;

use super::Launcher;
use crate::{
    VmHandle, Vms,
    attach::layers,
    command::{AfterLoad, ShutdownReason, VmCommand},
    errors::OperationError,
    guest::{Introduction, flush, identity::VolumeRoutes, pending_identities},
    launch::{self, Child},
    vm_name,
};

/// How long the guest may take to write its cache, which can have several GiB.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(120);

/// What the guest does before its disk is taken.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Saving {
    /// It writes its cache, so that the disk has the files of a fork.
    Cache,
    /// It shuts down, because this is its end: a suspended VM boots in place of resuming. Its programs reach the
    /// VM's volumes, with the locks and open files that they had.
    Shutdown(Option<VolumeRoutes>),
}

/// The layers of a snapshot's disk, above those of its image.
#[derive(Debug)]
pub struct SnapshotDisk {
    /// Newest first. The caller fetches those that belong to the snapshot.
    pub layers: Vec<FileId>,
    /// Says why files may be missing.
    pub warning: Option<String>,
    _pin: Option<FilePin>,
}

impl SnapshotDisk {
    /// Only the snapshot's own layers.
    pub fn without_cache(content: &Content, reason: &str) -> Self {
        Self {
            layers: content.layers.clone(),
            warning: Some(format!("{}: {reason}", proto::CACHE_MISSING)),
            _pin: None,
        }
    }

    /// The warning, as the result of an operation stores it.
    pub fn failed_step(&self) -> Option<String> {
        Some(format!("{DISK_WARNING_STEP}: {}", self.warning.as_ref()?))
    }

    /// True for a step from [`Self::failed_step`].
    pub fn is_warning(step: &str) -> bool {
        step.starts_with(DISK_WARNING_STEP)
    }
}

/// Ends a temporary process, and deletes its directory.
struct EndOnDrop<'a>(&'a Vms, VmId);

impl Drop for EndOnDrop<'_> {
    fn drop(&mut self) {
        if let Some(handle) = self.0.get(self.1) {
            handle.act(VmCommand::Destroy);
        }
    }
}

impl Launcher {
    /// Returns the disk of a snapshot for `owner`. It has a warning if the guest cannot run here, or does not cooperate.
    /// Fails if this host cannot do its part, such as for lack of memory.
    pub async fn disk_of(
        &self,
        host: &Host,
        snapshot: &Snapshot,
        content: &Content,
        owner: &str,
        saving: Saving,
    ) -> Result<SnapshotDisk, OperationError> {
        let hardware = match self.hardware_for_flush(host, snapshot, content, owner) {
            Ok(hardware) => hardware,
            Err(reason) => return Ok(SnapshotDisk::without_cache(content, &reason)),
        };
        let need = Need {
            memory: CHILD_BYTES,
            disk: 0,
        };
        self.storage.admit(need).await?;
        let _until_loaded = self.storage.pin_snapshot(snapshot.id, content).await;
        let obtain = self.storage.obtain(snapshot.id, content, Until::Whole);
        let _fetched = Box::pin(obtain).await?;

        let child = Child {
            id: VmId(Ulid::generate().0),
            boot: 1,
            spec: snapshot.spec.clone(),
            owner: Some(owner.to_owned()),
        };
        let _end = EndOnDrop(&self.vms, child.id);
        let volumes = match &saving {
            Saving::Cache => None,
            Saving::Shutdown(volumes) => volumes.clone(),
        };
        let handle = Box::pin(self.run_temporarily(&child, hardware, content, volumes)).await?;

        if let Err(error) = flush_when_up(&handle).await {
            let reason = format!("the guest did not write it: {error}");
            return Ok(SnapshotDisk::without_cache(content, &reason));
        }
        let warning = match saving {
            Saving::Cache => None,
            Saving::Shutdown(_) => shut_down(&handle).await?,
        };
        let disk = self.take_disk(&handle, child.spec.disk_bytes).await?;
        Ok(SnapshotDisk { warning, ..disk })
    }

    /// The machine in which the guest can write its cache, or the reason why there is none.
    fn hardware_for_flush(
        &self,
        host: &Host,
        snapshot: &Snapshot,
        content: &Content,
        owner: &str,
    ) -> Result<Hardware, String> {
        if !content.agent {
            return Err("the guest had no agent that could write it".to_owned());
        }

        let state = self.cluster.state();
        if content.accelerator == Accelerator::Tcg
            && state.emulation_allowance(owner) == Allowance::Never
            || snapshot.spec.may_nest() && state.nested_allowance(owner) == Allowance::Never
        {
            return Err(format!(
                "the limits of {owner} forbid the guest's processor"
            ));
        }
        launch::snapshot_hardware(&snapshot.spec, content, &host.fitness.now())
            .map_err(|problem| format!("this node cannot load the snapshot's memory: {problem}"))
    }

    async fn run_temporarily(
        &self,
        child: &Child,
        hardware: Hardware,
        content: &Content,
        volumes: Option<VolumeRoutes>,
    ) -> Result<VmHandle, OperationError> {
        let app_layers = &child.spec.attachments.layers;
        let layer_disk = layers::fetch(&self.cluster, &self.storage, app_layers).await?;
        let backing = self.backing(content)?;
        let check = self.check_stream(content);
        let (handle, _) = self.load(child, hardware, &backing, check, None).await?;

        // The mark comes first, because the next agent keeps any other process whose guest has run.
        let name = vm_name(child.id);
        let mark = self.vms.engine().layout.vm(&name).temporary_mark();
        fs::write(mark, "").map_err(OperationError::Flush)?;
        let go = handle.ask(|done| VmCommand::Go {
            name,
            boot: child.boot,
            then: AfterLoad::Run,
            layer_disk,
            done,
        });
        go.await??;

        let state = self.cluster.state();
        handle.guest().introduce(Introduction {
            identity: Default::default(),
            secrets: None,
            is_qemu: launch::image(&state, &child.spec)?.guest_agent == GuestAgent::Qemu,
            is_withheld: true,
            first_boot: None,
            volumes,
        });
        Ok(handle)
    }

    /// Ends the process, and returns its layers.
    async fn take_disk(
        &self,
        handle: &VmHandle,
        disk_bytes: u64,
    ) -> Result<SnapshotDisk, OperationError> {
        // A pause makes QEMU write its own caches.
        handle.tell(VmCommand::Pause).await?;
        handle.tell(VmCommand::Kill).await?;
        let empty = layer_name(Ulid::generate().0);
        let frozen = handle.ask(|done| VmCommand::FreezeDisk {
            layer: empty.clone(),
            disk_bytes,
            done,
        });
        let mut frozen = frozen.await??.ok_or(OperationError::NoProcess)?;

        // A layer without data would only lengthen the chain, and keep images from sharing their topmost layer.
        let layout = &self.vms.engine().layout;
        let length = |layer: &DiskLayerName| {
            let metadata = fs::metadata(layout.layer(layer)).map_err(OperationError::Flush);
            metadata.map(|metadata| metadata.len())
        };
        if let Some(newest) = frozen.first()
            && length(newest)? == length(&empty)?
        {
            frozen.remove(0);
        }

        let ids = frozen
            .iter()
            .map(|layer| Some(layer.0.parse::<VmId>().ok()?.0));
        let layers: Option<Vec<FileId>> = ids.collect();
        let layers = layers.ok_or(OperationError::InvalidLayerName)?;
        let pin = self.storage.pins.pin();
        pin.add(&FileSet::of_layers(&layers));
        Ok(SnapshotDisk {
            layers,
            warning: None,
            _pin: Some(pin),
        })
    }
}

/// Returns what may be lost.
async fn shut_down(handle: &VmHandle) -> Result<Option<String>, OperationError> {
    handle
        .tell(VmCommand::Stop(ShutdownReason::Requested))
        .await?;
    let end = handle.wait_for_end().await?;
    Ok(end.is_cut_short.then_some(end.detail))
}

async fn flush_when_up(handle: &VmHandle) -> io::Result<()> {
    let deadline = Instant::now() + pending_identities::TIMEOUT;
    // If the agent stays silent, the flush says so.
    handle.guest().identity_applied("", deadline).await;
    timeout(FLUSH_TIMEOUT, flush(handle.guest())).await?
}
