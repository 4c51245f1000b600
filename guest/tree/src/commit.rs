//! Writes the changes of an apply.
//!
//! A file system has no transactions, so all that can fail or take long happens before the tree changes:
//!
//! 1. The record notes the commit, so that the next apply can find out how far an interrupted one has come. It also keeps
//!    the contents that the commit replaces, so that the apply can be taken back.
//! 2. Each new content is *staged*: written and synced under a hidden name, in the nearest directory that exists. A full
//!    disk or a missing permission shows here.
//! 3. Each path is compared with what the plan has seen. If one was edited meanwhile, the commit ends without a change.
//! 4. Entries are removed, the deepest first. Then directories are created, and staged files are renamed into place. Each
//!    of these calls is atomic, and is preceded by a last look for an edit.

use std::{collections::BTreeSet, fs::File, io, sync::Arc};

use rustix::fs::{
    AtFlags, Mode, OFlags, RawMode, Stat, mkdirat, openat, renameat, symlinkat, unlinkat,
};

use crate::{
    attributes::{self, set_mode, set_owner},
    flush::Flush,
    message::{Change, Commit, Kind},
    names::{self, STAGED, about, split},
    record::Record,
    root::{Root, kind_of, look_up},
};

/// Changes whenever a file is written or replaced. `None` for a missing one.
type Stamp = Option<[i128; 4]>;

/// Returns the indexes of the writes whose paths were edited since the plan. If there are any, nothing was written.
pub fn run(
    root: &mut Root,
    record: &mut Record,
    commit: &Commit,
    can_undo: bool,
) -> io::Result<Vec<usize>> {
    let writes = &commit.writes;
    if let Some(change) = writes.iter().find(|change| !is_allowed(change)) {
        return Err(about(&change.path, io::Error::other("may not be written")));
    }
    remove_staged(root, &record.interrupted)?;
    record.begin(commit)?;

    let checked = record
        .keep_replaced(root, commit, can_undo)
        .and_then(|()| stage_all(root, record, writes))
        .and_then(|()| check(root, writes));
    let stamps = match checked {
        Ok(Checked::Unchanged(stamps)) => stamps,
        Ok(Checked::Edited(indexes)) => return give_up(root, record, writes).and(Ok(indexes)),
        Err(error) => {
            give_up(root, record, writes)?;
            return Err(io::Error::other(format!("{error}; nothing was changed")));
        }
    };

    if let Err(error) = replace_all(root, writes, &stamps) {
        remove_staged(root, writes)?;
        return Err(io::Error::other(format!(
            "{error}; other files may have been changed, and repeating the command completes it"
        )));
    }
    record.finish(commit)?;
    Ok(Vec::new())
}

fn is_allowed(
    Change {
        path,
        before,
        after,
        ..
    }: &Change,
) -> bool {
    let new_bits = if after.is_directory() && before.is_directory() {
        after.mode & !before.mode
    } else {
        after.mode
    };
    names::is_valid(path)
        && names::reserved_part(path).is_none()
        && after.kind != Kind::Special
        && new_bits & !0o1777 == 0
}

fn give_up(root: &mut Root, record: &mut Record, writes: &[Change]) -> io::Result<()> {
    remove_staged(root, writes)?;
    record.abandon()
}

fn staged_name(path: &[u8]) -> String {
    format!("{STAGED}{:.16}", blake3::hash(path).to_hex().as_str())
}

/// The staged content in the private directory `name`.
fn inside(name: &str) -> String {
    format!("{name}/new")
}

/// Removes a staged file or directory, if it exists.
fn unstage(directory: &File, name: &str) -> io::Result<()> {
    let Some(stat) = look_up(directory, name.as_bytes())? else {
        return Ok(());
    };
    if kind_of(&stat) != Kind::Directory {
        return Ok(unlinkat(directory, name, AtFlags::empty())?);
    }
    let _else_the_directory_stays = unlinkat(directory, inside(name), AtFlags::empty());
    Ok(unlinkat(directory, name, AtFlags::REMOVEDIR)?)
}

/// The existing directories above `path`, the nearest first.
fn directories_above(root: &mut Root, path: &[u8]) -> io::Result<Vec<Arc<File>>> {
    let ancestors = names::with_ancestors(path).map(|part| root.directory(split(part).0));
    ancestors.filter_map(Result::transpose).collect()
}

/// The nearest existing directory above `path` that `is_right`.
fn nearest(
    root: &mut Root,
    path: &[u8],
    mut is_right: impl FnMut(&File) -> io::Result<bool>,
) -> io::Result<Arc<File>> {
    for part in names::with_ancestors(path) {
        if let Some(directory) = root.directory(split(part).0)?
            && is_right(&directory)?
        {
            return Ok(directory);
        }
    }
    Err(edited())
}

fn remove_staged(root: &mut Root, writes: &[Change]) -> io::Result<()> {
    root.forget_directories();
    for change in writes.iter().filter(|change| change.needs_content()) {
        let name = staged_name(&change.path);
        for directory in directories_above(root, &change.path)? {
            unstage(&directory, &name)?;
        }
    }
    Ok(())
}

fn stage_all(root: &mut Root, record: &Record, writes: &[Change]) -> io::Result<()> {
    let is_new_and_private = |Change { before, after, .. }: &&Change| {
        after.is_directory() && !before.is_directory() && after.mode & 0o011 != 0o011
    };
    let private = BTreeSet::from_iter(
        writes
            .iter()
            .filter(is_new_and_private)
            .map(|change| change.path.as_slice()),
    );

    let mut flush = Flush::of(writes.len());
    for change in writes {
        let is_private = names::with_ancestors(&change.path).any(|part| private.contains(part));
        stage(root, record, change, is_private, &mut flush)
            .map_err(|error| about(&change.path, error))?;
    }
    flush.finish()
}

/// `is_private` is true if a directory that does not exist yet is going to protect the entry.
fn stage(
    root: &mut Root,
    record: &Record,
    change: &Change,
    is_private: bool,
    flush: &mut Flush,
) -> io::Result<()> {
    let directory = nearest(root, &change.path, |_| Ok(true))?;
    if !change.needs_content() {
        // A deletion or a new directory that is going to fail must do so now.
        let is_in_place = change.before.kind == change.after.kind;
        let access = rustix::fs::Access::WRITE_OK;
        return if is_in_place {
            Ok(())
        } else {
            Ok(rustix::fs::accessat(
                &*directory,
                ".",
                access,
                AtFlags::empty(),
            )?)
        };
    }

    // Another apply that was interrupted may have left this name.
    let mut name = staged_name(&change.path);
    unstage(&directory, &name)?;
    if is_private {
        mkdirat(&*directory, &name, Mode::RWXU)?;
        name = inside(&name);
    }

    if change.after.kind == Kind::Link {
        let mut target = Vec::new();
        record.copy(&change.after.hash, &mut target)?;
        symlinkat(target, &*directory, &name)?;
        return set_owner(&directory, name.as_bytes(), change);
    }

    let flags = OFlags::WRONLY | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
    let is_new = change.before.kind != Kind::File;
    let mode = Mode::from_raw_mode(if is_new {
        change.after.mode as RawMode
    } else {
        0o600
    });
    let mut file = File::from(openat(&*directory, &name, flags, mode)?);
    set_owner(&directory, name.as_bytes(), change)?;
    // If the old file is gone, the check for edits reports that.
    if !is_new
        && let Some(old) = root
            .entry(&change.path)?
            .filter(|old| kind_of(&old.stat) == Kind::File)
    {
        attributes::copy(&old.open()?, &file)?;
    }
    set_mode(&file, change)?;
    record.copy(&change.after.hash, &mut file)?;
    flush.add(file)
}

enum Checked {
    /// One stamp for each write.
    Unchanged(Vec<Stamp>),
    Edited(Vec<usize>),
}

fn check(root: &mut Root, writes: &[Change]) -> io::Result<Checked> {
    root.forget_directories();
    let removed = BTreeSet::from_iter(
        writes
            .iter()
            .filter(|change| !change.after.exists())
            .map(|change| &change.path),
    );
    let mut stamps = Vec::new();
    let mut edited = Vec::new();

    for (
        index,
        Change {
            path,
            before,
            after,
            ..
        },
    ) in writes.iter().enumerate()
    {
        // The stamp is older than the hash, so that no edit can fall between the two.
        let entry = root.entry(path)?;
        stamps.push(entry.as_ref().map(|entry| stamp(&entry.stat)));
        let mut is_edited = entry
            .map(|entry| entry.node())
            .transpose()?
            .unwrap_or_default()
            != *before;

        if before.is_directory() && !after.is_directory() {
            is_edited |= root
                .names(path)?
                .iter()
                .any(|name| !removed.contains(&names::join(path, name)));
        }
        edited.extend(is_edited.then_some(index));
    }
    Ok(if edited.is_empty() {
        Checked::Unchanged(stamps)
    } else {
        Checked::Edited(edited)
    })
}

fn stamp(stat: &Stat) -> [i128; 4] {
    [
        stat.st_ino.into(),
        stat.st_size.into(),
        stat.st_mtime.into(),
        stat.st_mtime_nsec.into(),
    ]
}

fn replace_all(root: &mut Root, writes: &[Change], stamps: &[Stamp]) -> io::Result<()> {
    let is_removed = |Change { before, after, .. }: &Change| {
        before.exists() && (!after.exists() || before.is_directory() != after.is_directory())
    };

    for (change, stamp) in writes
        .iter()
        .zip(stamps)
        .rev()
        .filter(|(change, _)| is_removed(change))
    {
        remove(root, change, *stamp).map_err(|error| about(&change.path, error))?;
    }
    root.forget_directories();

    for (change, stamp) in writes
        .iter()
        .zip(stamps)
        .filter(|(change, _)| change.after.exists())
    {
        let stamp = stamp.filter(|_| !is_removed(change));
        create(root, change, stamp).map_err(|error| about(&change.path, error))?;
    }

    // A directory may lose the permission to write to it, so this comes last.
    for change in writes
        .iter()
        .rev()
        .filter(|change| change.after.is_directory())
    {
        let directory = root.directory(&change.path)?.ok_or_else(edited);
        directory
            .and_then(|directory| set_mode(&directory, change))
            .map_err(|error| about(&change.path, error))?;
    }
    Ok(())
}

/// Opens the directory of a path that must still have the stamp `expected`.
fn unedited<'a>(
    root: &mut Root,
    change: &'a Change,
    expected: Stamp,
) -> io::Result<(Arc<File>, &'a [u8])> {
    let (parent, name) = split(&change.path);
    let directory = root.directory(parent)?.ok_or_else(edited)?;

    // This commit itself changes the times of directories.
    let found = look_up(&directory, name)?.as_ref().map(stamp);
    let is_kept_directory = change.before.is_directory() && expected.is_some();
    if found != expected && !is_kept_directory {
        return Err(edited());
    }
    Ok((directory, name))
}

fn remove(root: &mut Root, change: &Change, stamp: Stamp) -> io::Result<()> {
    let (directory, name) = unedited(root, change, stamp)?;
    let flags = if change.before.is_directory() {
        AtFlags::REMOVEDIR
    } else {
        AtFlags::empty()
    };
    Ok(unlinkat(&*directory, name, flags)?)
}

fn create(root: &mut Root, change: &Change, stamp: Stamp) -> io::Result<()> {
    if change.needs_content() {
        let staged = staged_name(&change.path);
        let mut kind = Kind::Missing;
        let from = nearest(root, &change.path, |directory| {
            kind =
                look_up(directory, staged.as_bytes())?.map_or(Kind::Missing, |stat| kind_of(&stat));
            Ok(kind != Kind::Missing)
        })?;
        let (directory, name) = unedited(root, change, stamp)?;
        if kind == Kind::Directory {
            renameat(&*from, inside(&staged), &*directory, name)?;
            return unstage(&from, &staged);
        }
        return Ok(renameat(&*from, staged, &*directory, name)?);
    }

    let (directory, name) = unedited(root, change, stamp)?;
    if stamp.is_some() && change.before.owner != change.after.owner {
        set_owner(&directory, name, change)?;
    }
    if change.after.kind == Kind::File {
        return set_mode(
            &root.entry(&change.path)?.ok_or_else(edited)?.open()?,
            change,
        );
    }
    if stamp.is_none() {
        mkdirat(
            &*directory,
            name,
            Mode::from_raw_mode(change.after.mode as RawMode) | Mode::RWXU,
        )?;
        root.forget_directories();
        set_owner(&directory, name, change)?;
    }
    Ok(())
}

fn edited() -> io::Error {
    io::Error::other("was edited while the changes were written")
}
