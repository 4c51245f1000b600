//! Errors about the files of an archive or an image.

use std::{io, path::Path};

/// Adds a path to an error.
pub(crate) fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

pub(crate) fn invalid(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

pub(super) fn truncated() -> io::Error {
    io::Error::new(io::ErrorKind::UnexpectedEof, "the archive is truncated")
}

pub(super) fn damaged() -> io::Error {
    invalid("the archive is damaged, or no tar archive")
}
