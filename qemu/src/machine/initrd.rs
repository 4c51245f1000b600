//! Prepares the initrd: adds the table of [memory slots](crate::memory_slots), and keeps the initrd of a `microvm` away
//! from QEMU's ACPI tables.
//!
//! QEMU loads the initrd at the highest page at which it ends below the last byte of low memory. The firmware has put
//! the tables at the end of the last page. So an initrd that nearly fills its own last page overwrites them, and the
//! kernel hangs without output. An initrd of whole pages leaves that page free. Linux skips zeros after an archive.

use std::{
    fs::{self, File},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, fchown},
    path::Path,
};

use super::{
    Launch,
    errors::{MachineError, in_thread},
    size,
};
use crate::{
    hardware::MachineType,
    layout::{Layout, VmDir},
    memory_slots::MAX_INITRD_BYTES,
    spec::Start,
};

const PAGE: u64 = 4096;

/// Lets `launch` use a changed copy of its initrd, if it needs one.
pub(super) async fn prepare(
    layout: &Layout,
    dir: &VmDir,
    launch: &mut Launch,
) -> Result<(), MachineError> {
    let table =
        size::at_boot(launch).map_or_else(Vec::new, |(slots, size)| slots.table_archive(size));
    let Start::Boot { initrd, .. } = &mut launch.start else {
        return Ok(());
    };
    if table.is_empty() && launch.hardware.machine != MachineType::Microvm {
        return Ok(());
    }

    let copy = dir.initrd_for_qemu();
    let user = launch.user;
    let from = initrd.as_ref().map(|path| layout.root().join(path));
    let to = layout.root().join(&copy);
    let copying = move || copy_padded(&table, from.as_deref(), &to, user);
    if in_thread("cannot prepare the initrd", copying).await? {
        *initrd = Some(copy);
    }
    Ok(())
}

/// Writes `table` and the file `from` to `to`. Returns false, and copies nothing, if the result would equal `from`.
fn copy_padded(
    table: &[u8],
    from: Option<&Path>,
    to: &Path,
    user: Option<(u32, u32)>,
) -> io::Result<bool> {
    let size = from
        .map(fs::metadata)
        .transpose()?
        .map_or(0, |file| file.len());
    if table.is_empty() && size.is_multiple_of(PAGE) {
        return Ok(false);
    }
    if !table.is_empty() && size > MAX_INITRD_BYTES {
        return Err(io::Error::other(format!(
            "a VM with maxima needs one of at most {} MiB; create the VM without maxima",
            MAX_INITRD_BYTES >> 20
        )));
    }

    let mut copy = File::options()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .open(to)?;
    copy.write_all(table)?;
    if let Some(from) = from {
        io::copy(&mut File::open(from)?, &mut copy)?;
    }
    copy.set_len((table.len() as u64 + size).next_multiple_of(PAGE))?;

    let (uid, gid) = user.unzip();
    fchown(copy, uid, gid).map(|()| true)
}
