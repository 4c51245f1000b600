//! Keeps the initrd of a `microvm` away from its ACPI tables.
//!
//! QEMU loads the initrd at the highest page at which it ends below the last byte of low memory. The firmware has put
//! the tables at the end of the last page. So an initrd that nearly fills its own last page overwrites them, and the
//! kernel hangs without output. An initrd of whole pages leaves that page free. Linux skips zeros after an archive.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{OpenOptionsExt as _, fchown},
    path::Path,
};

use tokio::task::spawn_blocking;

use super::{
    Launch,
    errors::{MachineError, system},
};
use crate::{
    hardware::MachineType,
    layout::{Layout, VmDir},
    spec::Start,
};

const PAGE: u64 = 4096;

/// Lets `launch` use a padded copy of its initrd, if it needs one.
pub(super) async fn pad(
    layout: &Layout,
    dir: &VmDir,
    launch: &mut Launch,
) -> Result<(), MachineError> {
    if let Start::Boot {
        initrd: Some(path), ..
    } = &mut launch.start
        && launch.hardware.machine == MachineType::Microvm
    {
        let copy = dir.initrd_for_qemu();
        let user = launch.user;
        let from = layout.root().join(&path);
        let to = layout.root().join(&copy);
        let copied = spawn_blocking(move || copy_padded(&from, &to, user)).await;
        if copied
            .map_err(io::Error::other)
            .flatten()
            .map_err(system("cannot prepare the initrd"))?
        {
            *path = copy;
        }
    }
    Ok(())
}

/// Returns false, and copies nothing, if the file consists of whole pages.
fn copy_padded(from: &Path, to: &Path, user: Option<(u32, u32)>) -> io::Result<bool> {
    let size = fs::metadata(from)?.len();
    if size.is_multiple_of(PAGE) {
        return Ok(false);
    }
    let mut copy = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(to)?;
    io::copy(&mut File::open(from)?, &mut copy)?;
    copy.set_len(size.next_multiple_of(PAGE))?;
    let (uid, gid) = user.unzip();
    fchown(copy, uid, gid).map(|()| true)
}
