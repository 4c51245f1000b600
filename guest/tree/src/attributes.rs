//! Gives a written entry its owner, its permissions and its extended attributes, without opening it to more people.
//!
//! If a file has a POSIX access list, the group bits of its mode are only the *mask*: the most that the list's entries can
//! grant. The same bits on a file without the list would be real permissions of the group. So a [`crate::Node`] never shows
//! the mask, and a file that is replaced passes its list on.

use std::{fs::File, io, os::unix::fs::MetadataExt as _};

use rustix::{
    buffer::spare_capacity,
    fs::{
        AtFlags, Gid, Mode, RawMode, Uid, XattrFlags, chownat, fchmod, fgetxattr, flistxattr,
        fremovexattr, fsetxattr, fstat,
    },
    io::Errno,
    process::{getegid, geteuid},
};

use crate::message::Change;

const ACCESS_LIST: &[u8] = b"system.posix_acl_access";
/// The kernel drops these whenever a file is written, or they are only valid for one content.
const BOUND_TO_CONTENT: [&[u8]; 3] = [b"security.capability", b"security.ima", b"security.evm"];
/// Linux's limit for all names of a file's attributes, and room for a Mac's resource fork. Bytes.
const MAX_NAMES: usize = 64 << 10;
const MAX_VALUE: usize = 16 << 20;
const GROUP: u32 = 0o070;

fn names(file: &File) -> io::Result<Vec<Vec<u8>>> {
    let mut list = Vec::with_capacity(MAX_NAMES);
    match flistxattr(file, spare_capacity(&mut list)) {
        Err(Errno::NOTSUP) => 0,
        length => length?,
    };
    let names = list
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty());
    Ok(names.map(<[u8]>::to_vec).collect())
}

fn value(file: &File, name: &[u8]) -> io::Result<Vec<u8>> {
    let mut value = Vec::with_capacity(MAX_VALUE);
    fgetxattr(file, name, spare_capacity(&mut value))?;
    Ok(value)
}

fn has_list(file: &File) -> io::Result<bool> {
    Ok(names(file)?.iter().any(|name| name == ACCESS_LIST))
}

/// Reduces the `mode` of `file` so that, without the file's access list, it grants nobody more than with it.
pub fn mode_without_list(file: &File, mut mode: u32) -> io::Result<u32> {
    if !has_list(file)? {
        return Ok(mode);
    }
    // After a header of four bytes, each entry has a tag, permissions and an id.
    let mask = mode >> 3;
    for entry in value(file, ACCESS_LIST)?
        .get(4..)
        .unwrap_or_default()
        .as_chunks::<8>()
        .0
    {
        let denied = !(u32::from(entry[2]) & mask) & 0o7;
        mode &= !match entry[0] {
            // A named user may be in the owning group, or among the others.
            2 => denied << 3 | denied,
            // The owning group.
            4 => denied << 3,
            // A named group.
            8 => denied,
            _ => 0,
        };
    }
    Ok(mode)
}

/// Gives `new` the extended attributes of `old`, which it is going to replace.
pub fn copy(old: &File, new: &File) -> io::Result<()> {
    // The default list of the directory may name users who had no access to the old file.
    if has_list(new)? {
        fremovexattr(new, ACCESS_LIST)?;
    }
    let present = names(new)?;
    for name in names(old)?
        .iter()
        .filter(|name| !BOUND_TO_CONTENT.contains(&name.as_slice()))
    {
        let old_value = value(old, name)?;
        if present.contains(name) && value(new, name)? == old_value {
            continue;
        }
        match fsetxattr(new, name.as_slice(), &old_value, XattrFlags::empty()) {
            // macOS manages some attributes itself.
            Err(Errno::PERM) if name.starts_with(b"com.apple.") => {}
            set => set?,
        }
    }
    Ok(())
}

/// Sets the mode. The owner and the access list must be final, and a new entry must have been created with its mode.
pub fn set_mode(
    file: &File,
    Change {
        before,
        after,
        inherits_owner,
        ..
    }: &Change,
) -> io::Result<()> {
    let found = file.metadata()?;
    let mut mode = after.mode;

    if before.kind != after.kind {
        // The umask or the directory's default list has had its say, and a directory may have inherited its set-gid bit.
        if *inherits_owner || has_list(file)? {
            mode = mode & (found.mode() | 0o7700) | found.mode() & 0o2000;
        }
    } else if has_list(file)? {
        // The mask stays, unless the change takes permissions away. A wider one would also admit the list's users.
        if before.mode & !after.mode & 0o077 == 0 {
            mode |= found.mode() & 0o077;
        }
        mode &= found.mode() | !GROUP;
    }

    // If the file could not get its group, the one that it has instead gets no more than everyone.
    if !inherits_owner && found.gid() != after.owner.1 {
        mode &= mode << 3 | !GROUP;
    }
    if mode == found.mode() & 0o7777 {
        return Ok(());
    }
    Ok(fchmod(file, Mode::from_raw_mode(mode as RawMode))?)
}

pub fn set_owner(directory: &File, name: &[u8], change: &Change) -> io::Result<()> {
    let (user, group) = match change.inherits_owner {
        // The system's own choice is right for ordinary users.
        true if !geteuid().is_root() => return Ok(()),
        true => match fstat(directory).map(|stat| (stat.st_uid, stat.st_gid))? {
            (0, 0) if getegid().is_root() && !change.before.exists() => return Ok(()),
            owner => owner,
        },
        false => change.after.owner,
    };

    let group = Some(Gid::from_raw_unchecked(group));
    let chown = |user| chownat(directory, name, user, group, AtFlags::SYMLINK_NOFOLLOW);
    match chown(Some(Uid::from_raw_unchecked(user))).or_else(|error| {
        if error == Errno::PERM {
            chown(None)
        } else {
            Err(error)
        }
    }) {
        // Only root can give files away, and some file systems have no owners.
        Err(Errno::PERM | Errno::NOTSUP) => Ok(()),
        changed => Ok(changed?),
    }
}
