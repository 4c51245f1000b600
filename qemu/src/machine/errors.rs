//! Errors of a machine.

use std::{io, path::PathBuf, time::Duration};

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
    /// The user of the VM may not run QEMU.
    #[error("cannot start {} as the VM's user {uid}: {advice}", program.display())]
    Denied {
        /// Path of QEMU.
        program: PathBuf,
        /// User id of the VM.
        uid: u32,
        /// The cause, and what to do.
        advice: String,
    },
    /// The migration stream could not be loaded.
    #[error("the snapshot did not load: {0}")]
    Load(String),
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
    #[error("its kernel has not ejected them within {} s: unload their drivers in a hook in /etc/forkypig/detach.d", .0.as_secs())]
    DeviceKept(Duration),
    /// A precondition is not met.
    #[error("{0}")]
    NotReady(&'static str),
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

pub(crate) fn system(what: &'static str) -> impl FnOnce(io::Error) -> MachineError {
    move |source| MachineError::System { what, source }
}
