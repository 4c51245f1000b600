//! Keeps the guest's application layers as the host wants them.

mod layer_disk;
mod stack;

use std::{fs, io};

use fp_guest::channel::message::{Mount, Mounted, Mounts};
use prost::Message as _;
use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statfs, statx};

use self::layer_disk::AppLayerDisk;
pub use self::stack::load_module;
use crate::state_directory;

/// Lists the mounts for an agent that is restarted.
const RECORD: &str = "mounts";
const EROFS_MAGIC: libc::c_long = 0xe0f5_e1e2;

/// Why layers are not as they should be.
#[derive(Debug, thiserror::Error)]
pub enum AppLayerError {
    #[error("the guest was booted without a disk for layers: restart it")]
    NoLayerDisk,
    #[error(
        "{0}: the guest has unmounted or covered its layers: restart it, or use `fpagent layer unmount`"
    )]
    Unmounted(String),
    #[error("{0}: {1}")]
    At(String, io::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
}

/// The mounted layers.
#[derive(Debug, Default)]
pub struct AppLayers {
    mounted: Mounts,
    /// Opened for the first layer.
    layer_disk: Option<AppLayerDisk>,
}

impl AppLayers {
    /// Returns the layers that an earlier agent has mounted in this boot.
    pub fn remembered() -> Self {
        let record = fs::read(state_directory::file(RECORD)).unwrap_or_default();
        Self {
            mounted: Mounts::decode(&*record).unwrap_or_default(),
            layer_disk: None,
        }
    }

    /// The key of the layers at each path.
    pub fn keys(self) -> std::collections::BTreeMap<std::path::PathBuf, String> {
        self.mounted
            .all
            .into_iter()
            .map(|mount| (mount.path.into(), mount.key))
            .collect()
    }

    /// Mounts and unmounts layers. A failure at one path does not affect others.
    pub fn apply(&mut self, desired: &[Mount]) -> Result<(), AppLayerError> {
        let before = self.mounted.all.clone();
        let removed = before
            .iter()
            .filter(|old| desired.iter().all(|new| new.path != old.path));
        let added = desired.iter().filter(|new| !before.contains(new));
        let changes = removed
            .map(|old| (&old.path, None))
            .chain(added.map(|new| (&new.path, Some(new))));
        let results: Vec<_> = changes.map(|(path, to)| self.change(path, to)).collect();
        results.into_iter().collect::<Result<(), _>>()?;

        // Programs may still use the old mount, and a second overlay on its upper directory would lose their writes.
        let mut kept = desired.iter().filter(|new| before.contains(new));
        match kept.find(|mount| !shows_layers(&mount.path)) {
            Some(mount) => Err(AppLayerError::Unmounted(mount.path.clone())),
            None => Ok(()),
        }
    }

    /// Applies the host's request, and finds the slots that are still in use.
    pub fn answer(&mut self, desired: &[Mount]) -> Result<Mounted, AppLayerError> {
        let error = self.apply(desired).err();
        let used = match self.layer_disk() {
            Err(AppLayerError::NoLayerDisk) => Vec::new(),
            layer_disk => layer_disk?.close_unused()?,
        };
        Ok(Mounted {
            error: error.map(|error| error.to_string()).unwrap_or_default(),
            used,
        })
    }

    fn change(&mut self, path: &str, to: Option<&Mount>) -> Result<(), AppLayerError> {
        // Whatever else a user has mounted there must stay.
        let replaces = self.mounted.all.iter().any(|old| old.path == path) && shows_layers(path);
        let changed = match to {
            Some(mount) => stack::mount(self.layer_disk()?, mount, replaces),
            None if replaces => stack::unmount(path),
            None => Ok(()),
        };
        changed.map_err(|error| AppLayerError::At(path.to_owned(), error))?;
        self.mounted.all.retain(|old| old.path != path);
        self.mounted.all.extend(to.cloned());
        Ok(fs::write(
            state_directory::file(RECORD),
            self.mounted.encode_to_vec(),
        )?)
    }

    fn layer_disk(&mut self) -> Result<&AppLayerDisk, AppLayerError> {
        if self.layer_disk.is_none() {
            stack::load_modules()?;
            self.layer_disk = AppLayerDisk::find()?;
        }
        self.layer_disk.as_ref().ok_or(AppLayerError::NoLayerDisk)
    }
}

/// False if a user has unmounted the layers at `path`, or has put something else there.
fn shows_layers(path: &str) -> bool {
    // Kernels before 5.8 cannot tell whether a path is a mount point.
    let root = StatxAttributes::MOUNT_ROOT;
    let is_mount =
        statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::empty()).is_ok_and(|found| {
            found.stx_attributes.contains(root) || !found.stx_attributes_mask.contains(root)
        });
    is_mount
        && statfs(path)
            .is_ok_and(|found| [libc::OVERLAYFS_SUPER_MAGIC, EROFS_MAGIC].contains(&found.f_type))
}
