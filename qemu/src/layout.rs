//! Layout of a node's data directory: the paths of all files, and their permissions.
//!
//! QEMU names files by paths relative to the data directory, and gets them as [loans](crate::loan).
//!
//! Each process has a user of its own and the group of its *lineage*: a VM that was booted and everything that was forked
//! from it. Files that a lineage shares are readable by its group, and images by one group that all processes are in. All
//! other files are private: see [`be_private`].

use std::{
    collections::BTreeSet,
    fs, io,
    os::{
        fd::AsRawFd,
        unix::{
            fs::{DirBuilderExt, MetadataExt, PermissionsExt, chown},
            net::UnixListener,
        },
    },
    path::{Path, PathBuf},
};

use os::files::remove_if_there;
use rustix::fs::Mode;

use crate::names::{BaseName, DiskLayerName, StreamName, VmName};

/// Paths in the data directory of one node.
#[derive(Debug, Clone)]
pub struct Layout {
    root: PathBuf,
    /// The group that all QEMU processes are in, in addition to their lineage's. `None` if QEMU runs as the agent's
    /// user.
    readers: Option<u32>,
}

impl Layout {
    /// The paths in the data directory `root`, for a reader that creates no files.
    pub fn at(root: &Path) -> Self {
        Self {
            root: root.to_owned(),
            readers: None,
        }
    }

    /// Creates missing directories. `root` is the data directory, `readers` the group that may read images.
    pub fn create(root: &Path, readers: Option<u32>) -> io::Result<Self> {
        let layout = Self {
            root: root.to_owned(),
            readers,
        };
        make(root, 0o711)?;
        for shared in ["images", "bases", "layers", "streams"] {
            make(&root.join(shared), 0o711)?;
        }
        make(&layout.working_sets(), 0o700)?;
        for own in ["vms", "run"] {
            make(&root.join(own), 0o711)?;
        }
        Ok(layout)
    }

    /// The data directory.
    pub fn root(&self) -> &Path {
        &self.root
    }

    /// Path of an image's file, named by its SHA-256.
    pub fn image(&self, sha256: &str) -> PathBuf {
        self.root.join(image(sha256))
    }

    /// Directory of images.
    pub fn images(&self) -> PathBuf {
        self.root.join("images")
    }

    /// Path of a disk layer.
    pub fn layer(&self, name: &DiskLayerName) -> PathBuf {
        self.root.join(layer(name))
    }

    /// Directory of disk layers.
    pub fn layers(&self) -> PathBuf {
        self.root.join("layers")
    }

    /// Path of a stream.
    pub fn stream(&self, name: &StreamName) -> PathBuf {
        self.root.join(stream(name))
    }

    /// Directory of streams.
    pub fn streams(&self) -> PathBuf {
        self.root.join("streams")
    }

    /// Directory of working sets.
    pub fn working_sets(&self) -> PathBuf {
        self.root.join("working-sets")
    }

    /// Path of a base.
    pub fn base(&self, name: &BaseName) -> PathBuf {
        self.root.join(base(name))
    }

    /// Directory of bases and memory layers.
    pub fn bases(&self) -> PathBuf {
        self.root.join("bases")
    }

    /// Directory of one VM.
    pub fn vm(&self, name: &VmName) -> VmDir {
        VmDir {
            path: self.root.join(vm(name)),
            relative: vm(name),
        }
    }

    /// Directory of all VMs.
    pub fn vms(&self) -> PathBuf {
        self.root.join("vms")
    }

    /// Returns a socket at a path relative to the data directory: see [`VmDir::socket`].
    pub fn socket(&self, relative: &str) -> io::Result<SocketPath> {
        let path = self.root.join(relative);
        let name = path.file_name().unwrap_or_default();
        let folder = fs::File::open(path.parent().unwrap_or(&self.root))?;
        Ok(SocketPath {
            path: Path::new(&format!("/proc/self/fd/{}", folder.as_raw_fd())).join(name),
            _folder: folder,
        })
    }

    /// Path of the library that is preloaded into QEMU.
    pub fn tracking_library(&self) -> PathBuf {
        self.root.join(TRACKING_LIBRARY)
    }

    /// Installs the library that is preloaded into QEMU. Running processes keep their old version.
    pub fn install_tracking_library(&self, library: &[u8]) -> io::Result<()> {
        let path = self.tracking_library();
        write_whole(&path, library)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o644))
    }

    /// The group that may read images.
    pub fn readers(&self) -> Option<u32> {
        self.readers
    }

    /// Makes an image's file readable for all QEMU processes. The file must not change any more.
    pub fn share_image(&self, file: &Path) -> io::Result<()> {
        share(file, self.readers)
    }

    /// Returns the groups of all lineages that have files on this node.
    pub fn lineages(&self) -> io::Result<BTreeSet<u32>> {
        let mut gids = BTreeSet::new();
        for folder in [self.bases(), self.streams(), self.layers()] {
            for entry in fs::read_dir(folder)? {
                match entry?.metadata() {
                    Ok(file) => drop(gids.insert(file.gid())),
                    // The file was removed during the listing.
                    Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                    Err(error) => return Err(error),
                }
            }
        }
        Ok(gids)
    }
}

/// Makes a file of the agent readable for a group.
pub fn share(file: &Path, group: Option<u32>) -> io::Result<()> {
    if let Some(gid) = group {
        chown(file, None, Some(gid))?;
    }
    fs::set_permissions(file, fs::Permissions::from_mode(0o640))
}

/// Sets the umask so that files which this process creates are private by default. This is necessary because QEMU
/// processes have access to the data directory.
pub fn be_private() {
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

/// Path of the preloaded library, relative to the data directory.
pub const TRACKING_LIBRARY: &str = "run/write_tracking.so";

/// Path of an image's file, relative to the data directory.
pub fn image(sha256: &str) -> String {
    format!("images/{sha256}")
}

/// Name of the descriptor of the disk for layers, in a VM's folder.
pub(crate) const LAYER_DISK: &str = "shelf.vmdk";

/// Name of the file with UEFI's variables, in a VM's folder.
pub(crate) const UEFI_VARIABLES: &str = "uefi-variables";

/// Path of a layer, relative to the data directory.
pub fn layer(name: &DiskLayerName) -> String {
    format!("layers/{}.qcow2", name.0)
}

/// Path of a base, relative to the data directory.
pub fn base(name: &BaseName) -> String {
    format!("bases/{}", name.0)
}

/// Path of a stream, relative to the data directory.
pub fn stream(name: &StreamName) -> String {
    format!("streams/{}", name.0)
}

/// Path of a stream's working set, relative to the data directory.
pub fn working_set(name: &StreamName) -> String {
    format!("working-sets/{}", name.0)
}

/// Path of a VM's directory, relative to the data directory.
pub fn vm(name: &VmName) -> String {
    format!("vms/{}", name.0)
}

/// Directory of one VM. The agent owns it.
#[derive(Debug, Clone)]
pub struct VmDir {
    path: PathBuf,
    relative: String,
}

impl VmDir {
    /// Creates the directory. `owner` is the user id and group id of the VM's QEMU process.
    pub fn create(&self, owner: Option<(u32, u32)>) -> io::Result<()> {
        make(&self.path, 0o711)?;
        make(&self.own(), 0o700)?;
        if let Some((uid, gid)) = owner {
            chown(self.own(), Some(uid), Some(gid))?;
        }
        Ok(())
    }

    /// Path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Path of the VM's record.
    pub fn record(&self) -> PathBuf {
        self.path.join("vm.json")
    }

    /// Path of the claim: says that a process has become the VM, until the record says so.
    pub fn claim(&self) -> PathBuf {
        self.path.join("claim.json")
    }

    /// Exists if the process belongs to no VM, and must end with the agent that started it.
    pub fn temporary_mark(&self) -> PathBuf {
        self.path.join("temporary")
    }

    /// Path of QEMU's own output.
    pub fn qemu_log(&self) -> PathBuf {
        self.path.join("qemu.log")
    }

    /// The memory of the guest that was paged out. Exists only as long as the process.
    pub fn page_file(&self) -> PathBuf {
        self.path.join("pages")
    }

    /// Path of the guest's console output.
    pub fn console_log(&self) -> PathBuf {
        self.path.join("console.log")
    }

    /// Path of the disk with the settings for the first boot.
    pub fn seed(&self) -> PathBuf {
        self.path.join("seed.iso")
    }

    /// The path of [`Self::seed`], relative to the data directory.
    pub fn seed_for_qemu(&self) -> String {
        format!("{}/seed.iso", self.relative)
    }

    /// Path of a file in the directory, relative to the data directory.
    pub(crate) fn file_for_qemu(&self, name: &str) -> String {
        format!("{}/{name}", self.relative)
    }

    /// Path of a padded copy of the initrd, relative to the data directory.
    pub fn initrd_for_qemu(&self) -> String {
        format!("{}/initrd", self.relative)
    }

    /// Subdirectory for the state of the devices. It belongs to the VM's user.
    pub fn own(&self) -> PathBuf {
        self.path.join("qemu")
    }

    /// Path of the file to which QEMU saves the device state during a capture, relative to the data directory.
    pub fn device_state(&self) -> String {
        format!("{}/qemu/devices", self.relative)
    }

    /// Returns a socket of this VM.
    ///
    /// The path is valid only as long as the returned value exists. It leads through an open descriptor of the
    /// directory, because a Unix socket's path has at most 107 bytes, and the data directory may have a longer path.
    pub fn socket(&self, name: &str) -> io::Result<SocketPath> {
        let folder = fs::File::open(&self.path)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}/{name}.sock", folder.as_raw_fd()));
        Ok(SocketPath {
            path,
            _folder: folder,
        })
    }
}

/// Short path of a Unix socket, independent of the length of its directory's path.
#[derive(Debug)]
pub struct SocketPath {
    path: PathBuf,
    _folder: fs::File,
}

impl SocketPath {
    /// The path, a few bytes long.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Creates a listening socket for QEMU. Replaces a socket that an earlier process has left.
    ///
    /// The socket does not block. Otherwise a QEMU process that is woken although no connection is there waits in
    /// accept(2) forever. This was observed once.
    pub fn listen(&self) -> io::Result<UnixListener> {
        remove_if_there(&self.path)?;
        let listener = UnixListener::bind(&self.path)?;
        listener.set_nonblocking(true)?;
        Ok(listener)
    }
}

fn make(path: &Path, mode: u32) -> io::Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(mode)
        .create(path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(mode))
}

/// Creates the folder `inside` below `root`, and the folders between them. Everybody may enter them.
pub(crate) fn make_open_folders(root: &Path, inside: &Path) -> io::Result<()> {
    let mut folder = root.to_owned();
    for name in inside.strip_prefix("/").unwrap_or(inside) {
        folder.push(name);
        make(&folder, 0o755)?;
    }
    Ok(())
}

/// Writes a file atomically: if the agent crashes, the file has either its old or its new content.
pub fn write_whole(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut name = path.as_os_str().to_owned();
    name.push(".new");
    let temporary = PathBuf::from(name);
    fs::write(&temporary, content)?;
    fs::rename(&temporary, path)
}
