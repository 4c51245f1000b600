//! Kinds of events, and the words that users filter by.

use std::fmt;

use crate::layout::layouts;

macro_rules! kinds {
    ($($(#[$doc:meta])* $name:ident = $word:literal,)*) => {
        /// What happened. The words are a stable interface. They have the form OBJECT.CHANGE.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
        pub enum EventKind {
            $($(#[$doc])* $name,)*
        }

        impl EventKind {
            pub const ALL: &[Self] = &[$(Self::$name,)*];

            pub fn word(self) -> &'static str {
                match self {
                    $(Self::$name => $word,)*
                }
            }
        }
    };
}

kinds! {
    /// The cluster was founded.
    ClusterFounded = "cluster.founded",
    /// The cluster switched to a newer format version, or enabled a feature.
    ClusterUpgraded = "cluster.upgraded",
    /// The replacement of the certificate authority started: the new key is sent to all nodes.
    AuthoritySpreading = "authority.spreading",
    /// The new authority signs certificates.
    AuthorityRenewing = "authority.renewing",
    /// Only the new authority is trusted.
    AuthorityFinished = "authority.finished",
    /// An administrator reported that the old authority's key was stolen.
    AuthorityCompromised = "authority.compromised",
    /// A join token was created.
    TokenCreated = "token.created",
    /// A token admitted a new node.
    TokenUsed = "token.used",
    /// A token became unusable: its node has started, or the token was revoked or expired.
    TokenEnded = "token.ended",
    /// A certificate was issued.
    CertificateIssued = "certificate.issued",
    /// A certificate was revoked.
    CertificateRevoked = "certificate.revoked",
    /// An expired certificate was removed from the state.
    CertificateEnded = "certificate.ended",
    /// An owner's quota was set.
    QuotaSet = "quota.set",
    /// An owner's quota was removed.
    QuotaDeleted = "quota.deleted",
    /// A node was admitted.
    NodeJoined = "node.joined",
    /// A node's agent started for the first time.
    NodeStarted = "node.started",
    /// A node's address changed.
    NodeMoved = "node.moved",
    /// A node's labels changed.
    NodeLabelled = "node.labelled",
    /// New VMs are no longer placed on a node.
    NodeCordoned = "node.cordoned",
    /// New VMs are placed on a node again. Any drain has ended.
    NodeUncordoned = "node.uncordoned",
    /// A node's VMs are being moved away or suspended.
    NodeDraining = "node.draining",
    /// A drained node has no VMs left, or no running ones if they are suspended in place.
    NodeDrained = "node.drained",
    /// A node reported a changed capacity or certificate.
    NodeChanged = "node.changed",
    /// A node was removed, or forgotten because it never started.
    NodeRemoved = "node.removed",
    /// A lease was created.
    LeaseCreated = "lease.created",
    /// A lease ended. The objects bound to it are deleted.
    LeaseEnded = "lease.ended",
    /// An image was imported.
    ImageImported = "image.imported",
    /// Another node has fetched an image's files.
    ImageHeld = "image.held",
    /// A node gave up its spare copy of an image.
    ImageEvicted = "image.evicted",
    /// An image was shared with an owner or with everybody.
    ImageShared = "image.shared",
    /// The sharing of an image ended for an owner or for everybody.
    ImageUnshared = "image.unshared",
    /// Another property of an image changed.
    ImageChanged = "image.changed",
    /// An image was deleted.
    ImageDeleted = "image.deleted",
    /// A VM was created and placed on a node.
    VmCreated = "vm.created",
    /// A VM's desired power state changed.
    VmWanted = "vm.wanted",
    /// A VM is being started.
    VmStarting = "vm.starting",
    /// A VM runs.
    VmRunning = "vm.running",
    VmPaused = "vm.paused",
    /// A VM has no process, because this was requested or because its guest powered off.
    VmStopped = "vm.stopped",
    /// A VM ended unexpectedly or could not be started.
    VmFailed = "vm.failed",
    /// A VM was suspended to disk.
    VmSuspended = "vm.suspended",
    /// A VM ended and is being restarted.
    VmRestarting = "vm.restarting",
    /// A VM was set to a snapshot or resumed from suspension.
    VmReset = "vm.reset",
    /// A VM was moved to another node.
    VmMoved = "vm.moved",
    /// A VM's node was lost, and the VM was restored from a snapshot on another node.
    VmRestored = "vm.restored",
    /// A VM could not be moved away from its drained node.
    VmStays = "vm.stays",
    /// Setup steps failed in a VM.
    VmUnready = "vm.unready",
    /// A VM was shared with an owner or with everybody.
    VmShared = "vm.shared",
    /// The sharing of a VM ended for an owner or for everybody.
    VmUnshared = "vm.unshared",
    /// The lifetime of a VM was changed.
    VmKept = "vm.kept",
    /// Another property of a VM changed.
    VmChanged = "vm.changed",
    /// A VM was deleted.
    VmDeleted = "vm.deleted",
    /// The capture of a VM started.
    SnapshotBegun = "snapshot.begun",
    /// A snapshot can be forked.
    SnapshotReady = "snapshot.ready",
    /// A snapshot was named or renamed.
    SnapshotNamed = "snapshot.named",
    /// A snapshot lost its name. It is deleted with its last dependent.
    SnapshotUnnamed = "snapshot.unnamed",
    /// Another node has fetched a snapshot's files.
    SnapshotHeld = "snapshot.held",
    /// A node no longer has a snapshot's files.
    SnapshotLost = "snapshot.lost",
    /// A node gave up its spare copy of a snapshot.
    SnapshotEvicted = "snapshot.evicted",
    /// A snapshot is on disk and survives a reboot of its host.
    SnapshotSecured = "snapshot.secured",
    /// The number of forks kept ready for a snapshot was changed.
    SnapshotWarmed = "snapshot.warmed",
    /// A snapshot was shared with an owner or with everybody.
    SnapshotShared = "snapshot.shared",
    /// The sharing of a snapshot ended for an owner or for everybody.
    SnapshotUnshared = "snapshot.unshared",
    /// The lifetime of a snapshot was changed.
    SnapshotKept = "snapshot.kept",
    /// Another property of a snapshot changed.
    SnapshotChanged = "snapshot.changed",
    /// A snapshot was deleted, or its capture failed.
    SnapshotDeleted = "snapshot.deleted",
    /// An operation started.
    OperationBegun = "operation.begun",
    /// An operation made progress.
    OperationProgressed = "operation.progressed",
    /// The cancellation of an operation was requested.
    OperationCancelling = "operation.cancelling",
    /// An operation completed.
    OperationComplete = "operation.complete",
    OperationFailed = "operation.failed",
    /// A map was started.
    MapStarted = "map.started",
    /// A node started to drive a map.
    MapDriven = "map.driven",
    /// All items of a map have results.
    MapFinished = "map.finished",
    /// A map was cancelled.
    MapCancelled = "map.cancelled",
    MapFailed = "map.failed",
    /// A map was deleted, or its retention time ended.
    MapDeleted = "map.deleted",
    VolumeCreated = "volume.created",
    /// The size limit of a volume changed.
    VolumeResized = "volume.resized",
    /// A drain moved a volume to another node.
    VolumeMoved = "volume.moved",
    /// The node of a volume was removed.
    VolumeLost = "volume.lost",
    /// A volume was shared, or a reader gained or lost the right to write.
    VolumeShared = "volume.shared",
    /// The sharing of a volume ended for an owner or for everybody.
    VolumeUnshared = "volume.unshared",
    VolumeDeleted = "volume.deleted",
}

impl EventKind {
    /// True if the filter `text` selects this kind. A filter is a full word, or only its part before the dot.
    pub fn is_meant_by(self, text: &str) -> bool {
        let word = self.word();
        word == text || word.split_once('.').is_some_and(|(about, _)| about == text)
    }

    /// True if the event's details name the owner with whom an object is shared.
    pub(super) fn is_about_sharing(self) -> bool {
        matches!(
            self,
            Self::ImageShared
                | Self::ImageUnshared
                | Self::VmShared
                | Self::VmUnshared
                | Self::SnapshotShared
                | Self::SnapshotUnshared
                | Self::VolumeShared
                | Self::VolumeUnshared
        )
    }
}

impl fmt::Display for EventKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.word())
    }
}

layouts! {
    enum EventKind {
        0: ClusterFounded, 1: ClusterUpgraded, 2: AuthoritySpreading, 3: AuthorityRenewing, 4: AuthorityFinished,
        5: AuthorityCompromised, 6: TokenCreated, 7: TokenUsed, 8: TokenEnded, 9: CertificateIssued,
        10: CertificateRevoked, 11: CertificateEnded, 12: QuotaSet, 13: QuotaDeleted, 14: NodeJoined, 15: NodeStarted,
        16: NodeMoved, 17: NodeLabelled, 18: NodeCordoned, 19: NodeUncordoned, 20: NodeDraining, 21: NodeDrained,
        22: NodeChanged, 23: NodeRemoved, 24: LeaseCreated, 25: LeaseEnded, 26: ImageImported, 27: ImageHeld,
        28: ImageShared, 29: ImageUnshared, 30: ImageChanged, 31: ImageDeleted, 32: VmCreated, 33: VmWanted,
        34: VmStarting, 35: VmRunning, 36: VmPaused, 37: VmStopped, 38: VmFailed, 39: VmSuspended, 40: VmRestarting,
        41: VmReset, 42: VmMoved, 43: VmRestored, 44: VmStays, 45: VmUnready, 46: VmShared, 47: VmUnshared, 48: VmKept,
        49: VmChanged, 50: VmDeleted, 51: SnapshotBegun, 52: SnapshotReady, 53: SnapshotNamed, 54: SnapshotUnnamed,
        55: SnapshotHeld, 56: SnapshotLost, 57: SnapshotSecured, 58: SnapshotWarmed, 59: SnapshotShared,
        60: SnapshotUnshared, 61: SnapshotKept, 62: SnapshotChanged, 63: SnapshotDeleted, 64: OperationBegun,
        65: OperationProgressed, 66: OperationCancelling, 67: OperationComplete, 68: OperationFailed, 69: MapStarted,
        70: MapDriven, 71: MapFinished, 72: MapCancelled, 73: MapFailed, 74: MapDeleted,
        75: ImageEvicted in "eviction", 76: SnapshotEvicted in "eviction",
        77: VolumeCreated in "volumes", 78: VolumeResized in "volumes", 79: VolumeMoved in "volumes",
        80: VolumeLost in "volumes", 81: VolumeShared in "volumes", 82: VolumeUnshared in "volumes",
        83: VolumeDeleted in "volumes",
    }
}
