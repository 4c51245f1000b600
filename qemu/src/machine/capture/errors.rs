//! Reasons why captures fail.

use std::io;

use crate::{
    disk,
    machine::errors::{MachineError, NotReady},
    record::RecordError,
    stream::StreamError,
};

/// A capture failed. The guest continues unless the machine itself has failed.
#[derive(Debug, thiserror::Error)]
pub enum CaptureError {
    /// Live capture was requested, but writes are not tracked.
    #[error(
        "this host cannot capture a VM while it runs: its kernel is older than Linux 6.7, or write tracking is off"
    )]
    NotTracked,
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
    Together(MemberFailure),
    #[error("the capture was cancelled")]
    Cancelled,
    /// An operation on the machine failed.
    #[error(transparent)]
    Machine(#[from] MachineError),
}

/// What went wrong with another machine of a joint capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum MemberFailure {
    #[error("was not ready in time")]
    TimedOut,
    #[error("could not be captured")]
    Failed,
}

impl From<NotReady> for CaptureError {
    fn from(problem: NotReady) -> Self {
        Self::Machine(problem.into())
    }
}

impl CaptureError {
    /// Returns whether the capture failed because a file system is full.
    pub fn is_disk_full(&self) -> bool {
        match self {
            Self::Memory { source, .. }
            | Self::Write { source, .. }
            | Self::Machine(
                MachineError::System { source, .. }
                | MachineError::Disk(disk::DiskError::Io { source, .. })
                | MachineError::Record(RecordError::Io(source)),
            ) => matches!(source.raw_os_error(), Some(libc::ENOSPC | libc::EDQUOT)),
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
