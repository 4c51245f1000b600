//! Moves files and folders as mv(1) does, also between file systems, such as into a volume.

use std::{
    fs::{self, File, Metadata},
    io,
    os::unix::fs::{MetadataExt as _, lchown, symlink},
    path::Path,
};

use fp_guest::volume::confirm_writes;
use rustix::fs::{AtFlags, CWD, FileType, Mode, Timespec, Timestamps, mknodat, utimensat};
use serde_json::Value;

use super::{
    account::Account,
    entries,
    errors::{at, invalid},
    files::{partial_beside, remove_tree, replace_metadata},
};

pub fn rename(account: &Account, from: &str, to: &str) -> io::Result<Value> {
    let from = account.path(from);
    let to = account.path(to);
    fs::symlink_metadata(&from).map_err(at(&from))?;
    account.make_parents(&to)?;
    move_tree(&from, &to)?;
    entries::stat(&to)
}

/// Like rename(2). Between file systems, the source is deleted once a complete copy has the new name.
fn move_tree(from: &Path, to: &Path) -> io::Result<()> {
    match fs::rename(from, to) {
        Err(error) if error.kind() == io::ErrorKind::CrossesDevices => {}
        renamed => return renamed.map_err(at(to)),
    }

    let parent = from.parent().unwrap_or(from);
    let device = fs::metadata(parent).map_err(at(parent))?.dev();
    let partial = partial_beside(to)?;
    let copied = copy_tree(from, &partial, device);
    if let Err(error) = copied.and_then(|()| fs::rename(&partial, to).map_err(at(to))) {
        remove_tree(&partial)?;
        return Err(error);
    }
    remove_tree(from)
}

/// Refuses folders that are not on `device`: deleting the source would empty what is mounted there.
fn copy_tree(from: &Path, to: &Path, device: u64) -> io::Result<()> {
    let source = fs::symlink_metadata(from).map_err(at(from))?;
    if !source.is_dir() {
        copy_file(from, to, &source).map_err(at(from))?;
    } else if source.dev() == device {
        fs::create_dir(to).map_err(at(from))?;
        for entry in fs::read_dir(from).map_err(at(from))? {
            let name = entry?.file_name();
            copy_tree(&from.join(&name), &to.join(&name), device)?;
        }
    } else {
        return Err(at(from)(invalid("is a mount point, which cannot move")));
    }
    copy_attributes(from, to, &source).map_err(at(from))
}

fn copy_file(from: &Path, to: &Path, source: &Metadata) -> io::Result<()> {
    match FileType::from_raw_mode(source.mode()) {
        FileType::RegularFile => {
            let mut copy = File::create_new(to)?;
            io::copy(&mut File::open(from)?, &mut copy)?;
            Ok(confirm_writes(&copy)?)
        }
        FileType::Symlink => symlink(fs::read_link(from)?, to),
        special => Ok(mknodat(CWD, to, special, Mode::empty(), source.rdev())?),
    }
}

fn copy_attributes(from: &Path, to: &Path, source: &Metadata) -> io::Result<()> {
    lchown(to, Some(source.uid()), Some(source.gid()))?;
    if !source.is_symlink() {
        fs::set_permissions(to, source.permissions())?;
        replace_metadata(to, &entries::metadata(from))?;
    }

    let times = Timestamps {
        last_access: Timespec {
            tv_sec: source.atime(),
            tv_nsec: source.atime_nsec(),
        },
        last_modification: Timespec {
            tv_sec: source.mtime(),
            tv_nsec: source.mtime_nsec(),
        },
    };
    Ok(utimensat(CWD, to, &times, AtFlags::SYMLINK_NOFOLLOW)?)
}
