//! The errors of copies from and to this machine's files.

use std::io;

use super::protocol::Violation;
use crate::channel::mux::Broken;

/// Why files could not be copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The conversation was interrupted, or the other side failed.
    #[error(transparent)]
    Broken(#[from] Broken),
    /// An operation on a local file failed.
    #[error("{path}: {problem}")]
    At {
        /// The file's path.
        path: String,
        problem: String,
    },
    #[error("the reader of the output has gone")]
    NoReader,
    #[error("the other side violated the copy protocol: {0}")]
    Violation(#[from] Violation),
}

impl CopyError {
    pub(super) fn at(path: impl AsRef<[u8]>, problem: impl ToString) -> Self {
        Self::At {
            path: String::from_utf8_lossy(path.as_ref()).into_owned(),
            problem: problem.to_string(),
        }
    }

    pub(super) fn io(path: impl AsRef<[u8]>, error: impl Into<io::Error>) -> Self {
        let error: io::Error = error.into();
        let problem = match error.kind() {
            io::ErrorKind::NotFound => "there is no such file or directory".to_owned(),
            io::ErrorKind::StorageFull => "no space is left on its disk".to_owned(),
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            _ => error.to_string(),
        };
        Self::at(path, problem)
    }

    /// Returns whether the copy was only interrupted. Partial files are then kept, so that a later
    /// copy can resume. [`Broken::Forked`] does not count: the parent continues with the copy.
    pub fn is_interruption(&self) -> bool {
        matches!(
            self,
            Self::Broken(Broken::Cancelled | Broken::Closed | Broken::Lost(_))
        )
    }
}
