//! Reserves disk space for the next start. An agent writes a few files before it serves requests, so it could not start
//! on a disk that guests have filled.

use std::{
    fs::{self, File},
    io,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use control::node::Node;
use os::files::remove_if_there;
use rustix::{
    fs::{FallocateFlags, fallocate},
    io::Errno,
};
use tokio::time::sleep;

/// Name of the file in the data directory that holds the space.
const FILE: &str = "spare";
/// Size in bytes. A start writes less: the library for QEMU processes and lists of files.
const SPARE: u64 = 8 << 20;
/// Interval between two attempts while the disk is full.
const PAUSE: Duration = Duration::from_secs(10);

fn file(data: &Path) -> PathBuf {
    data.join(FILE)
}

/// Releases the reserved space for this start.
pub(super) fn release(data: &Path) -> io::Result<()> {
    remove_if_there(&file(data))
}

/// Reserves the space for the next start. Retries while the disk is full.
pub(super) async fn keep(node: Arc<Node>) {
    let file = file(node.vms.engine().layout.root());
    while let Err(error) = allocate(&file) {
        tracing::debug!(%error, "cannot reserve disk space for the next start yet");
        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = sleep(PAUSE) => {}
        }
    }
}

fn allocate(file: &Path) -> io::Result<()> {
    match fallocate(File::create(file)?, FallocateFlags::empty(), 0, SPARE) {
        // On file systems without `fallocate`, no space is reserved.
        Ok(()) | Err(Errno::OPNOTSUPP) => Ok(()),
        Err(error) => {
            // A partly allocated file is useless.
            let _left = fs::remove_file(file);
            Err(error.into())
        }
    }
}
