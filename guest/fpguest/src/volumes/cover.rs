//! An empty, read-only file system at the path of a volume. It lies below the volume's mount, so that no write reaches the
//! guest's own disk while that mount is replaced, or after it has failed or ended.

use std::{
    collections::BTreeMap,
    ffi::CString,
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use fp_guest::channel::message::VolumeMount;
use rustix::mount::{MountFlags, UnmountFlags, mount, unmount};

/// The names of the two kinds of mounts in `/proc/mounts`.
pub const SOURCE: &str = "no-volume";
pub const VOLUME_SOURCE: &str = "volume";

/// Returns the source of the uppermost mount at each path.
fn sources() -> io::Result<BTreeMap<PathBuf, String>> {
    let table = fs::read("/proc/mounts")?;
    let table = String::from_utf8_lossy(&table);
    let mounts = table.lines().filter_map(|line| {
        let mut fields = line.split(' ');
        let source = fields.next()?.to_owned();
        Some((fields.next()?.replace("\\040", " ").into(), source))
    });
    Ok(mounts.collect())
}

/// Covers a path, unless it has a cover or a volume. The cover has the owner of the directory below it.
pub fn place(path: &Path) -> io::Result<()> {
    let sources = sources()?;
    let is_covered = |path: &Path| {
        sources
            .get(path)
            .is_some_and(|source| [SOURCE, VOLUME_SOURCE].contains(&source.as_str()))
    };
    // The first check does not wait for a volume.
    if is_covered(path) || fs::canonicalize(path).is_ok_and(|path| is_covered(&path)) {
        return Ok(());
    }

    fs::create_dir_all(path)?;
    let below = fs::metadata(path)?;
    let options = CString::new(format!("mode=755,uid={},gid={}", below.uid(), below.gid()))?;
    Ok(mount(
        SOURCE,
        path,
        "tmpfs",
        MountFlags::RDONLY,
        options.as_c_str(),
    )?)
}

/// Gives the paths that have neither a volume nor a claim to one back to the guest.
pub fn remove_except(desired: &[VolumeMount]) -> io::Result<()> {
    for (path, source) in sources()? {
        if source == SOURCE && desired.iter().all(|spec| path != Path::new(&spec.path)) {
            unmount(&path, UnmountFlags::DETACH)?;
        }
    }
    Ok(())
}
