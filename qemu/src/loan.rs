//! Files that the agent lends to a QEMU process, which cannot open any file of its VM by itself.
//!
//! The agent opens a file and passes the descriptor to the preloaded library (`preload/loans.c`). When QEMU opens the
//! file's path, it gets that descriptor. So command lines and QMP commands name ordinary paths.

use std::{
    fs::File,
    io,
    path::{Path, PathBuf},
};

/// What QEMU may do with a file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    Read,
    Write,
    ReadWrite,
}

/// One file for a process.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Loan {
    /// The path by which QEMU asks for the file.
    pub path: String,
    /// The path that the agent opens: absolute, or relative to the data directory.
    source: PathBuf,
    mode: Mode,
    /// Whether QEMU can open the file more than once. The library then keeps it open until the next loans arrive.
    pub is_reusable: bool,
}

impl Loan {
    /// A file that QEMU opens once. When QEMU closes it, the process has no descriptor of it left.
    pub fn once(path: impl Into<String>, mode: Mode) -> Self {
        let path = path.into();
        Self {
            source: PathBuf::from(&path),
            path,
            mode,
            is_reusable: false,
        }
    }

    /// A file that QEMU may open several times.
    pub fn reusable(path: impl Into<String>, mode: Mode) -> Self {
        Self {
            is_reusable: true,
            ..Self::once(path, mode)
        }
    }

    /// Lends the file `source` under this loan's path.
    pub fn of(self, source: impl Into<PathBuf>) -> Self {
        Self {
            source: source.into(),
            ..self
        }
    }

    /// Opens the file. `data` is the data directory.
    pub fn open(&self, data: &Path) -> io::Result<File> {
        File::options()
            .read(self.mode != Mode::Write)
            .write(self.mode != Mode::Read)
            .open(data.join(&self.source))
            .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", self.path)))
    }
}
