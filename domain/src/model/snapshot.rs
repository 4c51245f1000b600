//! Snapshots: captured states of VMs.

use std::{collections::BTreeSet, sync::Arc};

use super::{
    Accelerator, Checkpoint, CpuFeatures, Life, Millis, Step, TemplateVersion, Trail, VmSpec,
    split_tag,
};
use crate::{
    ids::{NodeId, OperationId, SnapshotId, VmId},
    layout::layouts,
    owners::{Captured, Ownership},
};

/// A snapshot: the memory, devices and disk of a VM at one instant.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Snapshot {
    pub id: SnapshotId,
    /// Name, unique among the owner's snapshots. `None` for a snapshot that a fork made for itself; such a snapshot is
    /// deleted with the last child.
    pub name: Option<String>,
    /// The owner, who requested the snapshot, and the owners that it is shared with.
    pub ownership: Ownership,
    pub vm: Captured,
    /// The snapshot that the captured VM was made from.
    pub parent: Option<SnapshotId>,
    /// Nodes that hold the snapshot's files.
    pub nodes: BTreeSet<NodeId>,
    /// The first holder, while it has not synced the files that another node has fetched from it. All later holders sync
    /// before they are listed. Read it with [`Self::durable_nodes`].
    pub unsynced: Option<NodeId>,
    /// True if the bucket holds the snapshot's files.
    pub is_in_bucket: bool,
    /// The VM's specification at the capture.
    pub spec: VmSpec,
    /// The VM's family. Forks of the snapshot join it, even if the VM was deleted.
    pub family: Option<VmId>,
    /// The VM's number in its group. The captured guest uses that member's addresses. `None` if the VM had no group.
    pub member: Option<u32>,
    /// The VM's lineage: see [`crate::Vm::lineage`].
    pub lineage: VmId,
    pub operation: OperationId,
    /// The content. `None` during the capture.
    pub content: Option<Content>,
    /// Why a node lost its copy. Empty if no copy was lost.
    pub lost: String,
    /// How many forks each node that holds the snapshot keeps ready.
    pub warm: u32,
    /// Requested number of nodes that hold the snapshot; 0 if none was requested.
    pub replicas: u32,
    /// The nodes chosen to hold the `replicas` copies; they fetch the files. Chosen with the request and again when a
    /// node is lost. Other nodes may hold copies too.
    pub copies: BTreeSet<NodeId>,
    /// True if the VM's schedule requested the snapshot. It is deleted once enough newer ones are safe.
    pub is_scheduled: bool,
    /// How long the snapshot is kept. After that it is deleted together with its last dependent.
    pub life: Life,
    /// When the snapshot was requested.
    pub created_at: Millis,
    pub template: TemplateVersion,
    pub note: Note,
    /// The VM's [boot](crate::Vm::boot) at the capture. `None` before [`crate::features::HISTORY`].
    pub boot: Option<u64>,
    /// The history that an imported snapshot claims, newest first.
    pub imported: Arc<Vec<HistoryStep>>,
    /// Whether the VM was a sandbox. `None` before [`crate::features::SECOND_COPIES`].
    pub was_sandbox: Option<bool>,
    /// The VM's [trail](crate::Vm::trail) at the capture.
    pub trail: Option<Arc<Trail>>,
    pub checkpoint: Option<Checkpoint>,
    /// The VM's [last reset](crate::Vm::last_reset) at the capture.
    pub last_reset: Option<LastReset>,
}

/// The last time that a VM went back: by a reset, an undo, a failover or the loss of its node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LastReset {
    /// The boot that ended. Snapshots of later boots follow the reset.
    pub boot: u64,
    /// The target, or an earlier state once that has been deleted.
    pub to: SnapshotId,
}

/// Who took a snapshot, and why. Both may be empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Note {
    pub author: String,
    pub message: String,
}

/// One snapshot in a history.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HistoryStep {
    pub name: String,
    pub note: Note,
    pub created_at: Millis,
    pub added_bytes: u64,
    /// The command of an imported checkpoint. It can contain secrets, and is as private as [`Step::command`].
    pub command: String,
}

impl Snapshot {
    /// The steps that were running at the capture, and keep it from being a state between two steps.
    pub fn overlapping(&self) -> impl Iterator<Item = &super::RunningStep> {
        let running = self.trail.iter().flat_map(|trail| &trail.running);
        running.filter(|step| !(step.has_marked && self.step().is_some()))
    }

    /// The snapshot's name and its tags, each as the name of a template and a tag.
    pub fn references(&self) -> impl Iterator<Item = (&str, &str)> {
        self.name
            .iter()
            .chain(&self.template.tags)
            .map(|text| split_tag(text))
    }

    /// True if the snapshot has a name or a tag.
    pub fn is_named(&self) -> bool {
        self.references().next().is_some()
    }

    /// True if neither a node nor the bucket has the files.
    pub fn is_lost(&self) -> bool {
        self.nodes.is_empty() && !self.is_in_bucket
    }

    /// The content, if a node or the bucket holds its files.
    pub(crate) fn stored(&self) -> Option<&Content> {
        self.content.as_ref().filter(|_| !self.is_lost())
    }

    /// True for a checkpoint that its VM keeps.
    pub fn is_kept_checkpoint(&self) -> bool {
        self.checkpoint
            .as_ref()
            .is_some_and(|checkpoint| checkpoint.is_kept)
    }

    /// The step after which this checkpoint was taken.
    pub fn step(&self) -> Option<&Step> {
        self.checkpoint.as_ref()?.step.as_ref()
    }

    /// From now on, the VM neither keeps nor deletes this snapshot as a scheduled one or as a checkpoint.
    pub(crate) fn release_from_vm(&mut self) {
        self.is_scheduled = false;
        if let Some(checkpoint) = &mut self.checkpoint {
            checkpoint.is_kept = false;
        }
    }

    /// Removes the name and all tags.
    pub(crate) fn clear_names(&mut self) {
        self.name = None;
        if std::mem::take(&mut self.template).follows_nodes() {
            (self.replicas, self.copies) = Default::default();
        }
    }

    /// Size of the stream in bytes; 0 while unknown.
    pub fn stream_bytes(&self) -> u64 {
        let content = self.content.as_ref();
        content.map_or(0, |content| content.stream_bytes)
    }

    /// The nodes whose copies survive a power failure.
    pub fn durable_nodes(&self) -> impl Iterator<Item = NodeId> {
        // Without checksums, a node cannot verify its files after a reboot, and discards them.
        let has_checksums = self
            .content
            .as_ref()
            .is_some_and(|content| matches!(content.safety, Safety::Disk(_)));
        let nodes = self.nodes.iter().copied();
        nodes.filter(move |node| has_checksums && self.unsynced != Some(*node))
    }

    /// True while a holder has yet to sync files that another node has fetched from it.
    pub fn has_unsynced_holder(&self) -> bool {
        self.unsynced.is_some_and(|node| self.nodes.contains(&node))
    }

    /// How many nodes have the snapshot on disk. If `replicas` is set, only the nodes in `copies` count.
    pub fn copies_on_disk(&self) -> u32 {
        let counted = self
            .durable_nodes()
            .filter(|node| self.replicas == 0 || self.copies.contains(node));
        u32::try_from(counted.count()).unwrap_or(u32::MAX)
    }

    /// True if the snapshot survives the loss of one host: at least two nodes have it on disk, and at least `replicas`.
    pub fn is_replicated(&self) -> bool {
        self.copies_on_disk() >= self.replicas.max(2)
    }

    /// True if at least `replicas` nodes, and at least one, have the snapshot on disk.
    pub fn is_held_as_asked(&self) -> bool {
        self.copies_on_disk() >= self.replicas.max(1)
    }
}

/// The content of a finished snapshot.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Content {
    /// The oldest file of the memory. It has all of the memory if [`SnapshotFiles::memory`] is empty.
    pub base: FileId,
    /// The stream: device state and the memory pages that are in no other file.
    pub stream: FileId,
    /// Disk layers, newest first; the image's disk is below them. Empty for a VM without a disk.
    pub layers: Vec<FileId>,
    /// The accelerator that ran the guest.
    pub accelerator: Accelerator,
    /// The CPU model that the guest saw.
    pub cpu_model: String,
    /// The host's processor: see [`crate::Capacity::processor`].
    pub processor: String,
    /// QEMU's exact version.
    pub qemu_version: String,
    /// The machine type in QEMU's spelling.
    pub machine: String,
    /// The devices in order, named as in `qemu::spec`.
    pub devices: Vec<String>,
    /// Whether the guest's agent answered at the time of the capture.
    pub agent: bool,
    /// Bytes of memory that the snapshot has in the base and in memory layers.
    pub base_bytes: u64,
    /// Size of the stream in bytes.
    pub stream_bytes: u64,
    /// The stream's checksum. Verified before every load.
    pub stream_checksum: Checksum,
    /// Size of the newest layer in bytes.
    pub layer_bytes: u64,
    /// Which failures the snapshot survives.
    pub safety: Safety,
    /// How the capture went.
    pub report: CaptureReport,
    /// How much the snapshot needs of each file. Empty for snapshots from before the feature `memory-layers`.
    pub files: SnapshotFiles,
    /// The guest's CPU features under KVM. If they are unknown, [`Self::processor`] decides which hosts can load it.
    pub cpu_features: CpuFeatures,
}

/// The parts of files that a snapshot needs, apart from its stream.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SnapshotFiles {
    /// The base and the memory layers, oldest first. The stream says where their pages belong.
    pub memory: Vec<FileUse>,
    /// The disk layers, newest first. Each is needed as a whole.
    pub disk: Vec<FileUse>,
    /// Bytes that the capture added to the node's disk: the stream, and its new files of memory and disk.
    pub added_bytes: u64,
}

/// The part of one file that a snapshot needs. Of two snapshots in one line of history, the later one needs no page of
/// a common file that the earlier one does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FileUse {
    pub file: FileId,
    /// Size of the part in bytes.
    pub bytes: u64,
}

impl Content {
    /// True if the memory is one whole file, as in snapshots from before the feature `memory-layers`.
    pub fn is_flat(&self) -> bool {
        self.files.memory.is_empty()
    }

    /// The files of the memory, oldest first.
    pub fn memory(&self) -> impl Iterator<Item = FileUse> + '_ {
        let whole = self.is_flat().then_some(FileUse {
            file: self.base,
            bytes: self.base_bytes,
        });
        whole.into_iter().chain(self.files.memory.iter().copied())
    }

    /// Bytes that a node without any of the files must store, excluding the image and the layers below the newest one.
    pub fn bytes(&self) -> u64 {
        let memory = self.base_bytes.saturating_add(self.stream_bytes);
        memory.saturating_add(self.layer_bytes)
    }
}

/// A file's name: the id of the VM whose first boot created it, an id derived from the operation that created it, or
/// a new id. Names are never reused, not even when an operation is restarted: reports about the first attempt may still
/// be on their way into the state.
pub type FileId = u128;

/// A file's checksum, as the fork engine computes it.
pub type Checksum = u32;

/// Which failures a snapshot survives.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Safety {
    /// The end of the agent, but no reboot of the host.
    Memory,
    /// A reboot of the host: the files are on disk. After a reboot they are verified with these checksums before use.
    Disk(Checksums),
}

/// Checksums of the files that a snapshot shares with others.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Checksums {
    /// Checksum of the base, if the snapshot [is flat](Content::is_flat).
    pub base: Checksum,
    /// Checksums of the layers, in the same order.
    pub layers: Vec<Checksum>,
    /// Checksums of the pages that the snapshot needs of each file in [`SnapshotFiles::memory`], in the same order.
    pub memory: Vec<Checksum>,
}

/// How a running VM is captured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CaptureMode {
    /// `Live` where the host supports it, otherwise `Paused`.
    Auto,
    /// Pause the VM, then copy everything.
    Paused,
    /// Copy memory while the VM runs; fail if the host does not support it.
    Live,
}

/// Measurements of a capture. Times are in microseconds.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CaptureReport {
    /// From QEMU's STOP event to its RESUME event.
    pub pause_us: u64,
    /// From sending `stop` until `cont` returned.
    pub agent_pause_us: u64,
    /// Work done before the pause.
    pub ahead_us: u64,
    /// Part of the pause: stopping the VM.
    pub stop_us: u64,
    /// Part of the pause: switching the disk to a new overlay.
    pub disk_us: u64,
    /// Part of the pause: saving the device state.
    pub devices_us: u64,
    /// Part of the pause: finding the dirty pages.
    pub scan_us: u64,
    /// Part of the pause: copying the dirty pages.
    pub copy_us: u64,
    /// Part of the pause: continuing the VM.
    pub cont_us: u64,
    /// After the pause: writing the stream.
    pub write_us: u64,
    /// Copy rounds while the guest ran.
    pub rounds: u32,
    /// Bytes copied while the guest ran.
    pub ahead_bytes: u64,
    /// Bytes copied during the pause.
    pub paused_bytes: u64,
    /// Whether a new base or memory layer was created.
    pub new_base: bool,
    /// Whether memory was copied while the guest ran.
    pub live: bool,
    /// Why the pause was longer than it should be.
    pub note: String,
}

layouts! {
    struct Snapshot {
        id, name, ownership, vm, parent, nodes, spec, family, member, lineage, operation, content, lost, warm, replicas,
        copies, is_scheduled, life, created_at;
        1: template in "templates", 2: note in "history", 3: boot in "history", 4: imported in "history",
        5: is_in_bucket in "bucket", 6: was_sandbox in "second-copies",
        7: trail in "checkpoints", 8: checkpoint in "checkpoints", 9: unsynced in "durable-copies",
        10: last_reset in "rescues",
    }
    struct LastReset { boot, to }
    struct Note { author, message }
    struct HistoryStep { name, note, created_at, added_bytes; 1: command in "yielding-checkpoints" }
    struct Content {
        base, stream, layers, accelerator, cpu_model, processor, qemu_version, machine, devices, agent, base_bytes,
        stream_bytes, stream_checksum, layer_bytes, safety, report;
        1: files in "memory-layers", 2: cpu_features in "cpu-features",
    }
    struct SnapshotFiles { memory, disk, added_bytes }
    struct FileUse { file, bytes }
    enum Safety { 0: Memory, 1: Disk(checksums) }
    struct Checksums { base, layers; 1: memory in "memory-layers" }
    enum CaptureMode { 0: Auto, 1: Paused, 2: Live }
    struct CaptureReport {
        pause_us, agent_pause_us, ahead_us, stop_us, disk_us, devices_us, scan_us, copy_us, cont_us, write_us, rounds,
        ahead_bytes, paused_bytes, new_base, live, note,
    }
}
