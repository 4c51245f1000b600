//! Follows syncs and renames, to know what a power failure can undo.
//!
//! The content of a file is safe once the file is synced, and a rename once its target's directory is. The product syncs
//! a VM's record only when it freezes a disk layer. Otherwise it relies on a journal, which commits changes in order and every few seconds.

use std::{
    collections::BTreeMap,
    fs::{self, Metadata},
    io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use parking_lot::Mutex;

use super::time;

/// The directory with the records of VMs.
pub const RECORDS: &str = "vms";
/// As in ext4.
const COMMIT_INTERVAL: Duration = Duration::from_secs(5);

/// By device number.
static DEVICES: Mutex<BTreeMap<u64, Device>> = Mutex::new(BTreeMap::new());

#[derive(Default)]
struct Device {
    /// The content of each file at its last sync, by inode. A tmpfs never uses an inode's number again.
    synced: BTreeMap<u64, Vec<u8>>,
    /// The oldest first.
    renames: Vec<Rename>,
}

pub struct Rename {
    pub from: PathBuf,
    pub to: PathBuf,
    /// The content of the file that had the name before.
    pub replaced: Option<Vec<u8>>,
    directory: u64,
    at: Duration,
}

impl Rename {
    fn is_of_record(&self) -> bool {
        self.to.iter().any(|part| part == RECORDS)
    }
}

pub(super) fn sync(path: &Path) -> io::Result<()> {
    let about = path.metadata()?;
    let mut devices = DEVICES.lock();
    let device = devices.entry(about.dev()).or_default();

    device
        .renames
        .retain(|rename| rename.directory != about.ino() && !rename.is_of_record());
    if about.is_file() {
        device.synced.insert(about.ino(), fs::read(path)?);
    }
    Ok(())
}

pub(super) fn rename(from: &Path, to: &Path) -> io::Result<()> {
    let directory = to.parent().unwrap_or(to).metadata()?;
    let rename = Rename {
        from: from.to_owned(),
        to: to.to_owned(),
        replaced: fs::read(to).ok(),
        directory: directory.ino(),
        at: time::now(),
    };

    rustix::fs::rename(from, to)?;
    DEVICES
        .lock()
        .entry(directory.dev())
        .or_default()
        .renames
        .push(rename);
    Ok(())
}

/// A deletion is never undone. So neither are the earlier changes to records.
pub(super) fn unlink(path: &Path) -> io::Result<()> {
    let about = path.symlink_metadata()?;
    rustix::fs::unlink(path)?;

    if let Some(device) = DEVICES.lock().get_mut(&about.dev()) {
        device
            .renames
            .retain(|rename| rename.to != path && !rename.is_of_record());
    }
    Ok(())
}

/// Returns `None` if the file was never synced.
pub fn synced_content(file: &Metadata) -> Option<Vec<u8>> {
    DEVICES
        .lock()
        .get(&file.dev())?
        .synced
        .get(&file.ino())
        .cloned()
}

/// What a file contains after the worst power failure. `None` if it may be gone.
pub fn durable_content(path: &Path) -> Option<Vec<u8>> {
    let about = path.metadata().ok()?;
    let content = synced_content(&about)?;
    let devices = DEVICES.lock();
    let mut renames = devices.get(&about.dev())?.renames.iter();
    match renames.find(|rename| rename.to == path) {
        Some(first) => first.replaced.clone(),
        None => Some(content),
    }
}

/// Takes the renames of a device that are not safe yet, the oldest first.
pub fn take_renames(device: u64) -> Vec<Rename> {
    let mut renames = std::mem::take(&mut DEVICES.lock().entry(device).or_default().renames);
    renames.retain(|rename| !rename.is_of_record() || time::now() < rename.at + COMMIT_INTERVAL);
    renames
}
