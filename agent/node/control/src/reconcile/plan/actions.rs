//! The input and the output of a plan.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use domain::{ImageId, NodeId, ObjectId, OperationId, SnapshotId, State, Vm, VmId, VmReport};
use os::sizing::Sizing;
use vms::status::VmStatus;

/// What a node observes of itself.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Observed {
    /// The VMs that were looked for. The plan leaves all others alone.
    pub scope: Scope,
    /// The VMs in the scope with files or processes on this node, including VMs that the state does not contain.
    pub vms: BTreeMap<VmId, VmStatus>,
    /// True once this agent's state has been up to date. The state that it starts with may be older than work that was
    /// already done.
    pub caught_up: bool,
    /// Operations that are running.
    pub operations: BTreeSet<OperationId>,
    /// Images of which all files are here.
    pub images: BTreeSet<ImageId>,
    /// Images that are being fetched.
    pub fetching: BTreeSet<ImageId>,
    /// Snapshots whose files a ready fork or a transfer has pinned.
    pub pinned: BTreeSet<SnapshotId>,
    /// Condition of snapshots' files. Missing for snapshots that were not checked.
    pub snapshots: BTreeMap<SnapshotId, FilesStatus>,
    /// Recent snapshots that this node holds and has not synced. The state may say that they are on disk, because
    /// another holder was faster.
    pub unsynced: BTreeSet<SnapshotId>,
    /// The VMs of which a snapshot is being synced to disk or verified.
    pub storing: BTreeSet<VmId>,
    /// How much the node does at once.
    pub sizing: Sizing,
    /// Snapshots whose files are being fetched, or have arrived but were not reported yet.
    pub coming: BTreeSet<SnapshotId>,
    /// VMs whose processes are connected to their groups' networks, or are just being connected.
    pub plugged: BTreeSet<VmId>,
}

/// The VMs that a round of the reconciler covers.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum Scope {
    #[default]
    All,
    Only(BTreeSet<VmId>),
}

impl Scope {
    /// True if the round covers this VM.
    pub fn contains(&self, vm: VmId) -> bool {
        match self {
            Self::All => true,
            Self::Only(vms) => vms.contains(&vm),
        }
    }

    /// The VMs in the scope that live on `node`.
    pub fn vms_of<'a>(&self, state: &'a State, node: NodeId) -> Vec<&'a Arc<Vm>> {
        match self {
            Self::All => state.vms.of(node).collect(),
            Self::Only(vms) => vms
                .iter()
                .filter_map(|vm| state.vms.get(vm))
                .filter(|vm| vm.node == node)
                .collect(),
        }
    }
}

/// Condition of a snapshot's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FilesStatus {
    /// Usable.
    Good,
    /// The host was rebooted since the files were written, so they must be verified with their checksums first.
    Unverified,
    /// A file's content is wrong, or was not on disk when the host went down.
    Damaged(String),
    /// A file is missing.
    Gone,
}

impl Observed {
    /// True unless the snapshot must be verified first or is damaged. If its files are missing, the start may go ahead
    /// and fail.
    pub(super) fn is_usable(&self, snapshot: SnapshotId) -> bool {
        !matches!(
            self.snapshots.get(&snapshot),
            Some(FilesStatus::Unverified | FilesStatus::Damaged(_))
        )
    }
}

/// An action for the node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Action {
    /// Fetch an image's files from another node.
    FetchImage(ImageId),
    /// Fetch a snapshot's files from nodes that have them.
    FetchSnapshot(SnapshotId),
    /// Boot a VM from its disk, for the first time in this boot or after a failure.
    Boot {
        vm: VmId,
        /// Number of the boot.
        boot: u64,
    },
    /// Start a fork that has never run from its snapshot.
    Restore {
        vm: VmId,
        /// Number of the boot.
        boot: u64,
        snapshot: SnapshotId,
        /// True if the VM stays paused after the start.
        paused: bool,
    },
    /// Pause a running VM.
    Pause(VmId),
    /// Resume a paused VM.
    Resume(VmId),
    /// Shut down a VM: its guest saves its work and powers off, or else is killed after a while.
    Stop(VmId),
    /// Kill the VM's process. The disk is kept.
    Kill(VmId),
    /// Kill the VM's process, and delete all files of the VM on this node.
    Destroy(VmId),
    /// Connect a VM's process to its group's network.
    Plug(VmId),
    /// Start an operation.
    Run(OperationId),
    /// Give up an operation that is running, or that can no longer be started.
    GiveUp {
        operation: OperationId,
        reason: String,
        /// True if a user cancelled the operation.
        cancelled: bool,
        /// True if the operation is running on this node.
        running: bool,
    },
    /// Claim tentative VMs, so that they may boot here.
    Claim(Vec<VmId>),
    /// Record that a VM cannot start, because the last copy of its image is gone.
    FailStart { vm: VmId, boot: u64, image: ImageId },
    /// Report the condition of VMs to the cluster.
    Report(Vec<VmReport>),
    /// Report that this node has lost the files of a snapshot.
    ReportLost {
        snapshot: SnapshotId,
        reason: String,
    },
    /// Sync a snapshot's files to disk.
    Secure(SnapshotId),
    /// Verify a snapshot's files with their checksums.
    Verify(SnapshotId),
    /// Remove files that nothing refers to, then report that these objects are gone from this node.
    Collect(Vec<ObjectId>),
}
