//! Mounts the layers of one path.

use std::{
    ffi::CString,
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::{DirBuilderExt as _, MetadataExt as _, chown},
    path::Path,
};

use fp_guest::channel::message::Mount;
use rustix::{
    io::Errno,
    mount::{self, MountFlags, UnmountFlags},
};

use super::layer_disk::AppLayerDisk;
use crate::state_directory;

/// Layers are mounted in this part of the state directory until they are in their place.
const STAGE: &str = "layers";
/// Has a folder with the guest's changes for each stack.
const CHANGES: &str = "/var/lib/forkypig/layers";
/// Folders with kernel modules in container images and in the tiny image, where the kernel cannot load them by itself.
const MODULES: [&str; 2] = ["/dev/.forkypig", "/etc/container"];

/// A mount that is removed when this is dropped. Overlays and bind mounts keep their own references to it.
struct Staged(String);

impl Staged {
    fn new(
        name: &str,
        source: &Path,
        kind: &str,
        flags: MountFlags,
        options: &str,
    ) -> io::Result<Self> {
        let path = format!("{}/{STAGE}/{name}", state_directory::find());
        let options = CString::new(options)?;
        fs::create_dir_all(&path)?;
        match mount::mount(source, &path, kind, flags, options.as_c_str()) {
            Ok(()) => Ok(Self(path)),
            Err(Errno::NODEV) => Err(io::Error::other(format!(
                "the guest's kernel lacks the file system {kind}"
            ))),
            Err(error) => Err(io::Error::other(format!("{kind}: {error}"))),
        }
    }
}

impl Drop for Staged {
    fn drop(&mut self) {
        if let Err(error) = unmount(&self.0) {
            eprintln!("fpguest agent: cannot unmount {}: {error}", self.0);
        }
    }
}

/// Loads the modules for layers.
pub fn load_modules() -> io::Result<()> {
    ["libcrc32c", "netfs", "erofs", "overlay"]
        .into_iter()
        .try_for_each(load_module)
}

/// Loads a module if the image has it in one of our own folders.
pub fn load_module(module: &str) -> io::Result<()> {
    let file = MODULES
        .iter()
        .find_map(|folder| File::open(format!("{folder}/{module}.ko")).ok());
    match file.map(|file| rustix::system::finit_module(file, c"", 0)) {
        None | Some(Ok(()) | Err(Errno::EXIST)) => Ok(()),
        Some(Err(error)) => Err(io::Error::other(format!("module {module}: {error}"))),
    }
}

/// Mounts layers. With `replaces`, the earlier mount at the path is removed once the new one is ready.
pub fn mount(layer_disk: &AppLayerDisk, spec: &Mount, replaces: bool) -> io::Result<()> {
    let mut layers = Vec::new();
    for slot in spec.slots.iter().rev() {
        let device = layer_disk.open(*slot)?;
        let layer = Staged::new(&slot.to_string(), &device, "erofs", MountFlags::RDONLY, "")?;
        layers.push(layer);
    }
    let whole = match (layers.len(), spec.is_read_only) {
        (0, _) => return Err(io::ErrorKind::InvalidInput.into()),
        (1, true) => layers.remove(0),
        _ => overlay(spec, &layers)?,
    };

    fs::create_dir_all(&spec.path)?;
    if replaces {
        unmount(&spec.path)?;
    }
    Ok(mount::mount_bind(&whole.0, &spec.path)?)
}

/// Combines layers, topmost first.
fn overlay(spec: &Mount, layers: &[Staged]) -> io::Result<Staged> {
    let lower: Vec<&str> = layers.iter().map(|layer| layer.0.as_str()).collect();
    let mut options = format!("index=off,lowerdir={}", lower.join(":"));
    if !spec.is_read_only {
        let [upper, work] =
            ["changes", "work"].map(|name| format!("{CHANGES}/{}/{name}", spec.key));
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(&work)?;
        if !fs::exists(&upper)? {
            // This folder decides who may use the root of the overlay.
            let root = fs::metadata(lower[0])?;
            fs::create_dir(&upper)?;
            chown(&upper, Some(root.uid()), Some(root.gid()))?;
            fs::set_permissions(&upper, root.permissions())?;
        }
        options += &format!(",upperdir={upper},workdir={work}");
    }
    Staged::new(
        "all",
        Path::new("layers"),
        "overlay",
        MountFlags::empty(),
        &options,
    )
}

/// Removes a mount. Programs keep the files and folders that they have open.
pub fn unmount(path: &str) -> io::Result<()> {
    match mount::unmount(path, UnmountFlags::DETACH) {
        // A user has unmounted it already.
        Err(Errno::INVAL | Errno::NOENT) => Ok(()),
        other => Ok(other?),
    }
}
