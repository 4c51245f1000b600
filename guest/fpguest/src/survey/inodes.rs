//! Lets the host find the changed inodes of the root file system, and their paths, without a walk of all files.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Write},
    os::{
        fd::AsRawFd as _,
        unix::fs::{DirEntryExt as _, MetadataExt as _},
    },
    path::{Path, PathBuf},
};

use rustix::fs::{Advice, CWD, FileType, Mode, fadvise, mknodat};

use super::{
    content::unless_gone,
    ext4::{FileSystem, Inode},
    mounts::Mounts,
    walk::print_path,
};
use crate::agent::kernel::open_inode;

/// Number of inodes with a common digest.
const RANGE: u32 = 64;
/// The root's device may have any name, or none.
const DEVICE: &str = "/dev/.fpsurvey-disk";

/// The inodes of the root file system. Empty if they cannot be used.
#[derive(Default)]
pub struct Inodes(Vec<Inode>);

impl Inodes {
    /// Reads the inodes for a comparison below `root`. Two sides can change a file in the same tick of their clocks, so
    /// those that have changed since the time `parted` get the side's `salt`, and always differ.
    pub fn read(mounts: &Mounts, root: &Path, parted: u32, salt: u32) -> io::Result<Self> {
        let is_usable = mounts.has_inode_tables
            && !mounts.hides(root)
            && root.canonicalize().is_ok_and(|real| real == root);
        let Some(Ok(device)) = is_usable.then(open_root_device) else {
            return Ok(Self::default());
        };

        let mut inodes = FileSystem::open(device)?.inodes()?;
        for inode in inodes.iter_mut().filter(|inode| inode.ctime >= parted) {
            inode.ctime_extra = salt;
        }
        Ok(Self(inodes))
    }

    /// Prints `RANGE DIGEST` for each range of numbers that has inodes.
    pub fn print_digests(&self, out: &mut dyn Write) -> io::Result<()> {
        for range in self
            .0
            .chunk_by(|one, next| one.number / RANGE == next.number / RANGE)
        {
            let mut hasher = blake3::Hasher::new();
            let fields = range.iter().flat_map(|inode| {
                [
                    inode.number,
                    inode.generation,
                    inode.ctime,
                    inode.ctime_extra,
                ]
            });
            let hash = hasher
                .update(&Vec::from_iter(fields.flat_map(u32::to_le_bytes)))
                .finalize();
            let digest = &hash.to_hex()[..32];
            write!(out, "{} {digest}\0", range[0].number / RANGE)?;
        }
        Ok(())
    }

    /// Prints `NUMBER GENERATION STAMP` for the inodes of these ranges.
    pub fn print_ranges(&self, ranges: &BTreeSet<u32>, out: &mut dyn Write) -> io::Result<()> {
        for &range in ranges {
            let start = self.0.partition_point(|inode| inode.number / RANGE < range);
            for inode in self.0[start..]
                .iter()
                .take_while(|inode| inode.number / RANGE == range)
            {
                write!(
                    out,
                    "{} {} {}\0",
                    inode.number,
                    inode.generation,
                    stamp(inode)
                )?;
            }
        }
        Ok(())
    }
}

fn open_root_device() -> io::Result<File> {
    mknodat(
        CWD,
        DEVICE,
        FileType::BlockDevice,
        Mode::RUSR,
        fs::metadata("/")?.dev(),
    )?;
    let device = File::open(DEVICE)?;
    // Most of each table is unused.
    fadvise(&device, 0, None, Advice::Random)?;
    Ok(device)
}

fn stamp(inode: &Inode) -> u64 {
    u64::from(inode.ctime) << 32 | u64::from(inode.ctime_extra)
}

/// Prints `NUMBER PATH` for those inodes whose only path the kernel knows: all folders, and files that were used lately.
pub fn print_paths(numbers: &BTreeSet<u32>, out: &mut dyn Write) -> io::Result<()> {
    let root = File::open("/")?;
    for &number in numbers {
        if let Some(path) = only_path(&root, number) {
            print_path(format_args!("{number} "), &path, out)?;
        }
    }
    Ok(())
}

fn only_path(root: &File, number: u32) -> Option<PathBuf> {
    let file = open_inode(root, number).ok()?;
    let inode = file
        .metadata()
        .ok()
        .filter(|inode| inode.is_dir() || inode.nlink() == 1)?;
    let path = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;

    // The kernel answers with `/` for a file whose name it has forgotten. A mount may cover the right path.
    let found = path.symlink_metadata().ok()?;
    (found.ino() == inode.ino() || found.dev() != inode.dev()).then_some(path)
}

/// Prints `NUMBER PATH` for all paths of these inodes. Reads all folders, but no other inodes.
pub fn search(mounts: &Mounts, numbers: &BTreeSet<u32>, out: &mut dyn Write) -> io::Result<()> {
    let mut folders = vec![PathBuf::from("/")];
    print_path("0 ", &folders[0], out)?;

    while let Some(folder) = folders.pop() {
        if mounts.skips(&folder) || mounts.others.contains(&folder) {
            continue;
        }
        for entry in unless_gone(&folder, fs::read_dir(&folder))?
            .into_iter()
            .flatten()
        {
            let entry = entry?;
            if numbers.contains(&(entry.ino() as u32)) {
                print_path(format_args!("{} ", entry.ino()), &entry.path(), out)?;
            }
            if entry.file_type()?.is_dir() {
                folders.push(entry.path());
            }
        }
    }
    Ok(())
}

/// Prints `NUMBER PATH` for each name in a folder, and nothing for any other path.
pub fn print_names(mounts: &Mounts, folder: &Path, out: &mut dyn Write) -> io::Result<()> {
    if mounts.hides(folder) || !folder.symlink_metadata().is_ok_and(|found| found.is_dir()) {
        return Ok(());
    }

    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        print_path(format_args!("{} ", entry.ino()), &entry.path(), out)?;
    }
    Ok(())
}
