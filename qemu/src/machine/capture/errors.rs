//! Reasons why captures fail.

use std::io;

use crate::{disk, machine::MachineError, record::RecordError, stream::StreamError};

/// A capture failed. The guest continues unless the machine itself has failed.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// Live capture was requested, but writes are not tracked.
    #[error("this host cannot capture a VM while it runs: {0}")]
    NotTracked(&'static str),
    /// Guest memory or a related file could not be read.
    #[error("cannot {what}")]
    Memory {
        /// The operation.
        what: &'static str,
        #[source]
        source: io::Error,
    },
    /// A file of the snapshot could not be written.
    #[error("cannot write the snapshot's {what}")]
    Write {
        /// The file.
        what: &'static str,
        #[source]
        source: io::Error,
    },
    /// The stream could not be generated.
    #[error(transparent)]
    Stream(#[from] StreamError),
    /// The capture was part of a joint capture, and another machine failed.
    #[error("another member of its group {0}")]
    Together(&'static str),
    /// An operation on the machine failed.
    #[error(transparent)]
    Machine(#[from] MachineError),
}

impl CaptureError {
    /// Returns whether the capture failed because a file system is full.
    pub fn is_disk_full(&self) -> bool {
        let full =
            |error: &io::Error| matches!(error.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT));
        match self {
            Self::Memory { source, .. } | Self::Write { source, .. } => full(source),
            Self::Machine(MachineError::System { source, .. }) => full(source),
            Self::Machine(MachineError::Disk(disk::DiskError::Io { source, .. })) => full(source),
            Self::Machine(MachineError::Record(RecordError::Io(source))) => full(source),
            _ => false,
        }
    }
}

pub(super) fn memory(what: &'static str) -> impl FnOnce(io::Error) -> CaptureError {
    move |source| CaptureError::Memory { what, source }
}

pub(super) fn write(what: &'static str) -> impl FnOnce(io::Error) -> CaptureError {
    move |source| CaptureError::Write { what, source }
}
