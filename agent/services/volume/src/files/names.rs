//! Looks up, creates, links, renames and removes names. Each function refreshes the folders that it changes.

use std::io;

use guest::volume::{Create, FileId};
use rustix::{
    fs::{
        AtFlags, FileType, OFlags, RenameFlags, linkat, mkdirat, openat, renameat, renameat_with,
        symlinkat, unlinkat,
    },
    io::Errno,
};

use super::{
    inode::{Access, Inode, PERMISSIONS, host_mode, stat},
    ledger::{BLOCK, content_cost},
    places::MAX_DEPTH,
    records::Record,
    search::{find, search},
    tree::Tree,
};
use crate::disk::{
    beneath::{self, Name, errno, if_present, numbered},
    silly_names,
};

/// Every usual file system allows more, so that a volume can move to any node.
const MAX_LINKS: u32 = 32_000;

/// Like [`Tree::lookup`], but never misses a name that a rename is replacing.
pub fn lookup(tree: &Tree, folder: &mut Inode, name: Name<'_>) -> io::Result<Inode> {
    let result = tree.lookup(folder, name);
    if result.is_ok() || !tree.roots.is_shared {
        return result;
    }

    // NFS replaces a file that is in use in two steps. The first has just changed the folder.
    folder.refresh()?;
    if tree.inodes.attributes(folder).is_settled {
        return result;
    }
    let _names = tree.lock_names()?;
    tree.lookup(folder, name)
}

pub fn create(tree: &Tree, folder: &mut Inode, request: &Create) -> io::Result<Inode> {
    let name = Name::new(&request.name)?;
    let record = new_record(&folder.record, request);
    let is_folder = FileType::from_raw_mode(request.mode) == FileType::Directory;
    if is_folder
        && tree
            .places
            .lock()
            .paths(folder.id)
            .first()
            .is_some_and(|path| path.len() >= MAX_DEPTH)
    {
        return Err(Errno::NAMETOOLONG.into());
    }

    let _names = tree.lock_names()?;
    add_name(tree, folder, name, |folder| {
        let mut inode = make(tree, folder, name, request)?;
        if let Err(error) = tree.inodes.store(&mut inode, record) {
            unlinkat(&folder.file, name.bytes(), removal_flags(is_folder))?;
            return Err(error);
        }
        tree.ledger.adjust(0, content_cost(&inode.stat));
        Ok(inode)
    })
}

fn new_record(folder: &Record, request: &Create) -> Record {
    let kind = request.mode & libc::S_IFMT;
    let mut record = Record {
        mode: kind | request.mode & PERMISSIONS,
        uid: request.uid,
        gid: request.gid,
        ..Record::default()
    };
    match kind {
        libc::S_IFLNK => record.mode = kind | 0o777,
        libc::S_IFDIR => record.mode |= folder.mode & libc::S_ISGID,
        libc::S_IFCHR | libc::S_IFBLK => record.device = request.device,
        _ => {}
    }
    if folder.mode & libc::S_ISGID != 0 {
        record.gid = folder.gid;
    }
    record
}

fn make(tree: &Tree, folder: &Inode, name: Name<'_>, request: &Create) -> io::Result<Inode> {
    let mode = host_mode(request.mode);
    match FileType::from_raw_mode(request.mode) {
        FileType::Unknown => return Err(Errno::INVAL.into()),
        FileType::Directory => mkdirat(&folder.file, name.bytes(), mode)?,
        FileType::Symlink => symlinkat(request.target.as_slice(), &folder.file, name.bytes())?,
        _ => {
            let flags = OFlags::RDWR | OFlags::CREATE | OFlags::EXCL | OFlags::CLOEXEC;
            return tree
                .inodes
                .examine(openat(&folder.file, name.bytes(), flags, mode)?.into());
        }
    }
    tree.inodes.open(&folder.file, name, Access::Inspect)
}

pub fn link(tree: &Tree, folder: &mut Inode, name: Name<'_>, source: FileId) -> io::Result<Inode> {
    let inode = find(tree, source, Access::Inspect)?;
    match tree.inodes.attributes(&inode).links {
        _ if inode.is_folder() => return Err(Errno::PERM.into()),
        0 => return Err(Errno::NOENT.into()),
        MAX_LINKS.. => return Err(Errno::MLINK.into()),
        _ => {}
    }

    // Without privileges, only a name can be linked, not an open file.
    search(tree, source, &mut || {
        let Some(mut old) = tree.locate(source, Access::Inspect)? else {
            return Ok(None);
        };
        let linked = add_name(tree, folder, name, |folder| {
            linkat(
                &old.folder,
                &*old.name,
                &folder.file,
                name.bytes(),
                AtFlags::empty(),
            )?;
            old.inode.refresh()?;
            Ok(old.inode)
        });
        linked.map(Some)
    })
}

/// Pays for a name, which `add` then makes.
fn add_name(
    tree: &Tree,
    folder: &mut Inode,
    name: Name<'_>,
    add: impl FnOnce(&Inode) -> io::Result<Inode>,
) -> io::Result<Inode> {
    folder.refresh()?;
    if let Err(error) = tree
        .ledger
        .claim_disk(BLOCK)
        .and_then(|()| tree.ledger.charge(BLOCK))
    {
        let exists = stat(&folder.file, name.bytes()).is_ok();
        return Err(if exists { Errno::EXIST.into() } else { error });
    }

    let inode = add(folder).inspect_err(|_| tree.ledger.adjust(BLOCK, 0))?;
    tree.places
        .lock()
        .remember(inode.id, folder.id, name.bytes());
    settle(tree, folder)?;
    Ok(inode)
}

/// Accounts for the growth of a folder since it was refreshed.
fn settle(tree: &Tree, folder: &mut Inode) -> io::Result<()> {
    let before = content_cost(&folder.stat);
    folder.refresh()?;
    tree.ledger.adjust(before, content_cost(&folder.stat));
    Ok(())
}

fn removal_flags(is_folder: bool) -> AtFlags {
    if is_folder {
        AtFlags::REMOVEDIR
    } else {
        AtFlags::empty()
    }
}

pub fn remove(tree: &Tree, folder: &mut Inode, name: Name<'_>, is_folder: bool) -> io::Result<()> {
    match try_remove(tree, folder, name, is_folder) {
        Err(error) if errno(&error) == Errno::NOTEMPTY && tree.roots.is_shared => {
            // Without the lock of names, for which the requests that use these files may wait.
            silly_names::clear(&tree.lookup(folder, name)?.file)?;
            try_remove(tree, folder, name, is_folder)
        }
        result => result,
    }
}

fn try_remove(tree: &Tree, folder: &mut Inode, name: Name<'_>, is_folder: bool) -> io::Result<()> {
    let _names = tree.lock_names()?;
    folder.refresh()?;
    let victim = tree.lookup(folder, name)?;

    displace(tree, folder, name, victim, || {
        unlinkat(&folder.file, name.bytes(), removal_flags(is_folder))
    })?;
    settle(tree, folder)
}

/// Runs `unlink`, which takes `name` from `victim`. Keeps the file for clients that have it open.
fn displace(
    tree: &Tree,
    folder: &Inode,
    name: Name<'_>,
    mut victim: Inode,
    unlink: impl FnOnce() -> Result<(), Errno>,
) -> io::Result<()> {
    if !victim.is_folder() && victim.stat.stx_nlink > 1 {
        // NFS renames an open file instead of deleting it.
        drop(victim);
        unlink()?;
        tree.ledger.adjust(BLOCK, 0);
        return Ok(());
    }

    if victim.host_type() == FileType::RegularFile && !tree.is_host_folder() {
        let orphan = numbered(victim.id);
        drop(victim);
        linkat(
            &folder.file,
            name.bytes(),
            &tree.orphans,
            &orphan,
            AtFlags::empty(),
        )?;
        return unlink()
            .or_else(|error| beneath::remove_file(&tree.orphans, orphan).and(Err(error.into())));
    }

    if tree.anchor_of(victim.id).is_some() {
        // The last chance to make the anchor writable. A count frees the space when the file is closed.
        let _may_be_read_only = tree.open_known(victim.id, Access::Write);
        return Ok(unlink()?);
    }

    let _content = tree
        .is_host_folder()
        .then(|| tree.lock_content(&mut victim))
        .transpose()?;
    unlink()?;
    tree.ledger.adjust(BLOCK + content_cost(&victim.stat), 0);
    tree.forget(&victim)
}

/// A name in an open folder.
pub struct Position<'a> {
    pub folder: Inode,
    pub name: Name<'a>,
}

pub fn rename(
    tree: &Tree,
    mut old: Position<'_>,
    mut new: Position<'_>,
    flags: u32,
) -> io::Result<()> {
    if !matches!(flags, 0 | libc::RENAME_NOREPLACE | libc::RENAME_EXCHANGE) {
        return Err(Errno::INVAL.into());
    }
    let flags = RenameFlags::from_bits_retain(flags);

    let _names = tree.lock_names()?;
    old.folder.refresh()?;
    new.folder.refresh()?;
    let moved = tree.lookup(&old.folder, old.name)?.id;

    match if_present(tree.lookup(&new.folder, new.name))? {
        Some(_) if flags == RenameFlags::NOREPLACE => return Err(Errno::EXIST.into()),
        Some(other) if other.id == moved => return Ok(()),
        Some(other) if flags == RenameFlags::EXCHANGE => {
            rename_on_host(&old, &new, flags)?;
            tree.places
                .lock()
                .remember(other.id, old.folder.id, old.name.bytes());
        }
        Some(victim) => displace(tree, &new.folder, new.name, victim, || {
            rename_on_host(&old, &new, flags)
        })?,
        None => {
            // Moving the same files through many folders would make each of them grow.
            if new.folder.id != old.folder.id && tree.ledger.is_exceeded() {
                return Err(Errno::NOSPC.into());
            }
            rename_on_host(&old, &new, flags)?;
        }
    }
    tree.places
        .lock()
        .remember(moved, new.folder.id, new.name.bytes());

    if new.folder.id != old.folder.id {
        settle(tree, &mut new.folder)?;
    }
    settle(tree, &mut old.folder)
}

fn rename_on_host(old: &Position<'_>, new: &Position<'_>, flags: RenameFlags) -> Result<(), Errno> {
    match renameat_with(
        &old.folder.file,
        old.name.bytes(),
        &new.folder.file,
        new.name.bytes(),
        flags,
    ) {
        // NFS knows no flags. The caller has seen under the lock that the name is free.
        Err(Errno::INVAL) if flags == RenameFlags::NOREPLACE => renameat(
            &old.folder.file,
            old.name.bytes(),
            &new.folder.file,
            new.name.bytes(),
        ),
        other => other,
    }
}
