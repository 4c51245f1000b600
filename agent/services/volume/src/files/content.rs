//! Reads and changes the content and the attributes of one file. Each change refreshes the inode.

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, IoSlice},
    os::unix::fs::FileExt as _,
};

use guest::volume::{
    Allocate, END_OF_FILE, Owner, PAGE_BYTES, Read, SetAttributes, Time, frame::MAX_DATA,
    page_checksum,
};
use rustix::{
    buffer::spare_capacity,
    fs::{FallocateFlags, FileType, fallocate, readlinkat},
    io::{Errno, ReadWriteFlags, pread, pwritev2},
};

use super::{
    inode::{Inode, PERMISSIONS},
    ledger::{BLOCK, length_cost},
    records::Record,
    tree::Tree,
};
use crate::disk::beneath;

pub fn read(inode: &Inode, request: Read) -> io::Result<Vec<u8>> {
    inode.require_regular()?;
    if request.length as usize > MAX_DATA {
        return Err(Errno::INVAL.into());
    }
    let rest = inode.stat.stx_size.saturating_sub(request.offset);
    read_at(
        &inode.file,
        request.offset,
        rest.min(request.length.into()) as usize,
    )
}

/// Returns fewer than `length` bytes only at the end of the file.
pub fn read_at(file: &File, offset: u64, length: usize) -> io::Result<Vec<u8>> {
    let mut data = Vec::with_capacity(length);
    while data.len() < length {
        let position = offset + data.len() as u64;
        if pread(file, spare_capacity(&mut data), position)? == 0 {
            break;
        }
    }
    data.truncate(length);
    Ok(data)
}

pub fn read_link(inode: &Inode) -> io::Result<Vec<u8>> {
    if inode.host_type() != FileType::Symlink {
        return Err(Errno::INVAL.into());
    }
    Ok(readlinkat(&inode.file, "", Vec::new())?.into_bytes())
}

/// Returns `None` if `data` undoes no change that its client has not seen. Otherwise returns it with the present content
/// in the pages that have such a change. A repeated request finds its own data.
fn without_conflicts(
    file: &File,
    offset: u64,
    data: &[u8],
    expected: &BTreeMap<u64, u32>,
) -> io::Result<Option<Vec<u8>>> {
    let present = read_at(file, offset, data.len().next_multiple_of(PAGE_BYTES))?;
    let mut present = present.chunks(PAGE_BYTES);
    let mut merged: Option<Vec<u8>> = None;
    for (index, new) in data.chunks(PAGE_BYTES).enumerate() {
        let old = present.next().unwrap_or_default();
        let expected = expected.get(&(offset / PAGE_BYTES as u64 + index as u64));
        if expected.is_some_and(|sum| *sum != page_checksum(old)) && !old.starts_with(new) {
            let length = old.len().min(new.len());
            let page = &mut merged.get_or_insert_with(|| data.to_vec())[index * PAGE_BYTES..];
            page[..length].copy_from_slice(&old[..length]);
        }
    }
    Ok(merged)
}

/// Writes at `offset`, or else at the end. If one of the [expected pages](guest::volume::Request::expected_pages) has
/// changed, writes all others, and fails.
pub fn write(
    tree: &Tree,
    inode: &mut Inode,
    offset: Option<u64>,
    data: &[u8],
    expected_pages: &BTreeMap<u64, u32>,
) -> io::Result<()> {
    inode.require_regular()?;
    let _content = tree.lock_content(inode)?;
    if let Some(start) = offset.filter(|_| !expected_pages.is_empty())
        && let Some(merged) = without_conflicts(&inode.file, start, data, expected_pages)?
    {
        // A file that another guest has shortened must not grow back.
        let length = inode
            .stat
            .stx_size
            .saturating_sub(start)
            .min(merged.len() as u64);
        if length > 0 {
            write_locked(tree, inode, offset, &merged[..length as usize])?;
        }
        return Err(Errno::IO.into());
    }
    write_locked(tree, inode, offset, data)
}

fn write_locked(
    tree: &Tree,
    inode: &mut Inode,
    offset: Option<u64>,
    data: &[u8],
) -> io::Result<()> {
    let size = inode.stat.stx_size;
    let end = offset.unwrap_or(size).saturating_add(data.len() as u64);
    let has_holes = inode.stat.stx_blocks * 512 < size;
    if end > size || has_holes {
        tree.ledger.claim_disk(BLOCK.max(data.len() as u64))?;
    }

    tree.dirty
        .lock()
        .note_write(inode.id, offset.unwrap_or(size)..end);
    resize(tree, inode, end, |file| {
        match offset {
            Some(offset) => file.write_all_at(data, offset)?,
            None => append(file, data)?,
        }
        // A network file system reports a failed write only later, and other hosts see the data only then.
        if tree.roots.is_shared {
            os::sys::write_back::flush(file)
        } else {
            Ok(())
        }
    })
}

/// Also holds against the appends of host programs.
fn append(file: &File, mut data: &[u8]) -> io::Result<()> {
    while !data.is_empty() {
        match pwritev2(file, &[IoSlice::new(data)], 0, ReadWriteFlags::APPEND)? {
            0 => return Err(io::ErrorKind::WriteZero.into()),
            written => data = &data[written..],
        }
    }
    Ok(())
}

pub fn allocate(tree: &Tree, inode: &mut Inode, request: Allocate) -> io::Result<()> {
    inode.require_regular()?;
    let flags = FallocateFlags::from_bits_retain(request.mode);
    if !(FallocateFlags::KEEP_SIZE | FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE)
        .contains(flags)
    {
        return Err(Errno::NOTSUP.into());
    }
    let _content = tree.lock_content(inode)?;

    let mut end = request.offset.saturating_add(request.length);
    if flags.contains(FallocateFlags::PUNCH_HOLE) {
        end = inode.stat.stx_size;
    } else if flags.contains(FallocateFlags::KEEP_SIZE) && end > inode.stat.stx_size {
        // Blocks behind the end would not count towards the limit.
        return Err(Errno::NOTSUP.into());
    } else {
        tree.ledger.claim_disk(request.length)?;
    }

    if flags.intersects(FallocateFlags::PUNCH_HOLE | FallocateFlags::ZERO_RANGE) {
        tree.dirty.lock().note_cut(inode.id, request.offset);
    }
    resize(tree, inode, end, |file| {
        Ok(fallocate(file, flags, request.offset, request.length)?)
    })
}

/// Pays for a length of up to `end`, runs `change`, and accounts for the real length. Needs [`Tree::lock_content`].
fn resize(
    tree: &Tree,
    inode: &mut Inode,
    end: u64,
    change: impl FnOnce(&File) -> io::Result<()>,
) -> io::Result<()> {
    if end > END_OF_FILE {
        return Err(Errno::FBIG.into());
    }
    if inode.stat.stx_nlink == 0 && tree.anchor_of(inode.id).is_none() {
        // It was deleted since it was opened, and its space is free already.
        return Err(Errno::STALE.into());
    }
    let size = inode.stat.stx_size;
    let paid = length_cost(size.max(end));
    tree.ledger.charge(paid - length_cost(size))?;

    let result = change(&inode.file);
    if result.is_err() && end > size && !tree.is_host_folder() {
        // The request may be repeated, so half an append must not stay.
        inode.file.set_len(size)?;
    }
    inode.refresh()?;

    let cost = length_cost(inode.stat.stx_size);
    if cost != paid || cost != length_cost(size) {
        tree.ledger.adjust(paid, cost);
    }
    result
}

/// `now` is the client's time.
pub fn set_attributes(
    tree: &Tree,
    inode: &mut Inode,
    request: &SetAttributes,
    now: Option<Time>,
) -> io::Result<()> {
    if let Some(size) = request.size {
        inode.require_regular()?;
        let _content = tree.lock_content(inode)?;
        tree.dirty.lock().note_cut(inode.id, size);
        resize(tree, inode, size, |file| file.set_len(size))?;
    }

    if request.mode.or(request.uid).or(request.gid).is_some() {
        let _names = tree.lock_names()?;
        inode.refresh()?;
        tree.inodes.load(inode)?;
        let old = inode.record;
        let record = Record {
            mode: old.mode & libc::S_IFMT | request.mode.unwrap_or(old.mode) & PERMISSIONS,
            uid: request.uid.unwrap_or(old.uid),
            gid: request.gid.unwrap_or(old.gid),
            ..old
        };
        tree.inodes.store(inode, record)?;
    }

    if request.atime.or(request.mtime).is_some() {
        inode.set_times(request.atime, request.mtime)?;
    } else {
        inode.touch()?;
    }
    inode.refresh()?;

    let is_read_now = request.atime == Some(Time::NOW);
    let is_modified_now = match request.mtime {
        Some(mtime) => mtime == Time::NOW,
        None => request.size.is_some(),
    };
    let read_at = if is_read_now { now } else { None };
    let modified_at = if is_modified_now { now } else { None };
    inode.date(read_at, modified_at);
    Ok(())
}

/// Carries out [`guest::volume::Operation::Adopt`].
pub fn adopt(tree: &Tree, top: &mut Inode, Owner { uid, gid }: Owner) -> io::Result<()> {
    let _names = tree.lock_names()?;
    tree.inodes.load(top)?;

    let is_new = !tree.is_host_folder()
        && (top.record.uid, top.record.gid) == (0, 0)
        && beneath::entries(&tree.top)?.next().is_none();
    if is_new {
        let record = Record {
            uid,
            gid,
            ..top.record
        };
        tree.inodes.store(top, record)?;
    }
    Ok(())
}

pub fn sync(tree: &Tree, inode: &Inode) -> io::Result<()> {
    inode.file.sync_all()?;
    tree.inodes.records.sync(tree.inodes.slot(inode))
}
