//! `fpguest record`: runs a program, and prints its changes to the root file system as a layer of a container image.
//! The build of a template uses it to share installed packages between images.

mod archive;

use std::{
    collections::BTreeMap,
    ffi::OsString,
    fs::{self, Metadata},
    io::{self, BufWriter, Write},
    os::unix::fs::{FileTypeExt as _, MetadataExt as _},
    path::Path,
    process::{self, Command},
};

use self::archive::Archive;

/// Paths that belong to one VM, and not to its image.
const SKIPPED: [&str; 7] = [
    "etc/forkypig",
    "etc/hostname",
    "etc/hosts",
    "etc/machine-id",
    "etc/resolv.conf",
    "tmp",
    "var/lib/forkypig",
];

/// The program's output goes to standard error. If the program fails, this process ends with the same exit code.
pub fn run(program: &str, arguments: &[String]) -> io::Result<()> {
    let disk = FileSystem::at("/".as_ref())?;
    let before = disk.list("".as_ref())?;

    let status = Command::new(program)
        .args(arguments)
        .stdout(io::stderr())
        .status()?;
    if !status.success() {
        process::exit(status.code().unwrap_or(1));
    }

    let mut archive = Archive::new(BufWriter::with_capacity(256 << 10, io::stdout().lock()));
    disk.pack_changes("".as_ref(), before, &mut archive)?;
    archive.finish()
}

/// The content of a folder at some time.
type Listing = BTreeMap<OsString, Listed>;

#[derive(Default)]
struct Listed {
    stamp: Stamp,
    children: Listing,
}

/// Differs after any change of a file's content, attributes or number of names.
#[derive(Default, PartialEq)]
struct Stamp {
    inode: u64,
    changed: (i64, i64),
}

impl Stamp {
    fn of(file: &Metadata) -> Self {
        Self {
            inode: file.ino(),
            changed: (file.ctime(), file.ctime_nsec()),
        }
    }
}

/// A file system without those that are mounted in it. Paths are relative to its root.
struct FileSystem<'a> {
    root: &'a Path,
    device: u64,
}

impl<'a> FileSystem<'a> {
    fn at(root: &'a Path) -> io::Result<Self> {
        let device = root.metadata()?.dev();
        Ok(Self { root, device })
    }

    fn list(&self, folder: &Path) -> io::Result<Listing> {
        let mut listing = Vec::new();
        for (name, file) in self.read(folder)? {
            let stamp = Stamp::of(&file);
            let children = if file.is_dir() && file.dev() == self.device {
                self.list(&folder.join(&name))?
            } else {
                Listing::new()
            };
            listing.push((name, Listed { stamp, children }));
        }
        Ok(Listing::from_iter(listing))
    }

    fn pack_changes(
        &self,
        folder: &Path,
        mut before: Listing,
        archive: &mut Archive<impl Write>,
    ) -> io::Result<()> {
        for (name, file) in self.read(folder)? {
            let old = before.remove(&name).unwrap_or_default();
            if file.dev() != self.device {
                continue;
            }

            let path = folder.join(name);
            if old.stamp != Stamp::of(&file) {
                archive
                    .add(&path, &self.root.join(&path), &file)
                    .map_err(|error| io::Error::other(format!("/{}: {error}", path.display())))?;
            }
            if file.is_dir() {
                self.pack_changes(&path, old.children, archive)?;
            }
        }

        before
            .keys()
            .try_for_each(|name| archive.add_whiteout(folder, name))
    }

    fn read(&self, folder: &Path) -> io::Result<BTreeMap<OsString, Metadata>> {
        let mut files = BTreeMap::new();
        for entry in fs::read_dir(self.root.join(folder))? {
            let entry = entry?;
            let path = folder.join(entry.file_name());
            if SKIPPED.iter().all(|skipped| path.as_os_str() != *skipped)
                && !entry.file_type()?.is_socket()
            {
                files.insert(entry.file_name(), entry.metadata()?);
            }
        }
        Ok(files)
    }
}
