//! Reasons why operations fail.

use std::{sync::Arc, time::Duration};

use client::failure::chain;
use common::host::admission::NoRoom;
use domain::{FailureCause, Rejection, SnapshotId};
use guest::channel::mux::Broken;
use helpers::switch::SwitchError;
use proto::Cause;
use qemu::{
    checksum::BadStream,
    exits::{self, End},
    machine::capture::CaptureError,
    record::RecordError,
};
use storage::{
    errors::{StorageError, Unusable},
    lineages::NoUser,
};
use tokio::task::JoinError;

use super::{
    Gone,
    attach::{devices::DeviceError, layers::AppLayerError},
    command::CommandError,
    guest::GuestUnreachable,
    launch::Incompatible,
    size_status::SizeError,
};

/// The reason why an operation, or one of its VMs, failed.
#[derive(Debug, thiserror::Error)]
pub enum OperationError {
    /// The operation was cancelled.
    #[error("it was cancelled")]
    Cancelled,
    /// The agent ends. The next one completes the operation.
    #[error("its agent ends")]
    AgentEnds,
    #[error("its VMs were given to another node")]
    Reassigned,
    #[error("the files of its snapshot must be verified first")]
    AwaitsVerification,
    #[error("it ended without this node")]
    EndedElsewhere,
    #[error("its node was away until the operation had expired")]
    Expired,
    #[error("the operation was ended")]
    Ended,
    #[error("its snapshot is not known")]
    SnapshotUnknown,
    #[error("its snapshot is not ready")]
    SnapshotNotReady,
    #[error("it has no VM")]
    NoVm,
    #[error("the VM is not known here yet")]
    VmUnknown,
    #[error("the VM was deleted meanwhile")]
    VmDeleted,
    #[error("it was deleted")]
    Deleted,
    #[error("the VM has no process")]
    NoProcess,
    #[error("the names of the capture's files are not valid ids")]
    InvalidCaptureName,
    #[error("the name of a disk layer is not a valid id")]
    InvalidLayerName,
    #[error("it has no target node")]
    NoTarget,
    #[error("its node's agent ended while it was stopped for the move; it continues there")]
    MoveInterrupted,
    #[error("its new node still has files of it from an earlier stay")]
    TargetNotClean,
    #[error("the node is overloaded: the VM would wait about {} s for its start", .0.as_secs())]
    Overloaded(Duration),
    #[error("the old node has stopped sending")]
    SourceStopped,
    #[error("there are already files or a process of it on this node")]
    ExistsOnTarget,
    #[error("its snapshot was not synced to its new node's disk in time")]
    NotSyncedOnTarget,
    #[error("it was deleted while it was being made")]
    ChildDeleted,
    #[error("its snapshot is gone")]
    SnapshotGone,
    #[error("cannot use the files of a temporary process")]
    Flush(#[source] std::io::Error),
    /// The host has no room.
    #[error(transparent)]
    NoRoom(#[from] NoRoom),
    /// Files are not here.
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// Files cannot be used.
    #[error(transparent)]
    Unusable(#[from] Unusable),
    /// A process cannot get a user.
    #[error(transparent)]
    NoUser(#[from] NoUser),
    /// The host cannot run the VM.
    #[error(transparent)]
    Incompatible(#[from] Incompatible),
    /// The host cannot load the memory of a snapshot that has a disk.
    #[error("{0}; {offer}", offer = domain::BOOT_DISK_OFFER)]
    OnlyDiskUsable(Incompatible),
    /// The guest did not come up from a snapshot's disk.
    #[error("its disk did not boot: {}", .0.detail)]
    NotBooted(End),
    #[error("its node's agent was restarted during the boot, and the guest does not answer")]
    BootUnconfirmed,
    #[error("the VM stays suspended")]
    StaysSuspended(#[source] Box<Self>),
    /// The VM cannot be captured with its devices.
    #[error("the guest does not release its devices")]
    Devices(#[from] DeviceError),
    /// A fork does not have the requested layers.
    #[error("{mark} layers", mark = Cause::NotMounted)]
    AppLayers(#[from] AppLayerError),
    /// A fork does not have the requested volumes. Contains the guest's reason.
    #[error("{mark} volumes: {0}", mark = Cause::NotMounted)]
    Volumes(String),
    /// The capture failed.
    #[error(transparent)]
    Capture(#[from] CaptureError),
    /// The capture's stream cannot be loaded.
    #[error(transparent)]
    Stream(#[from] Arc<BadStream>),
    /// A command to a VM failed.
    #[error(transparent)]
    Command(#[from] CommandError),
    /// A VM was deleted.
    #[error(transparent)]
    Gone(#[from] Gone),
    /// The cluster refused a report.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// The network of the VM's group cannot be used.
    #[error(transparent)]
    Switch(#[from] SwitchError),
    /// The host's QEMU could not load the snapshot of a suspension.
    #[error("{0}")]
    NotResumable(String),
    #[error("node {node} does not take it: {cause}")]
    TargetUnreachable { node: String, cause: String },
    /// Another node refused its part.
    #[error("{0}")]
    Refused(String),
    /// The VM's snapshot was lost.
    #[error("its snapshot {snapshot} is on no node any more: {reason}")]
    Lost {
        snapshot: SnapshotId,
        /// Why no node has it.
        reason: String,
    },
    /// Something was not on disk in time.
    #[error("its snapshot was not on disk within {} s", .0.as_secs())]
    NotOnDisk(Duration),
    /// The new node did not answer in time.
    #[error("its new node did not take it over within {} s", .0.as_secs())]
    NotTakenOver(Duration),
    /// A member of a group could not be captured.
    #[error("cannot capture member {name}")]
    Member {
        /// Name of the member.
        name: String,
        #[source]
        source: Box<Self>,
    },
    #[error(transparent)]
    Size(#[from] SizeError),
    /// A VM's record cannot be read.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// An error that was also stored, or sent to another task.
    #[error(transparent)]
    Shared(Arc<Self>),
    /// A task has panicked.
    #[error("a task failed")]
    Task(#[from] JoinError),
}

impl OperationError {
    /// True if a file system is full.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Capture(error) => error.is_disk_full(),
            Self::Shared(error) => error.is_disk_full(),
            _ => false,
        }
    }

    /// True if a capture failed only because the capture of another member of the group did.
    pub fn is_by_another(&self) -> bool {
        matches!(self, Self::Capture(CaptureError::Together(_)))
    }

    /// The cause for the replicated state.
    pub fn failure_cause(&self) -> FailureCause {
        match self {
            Self::Shared(error) => error.failure_cause(),
            Self::StaysSuspended(source) | Self::Member { source, .. } => source.failure_cause(),

            Self::NoRoom(NoRoom::Pressure(_) | NoRoom::Memory(_)) => FailureCause::NoMemory,
            Self::NoRoom(NoRoom::Disk(_)) => FailureCause::NoDisk,
            Self::Overloaded(_) => FailureCause::Overloaded,
            Self::Capture(error) if error.is_disk_full() => FailureCause::NoDisk,

            // These say nothing about the request: another node may be in order.
            Self::Incompatible(
                Incompatible::Qemu(_) | Incompatible::NoImage(_) | Incompatible::NoSnapshot(_),
            ) => FailureCause::Other,
            Self::Incompatible(_) | Self::OnlyDiskUsable(_) => FailureCause::HostIncompatible,

            Self::AppLayers(AppLayerError::GuestUnreachable(GuestUnreachable::Broken(
                Broken::Lost(_),
            ))) => FailureCause::Other,
            Self::Volumes(_)
            | Self::AppLayers(AppLayerError::Guest(_) | AppLayerError::GuestUnreachable(_))
            | Self::Size(SizeError {
                is_refused: true, ..
            })
            | Self::NotBooted(End {
                cause: exits::Cause::Panic | exits::Cause::BootFailed | exits::Cause::Exited,
                ..
            }) => FailureCause::GuestIncompatible,

            // QEMU reports a full disk only as text.
            _ if proto::wording::names_full_disk(&chain(self)) => FailureCause::NoDisk,
            _ => FailureCause::Other,
        }
    }

    /// What has kept a VM from starting, for its record.
    pub fn obstacle(&self) -> Option<exits::Obstacle> {
        match self.failure_cause() {
            FailureCause::NoMemory => Some(exits::Obstacle::HostMemory),
            FailureCause::NoDisk => Some(exits::Obstacle::HostDisk),
            FailureCause::HostIncompatible => Some(exits::Obstacle::HostIncompatible),
            FailureCause::GuestIncompatible
            | FailureCause::BootTimeout
            | FailureCause::Overloaded
            | FailureCause::Other => None,
        }
    }

    /// The text for the replicated state.
    pub fn reason(&self) -> String {
        if self.is_disk_full() {
            format!("{}{}", Cause::NoDisk, chain(self))
        } else {
            chain(self)
        }
    }
}
