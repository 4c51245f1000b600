//! Errors of a machine.

use std::{io, time::Duration};

use os::process::Exit;

use crate::{disk::DiskError, program::QemuProblem, qmp::QmpError, record::RecordError};

/// An operation on a machine failed.
#[derive(Debug, thiserror::Error)]
pub enum MachineError {
    /// QEMU ended before it answered.
    #[error("QEMU did not start ({exit}): {log}")]
    Start {
        /// Exit status of QEMU.
        exit: Exit,
        /// End of QEMU's log.
        log: String,
    },
    /// The migration stream could not be loaded.
    #[error("the snapshot did not load: {0}")]
    Load(LoadProblem),
    /// The QEMU process ended during an operation.
    #[error("QEMU ended ({exit}) during {what}{}{log}", if log.is_empty() { "" } else { ": " })]
    Ended {
        /// The operation.
        what: &'static str,
        /// Exit status of QEMU.
        exit: Exit,
        /// End of QEMU's log.
        log: String,
    },
    /// QEMU did not complete an operation in time.
    #[error("QEMU did not complete {0} in time")]
    TimedOut(&'static str),
    /// The guest has not ejected a device.
    #[error(
        "its kernel has not ejected them within {} s: unload their drivers in a hook in /etc/forkypig/detach.d",
        .0.as_secs()
    )]
    DeviceKept(Duration),
    /// A precondition is not met.
    #[error(transparent)]
    NotReady(#[from] NotReady),
    /// QEMU cannot be used on this host.
    #[error(transparent)]
    Qemu(#[from] QemuProblem),
    /// A QMP command failed.
    #[error(transparent)]
    Qmp(#[from] QmpError),
    /// A disk could not be created.
    #[error(transparent)]
    Disk(#[from] DiskError),
    #[error("layers of the disk could not be merged: {0}")]
    Merge(String),
    /// The VM's record could not be read or written.
    #[error(transparent)]
    Record(#[from] RecordError),
    /// A system call failed.
    #[error("{what}")]
    System {
        /// The operation.
        what: &'static str,
        #[source]
        source: io::Error,
    },
}

impl MachineError {
    /// True if QEMU does not answer. The state of the machine is then unknown until it is adopted again.
    pub fn is_unresponsive(&self) -> bool {
        matches!(
            self,
            Self::Qmp(QmpError::Connection { .. } | QmpError::TimedOut { .. })
        )
    }
}

/// A precondition of an operation on a machine that is not met.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NotReady {
    #[error("it has no process")]
    NoProcess,
    #[error("the machine has no disk")]
    NoDisk,
    #[error("the machine was started without maxima; restart the VM")]
    NoMaxima,
    #[error("the machine has no card for a group's network")]
    NoGroupCard,
    #[error("the guest was paused before its kernel started; resume it and try again")]
    PausedInFirmware,
    #[error("the guest's firmware did not start a kernel within 60 s")]
    NoKernel,
    #[error(
        "the guest still uses the disk with the settings for its first boot; unmount the disk labelled CIDATA in the \
         guest and try again, or import a system that cannot release disks with --guest-agent none"
    )]
    SeedInUse,
    #[error("devices of the host are plugged in")]
    HasDevices,
    #[error("another process of the host has its device")]
    DeviceBusy,
    #[error("the preparation of the capture was discarded")]
    PreparationDiscarded,
    #[error("the guest's memory was not opened")]
    MemoryNotOpened,
    #[error("no overlay was prepared")]
    NoNextOverlay,
    #[error("an overlay with this name exists already")]
    OverlayExists,
    #[error("a layer with this name exists already")]
    LayerExists,
    #[error("QEMU has no job for the merge")]
    NoMergeJob,
    #[error("the merged layers are not in the chain")]
    MergedLayersMissing,
}

/// Why a snapshot did not load.
#[derive(Debug, thiserror::Error)]
pub enum LoadProblem {
    #[error("its memory has another size")]
    OtherMemorySize,
    #[error("the process has the memory of another snapshot")]
    OtherMemory,
    /// The stream has not passed its check, for this reason.
    #[error("{0}")]
    BadStream(String),
    /// QEMU's own message.
    #[error("{0}")]
    Refused(String),
}

pub(crate) fn system(what: &'static str) -> impl FnOnce(io::Error) -> MachineError {
    move |source| MachineError::System { what, source }
}

/// Runs blocking system calls on a separate thread. `what` describes their failure.
pub(crate) async fn in_thread<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, MachineError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(io::Error::other)
        .flatten()
        .map_err(system(what))
}
