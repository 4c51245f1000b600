//! The root folder of QEMU processes. It has copies of QEMU's firmware, its module for emulation and the time zone, and
//! nothing else of the host or of any VM. Only root can change it.

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, Permissions},
    io,
    os::{fd::OwnedFd, unix::fs::PermissionsExt as _},
    path::{Path, PathBuf},
};

use os::jail::RootJail;
use parking_lot::Mutex;

use crate::{
    hardware::UEFI_FIRMWARE,
    layout::make_open_folders,
    program::{FileId, Program},
};

/// The folder with the firmware and the module.
const FOLDER: &str = "/qemu";

/// The firmware that our machines load. Each version of QEMU has some of these files.
const FIRMWARE: [&str; 11] = [
    "bios-256k.bin",
    "bios-microvm.bin",
    // The VNC server does not start without a layout, although it gets no keys.
    "keymaps/en-us",
    "kvmvapic.bin",
    "linuxboot.bin",
    "linuxboot_dma.bin",
    "multiboot.bin",
    "multiboot_dma.bin",
    "pvh.bin",
    "qboot.rom",
    "vgabios-stdvga.bin",
];

/// The host's time zone, for clocks that show local time.
const TIME_ZONE: &str = "/etc/localtime";
/// Its copy. The root folder has no /etc.
const TIME_ZONE_COPY: &str = "/qemu/localtime";

#[derive(Debug)]
pub(super) struct Root {
    jail: RootJail,
    /// The original of each copy.
    originals: Mutex<BTreeMap<PathBuf, FileId>>,
}

impl Root {
    /// The arguments with which QEMU finds the firmware.
    pub const ARGUMENTS: [&str; 2] = ["-L", FOLDER];

    /// The environment variables with which QEMU finds the module and the time zone.
    pub fn variables() -> [(&'static str, OsString); 2] {
        [
            ("QEMU_MODULE_DIR", FOLDER.into()),
            ("TZ", TIME_ZONE_COPY.into()),
        ]
    }

    /// Creates the root folder, with an empty folder at the path of the data directory.
    pub fn new(data: &Path) -> io::Result<Self> {
        let jail = RootJail::new()?;
        make_open_folders(&jail.path(Path::new("/")), data)?;
        Ok(Self {
            jail,
            originals: Mutex::default(),
        })
    }

    /// Returns a descriptor of the mount namespace.
    pub fn descriptor(&self) -> io::Result<OwnedFd> {
        self.jail.descriptor()
    }

    /// Copies the files of `program` that were installed or replaced since the last call.
    pub fn furnish(&self, program: &Program) -> io::Result<()> {
        let folder = Path::new(FOLDER);
        for name in FIRMWARE {
            let mut candidates = program.firmware_folders.iter().map(|one| one.join(name));
            if let Some(original) = candidates.find_map(FileId::of) {
                self.copy(original, &folder.join(name))?;
            }
        }

        if let Some(module) = program.emulation_module.clone().and_then(FileId::of) {
            let name = module.path.file_name().unwrap_or_default().to_owned();
            self.copy(module, &folder.join(name))?;
        }
        for (path, inside) in [(UEFI_FIRMWARE, UEFI_FIRMWARE), (TIME_ZONE, TIME_ZONE_COPY)] {
            if let Some(original) = FileId::of(path.into()) {
                self.copy(original, Path::new(inside))?;
            }
        }
        Ok(())
    }

    fn copy(&self, original: FileId, inside: &Path) -> io::Result<()> {
        let mut originals = self.originals.lock();
        if originals.get(inside) == Some(&original) {
            return Ok(());
        }

        let top = Path::new("/");
        make_open_folders(&self.jail.path(top), inside.parent().unwrap_or(top))?;

        // A process that starts meanwhile must find a whole file.
        let new = self.jail.path(Path::new("new"));
        fs::copy(&original.path, &new)?;
        fs::set_permissions(&new, Permissions::from_mode(0o444))?;
        fs::rename(new, self.jail.path(inside))?;

        originals.insert(inside.to_owned(), original);
        Ok(())
    }
}
