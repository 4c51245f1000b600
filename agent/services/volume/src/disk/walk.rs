//! Visits a tree. Guests choose its depth, so a walk uses neither recursion nor a descriptor for each level.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::MetadataExt as _,
    path::Path,
};

use rustix::fs::{AtFlags, FileType, Mode, OFlags, openat, statat, unlinkat};

use super::beneath::{self, Name, if_accessible, if_present};

/// Gets the steps of a walk. `parent` is always the folder that contains `name`.
pub trait Visitor {
    /// Called for all that is no folder.
    fn file(&mut self, parent: &File, name: Name<'_>) -> io::Result<()>;

    /// Called before the content of a folder. Returns whether to visit it.
    fn enter(&mut self, _parent: &File, _name: Name<'_>) -> io::Result<bool> {
        Ok(true)
    }

    /// Called after the content of each entered folder. `parent` is `None` if it has vanished.
    fn leave(&mut self, _parent: Option<&File>, _name: Name<'_>) -> io::Result<()> {
        Ok(())
    }

    fn is_done(&self) -> bool {
        false
    }
}

/// A folder between the top and the present one.
#[derive(Default)]
struct Level {
    inode: u64,
    unvisited: Vec<Vec<u8>>,
}

/// Visits all below `top`. What is renamed meanwhile may be missed, or visited twice.
pub fn walk(top: &File, visitor: &mut dyn Visitor) -> io::Result<()> {
    let mut levels = vec![visit_files(top, visitor)?];
    let mut path = Vec::new();
    let mut current = Some(top.try_clone()?);

    while !visitor.is_done() {
        let next = levels.last_mut().and_then(|level| level.unvisited.pop());
        if let (Some(parent), Some(name)) = (&current, next) {
            if visitor.enter(parent, Name::new(&name)?)? {
                current = if_accessible(beneath::open(parent, name.as_slice(), OFlags::DIRECTORY))?;
                let level = current.as_ref().map(|folder| visit_files(folder, visitor));
                levels.push(level.transpose()?.unwrap_or_default());
                path.push(name);
            }
            continue;
        }

        levels.pop();
        let (Some(level), Some(name)) = (levels.last(), path.pop()) else {
            break;
        };
        current = match current.and_then(|folder| parent_of(&folder).ok()) {
            Some(parent) if parent.metadata()?.ino() == level.inode => Some(parent),
            _ => if_accessible(beneath::descend(top, &path))?,
        };
        visitor.leave(current.as_ref(), Name::new(&name)?)?;
    }
    Ok(())
}

/// The caller must make sure that the parent is still in the tree.
pub fn parent_of(folder: &File) -> io::Result<File> {
    Ok(openat(
        folder,
        "..",
        OFlags::DIRECTORY | OFlags::CLOEXEC,
        Mode::empty(),
    )?
    .into())
}

fn visit_files(folder: &File, visitor: &mut dyn Visitor) -> io::Result<Level> {
    let mut level = Level {
        inode: folder.metadata()?.ino(),
        unvisited: Vec::new(),
    };
    for entry in if_accessible(beneath::entries(folder))?
        .into_iter()
        .flatten()
    {
        let Some(entry) = if_present(entry)? else {
            break;
        };
        let name = entry.file_name().to_bytes();

        let mut kind = entry.file_type();
        if kind == FileType::Unknown
            && let Some(stat) = if_accessible(statat(folder, name, AtFlags::SYMLINK_NOFOLLOW))?
        {
            kind = FileType::from_raw_mode(stat.st_mode);
        }
        if kind == FileType::Directory {
            level.unvisited.push(name.to_vec());
        } else {
            visitor.file(folder, Name::new(name)?)?;
        }
    }
    Ok(level)
}

struct Remover;

impl Visitor for Remover {
    fn file(&mut self, parent: &File, name: Name<'_>) -> io::Result<()> {
        beneath::remove_file(parent, name.bytes()).map(drop)
    }

    fn leave(&mut self, parent: Option<&File>, name: Name<'_>) -> io::Result<()> {
        if let Some(parent) = parent {
            if_present(unlinkat(parent, name.bytes(), AtFlags::REMOVEDIR))?;
        }
        Ok(())
    }
}

/// Deletes all that is in a folder.
pub fn clear(folder: &File) -> io::Result<()> {
    walk(folder, &mut Remover)
}

/// Deletes the folder of a volume, if it exists. [`fs::remove_dir_all`] would overflow the stack in a deep tree.
pub fn remove(path: &Path) -> io::Result<()> {
    let flags = OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    if let Some(folder) = if_present(rustix::fs::open(path, flags, Mode::empty()))? {
        clear(&folder.into())?;
        if_present(fs::remove_dir(path))?;
    }
    Ok(())
}
