//! Files that are in use while they are still being downloaded from other nodes: a fork's memory and disk, on which the
//! fork runs before all pages are here (lazy restore).
//!
//! The *page server* ([`serve`]), a separate process, shows these files in a FUSE file system, `DATA/arriving`. A
//! process that reads a missing page waits. The server tells the agent ([`wire`]), which fetches the page before
//! everything else (`transfer`), writes it into the partial file, and tells the server. The server has no network
//! access and no keys, and makes no decisions. Like QEMU, it outlives the agent: a restarted agent asks it which pages
//! are here and which are awaited ([`link`]), and continues.
//!
//! Until a file is complete, its final path is a link to the FUSE file, so that all processes open it by the same name.
//! Then the complete file replaces the link. Processes that have the FUSE file open keep it, and the kernel keeps the
//! pages that were read.

mod fuse;
mod link;
mod pages;
pub mod serve;
mod wire;

use std::{
    io,
    path::{Path, PathBuf},
};

pub use self::{
    link::{Arriving, Served},
    pages::Here,
};

/// Folder of the FUSE file system in the data directory.
const FOLDER: &str = "arriving";

/// Path of a file in the FUSE file system.
fn shown(data: &Path, file: &str) -> PathBuf {
    data.join(FOLDER).join(file)
}

/// Target of a link to a file in the FUSE file system, relative to a folder of the data directory.
fn target(file: &str) -> PathBuf {
    Path::new("..").join(FOLDER).join(file)
}

/// Unmounts the FUSE file system of a data directory. A killed page server leaves its mount behind, which blocks every
/// process that accesses it.
pub fn detach(data: &Path) -> io::Result<()> {
    fuse::detach(&data.join(FOLDER))
}
