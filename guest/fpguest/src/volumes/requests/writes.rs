//! Writes and syncs files. Most writes return before the server has them, so that they share round trips.
//!
//! A write through a write-only descriptor bypasses the kernel's cache. If a mapping has changed the same page, the
//! kernel later writes that page without the new data. So the client keeps the data of such a [`DirectWrite`] until the
//! page is dropped, and puts it into every page that arrives meanwhile.

use bytes::Bytes;
use fp_guest::volume::{
    Allocate, FileId, Operation, PAGE_BYTES, SetAttributes, Write, frame::MAX_DATA,
};
use fuse_backend_rs::abi::fuse_abi::{
    FallocateIn, FsyncIn, WRITE_CACHE, WRITE_KILL_PRIV, WriteIn, WriteOut,
};

use super::attributes::without_set_id;
use crate::volumes::{
    connection::Origin,
    device::Caller,
    fork,
    nodes::DirectWrite,
    volume::{Stale, Volume, origin, request},
};

pub fn write(volume: &mut Volume, caller: Caller, args: WriteIn, data: Bytes) {
    if args.fuse_flags & WRITE_CACHE != 0 {
        fork::if_allowed(volume, caller, args.fh, move |volume| {
            write_pages(volume, caller, args, data)
        });
    } else if args.flags as i32 & libc::O_APPEND == 0 {
        fork::if_allowed(volume, caller, args.fh, move |volume| {
            write_bytes(volume, caller, args, Some(args.offset), data)
        });
    } else {
        // Only the server knows the end of the file.
        write_bytes(volume, caller, args, None, data);
    }
}

fn write_bytes(
    volume: &mut Volume,
    caller: Caller,
    args: WriteIn,
    offset: Option<u64>,
    data: Bytes,
) {
    if let errno @ 1.. = take_error(volume, args.fh) {
        return volume.device.finish(caller, errno);
    }

    let file = caller.nodeid;
    let origin = origin(caller, args.fh);
    if args.fuse_flags & WRITE_KILL_PRIV != 0 {
        clear_set_id(volume, caller, origin);
    }

    if let Some(checksums) = volume.nodes.checksums(file) {
        checksums.record(args.offset, args.size.into(), &data);
    }

    let write = request(file, Operation::Write(Write { offset }));
    let end = args.offset + u64::from(args.size);
    if volume
        .files
        .get(&args.fh)
        .is_some_and(|open| open.is_direct)
    {
        let data = offset.map_or_else(Bytes::new, |_| data.clone());
        volume.nodes.get(file).direct_write = Some(DirectWrite { caller, args, data });
    }

    // The page cache splits an append at the end of a page that it lacks. The first part waits for the rest, so that no
    // other guest's append gets between them.
    let mut whole = data.clone();
    let is_first_part = volume.nodes.get(file).direct_write.is_none()
        && data.len() < PAGE_BYTES
        && end.is_multiple_of(PAGE_BYTES as u64);
    if offset.is_none()
        && data.len() + PAGE_BYTES <= MAX_DATA
        && let Some(first) = volume.connection.take_buffered_append(file)
    {
        volume.nodes.get(file).buffered -= 1;
        whole = [first, data.clone()].concat().into();
    } else if (offset.is_some() || is_first_part) && volume.can_buffer(origin, &write) {
        volume.buffer(origin, write, data);
        let known = &mut volume.nodes.get(file).attributes;
        known.size = known.size.max(end);
        return finish_write(volume, caller, args);
    }

    volume.call(origin, write, whole, move |volume, reply, _| {
        let node = volume.nodes.get(file);
        let Some(attributes) = reply.attributes else {
            node.direct_write = None;
            return volume.device.finish(caller, reply.errno);
        };
        node.is_unsynced = true;

        // If another guest has appended, the kernel has this data at the wrong place.
        let is_misplaced = offset.is_none() && attributes.size != end;
        if is_misplaced && node.cached_opens > 0 {
            volume.purge(Stale::content(file), |_| ());
        } else if let Some(direct) = &mut node.direct_write {
            direct.data = data;
        }
        finish_write(volume, caller, args);
    });
}

fn clear_set_id(volume: &mut Volume, caller: Caller, origin: Origin) {
    let file = caller.nodeid;
    let mode = without_set_id(volume.nodes.get(file).attributes.mode);
    if mode.is_some() {
        let change = SetAttributes {
            mode,
            ..SetAttributes::default()
        };
        volume.buffer(
            origin,
            request(file, Operation::SetAttributes(change)),
            Bytes::new(),
        );
        volume.device.expire_attributes(file);
    }
}

/// For a write that bypasses its cache, the kernel does not drop the pages of other descriptors.
fn finish_write(volume: &mut Volume, caller: Caller, args: WriteIn) {
    let file = caller.nodeid;
    let node = volume.nodes.get(file);
    if node.direct_write.is_none() {
        return answer(volume, caller, args);
    }
    if node.cached_opens == 0 {
        return finish_direct_write(volume, file);
    }

    let stale = Stale::Pages {
        file,
        offset: args.offset,
        length: args.size,
    };
    // The purge does not wait for pages that the kernel had already begun to write. The echo arrives behind them.
    volume.purge(stale, move |volume| {
        if !volume.device.request_echo(file) {
            finish_direct_write(volume, file);
        }
    });
}

/// Answers a direct write that no page can overwrite any more. The kernel leaves its `O_SYNC` to the client.
pub fn finish_direct_write(volume: &mut Volume, file: FileId) {
    let Some(DirectWrite { caller, args, .. }) = volume.nodes.get(file).direct_write.take() else {
        return;
    };

    if args.flags as i32 & libc::O_DSYNC == 0 {
        return answer(volume, caller, args);
    }
    sync_then(volume, caller, args.fh, move |volume| {
        answer(volume, caller, args)
    });
}

fn answer(volume: &Volume, caller: Caller, args: WriteIn) {
    volume.device.answer(
        caller,
        &WriteOut {
            size: args.size,
            padding: 0,
        },
    );
}

/// Writes dirty pages of a mapping, unless another guest has changed them since they were read.
fn write_pages(volume: &mut Volume, caller: Caller, args: WriteIn, mut data: Bytes) {
    let file = caller.nodeid;
    let offset = args.offset;
    let length = data.len().next_multiple_of(PAGE_BYTES) as u64;
    let mut write = request(
        file,
        Operation::Write(Write {
            offset: Some(offset),
        }),
    );

    let node = volume.nodes.get(file);
    if let Some(direct) = &node.direct_write {
        data = direct.applied_to(offset, data);
    }
    if let Some(checksums) = &mut node.checksums {
        // A read that a direct write has overtaken may have left an old checksum.
        if node.direct_write.is_none() {
            write.expected_pages = checksums.forget(offset..offset + length);
        }
        checksums.record(offset, length, &data);
    }

    let origin = Origin {
        is_buffered: true,
        ..Origin::default()
    };
    volume.call(origin, write, data, move |volume, reply, _| {
        if reply.errno == 0 {
            volume.nodes.get(file).is_unsynced = true;
            return answer(volume, caller, args);
        }
        // A full volume is no conflict, so a later attempt must not be refused.
        if reply.errno == libc::ENOSPC {
            forget_pages(volume, file, offset, length);
        }
        // The kernel reports the error only once, and perhaps to a call that ignores it, such as Python's `mmap.close`.
        volume.lose_write(file, reply.errno);
        volume.device.finish(caller, reply.errno);
    });
    volume.connection.hurry();
}

fn forget_pages(volume: &mut Volume, file: FileId, offset: u64, length: u64) {
    if let Some(checksums) = volume.nodes.checksums(file) {
        checksums.forget(offset..offset + length);
    }
}

fn take_error(volume: &mut Volume, handle: u64) -> i32 {
    volume
        .files
        .get_mut(&handle)
        .map_or(0, |open| std::mem::take(&mut open.errno))
}

pub fn sync(volume: &mut Volume, caller: Caller, args: FsyncIn) {
    sync_then(volume, caller, args.fh, move |volume| {
        volume.device.finish(caller, 0)
    });
}

/// An error, also that of an earlier write, is passed to the caller instead of `then`.
fn sync_then(
    volume: &mut Volume,
    caller: Caller,
    handle: u64,
    then: impl FnOnce(&mut Volume) + Send + 'static,
) {
    let sync = request(caller.nodeid, Operation::Sync(()));
    volume.call(
        origin(caller, handle),
        sync,
        Bytes::new(),
        move |volume, reply, _| {
            let node = volume.nodes.get(caller.nodeid);
            node.is_unsynced &= reply.errno != 0;
            let lost = if std::mem::take(&mut node.has_lost_writes) {
                libc::EIO
            } else {
                0
            };

            match [take_error(volume, handle), lost, reply.errno]
                .into_iter()
                .find(|errno| *errno != 0)
            {
                Some(errno) => volume.device.finish(caller, errno),
                None => then(volume),
            }
        },
    );
}

pub fn allocate(volume: &mut Volume, caller: Caller, args: FallocateIn) {
    let range = Allocate {
        offset: args.offset,
        length: args.length,
        mode: args.mode,
    };
    let allocate = request(caller.nodeid, Operation::Allocate(range));
    fork::if_allowed(volume, caller, args.fh, move |volume| {
        // A read that is under way can record the old content once more.
        let forget = move |volume: &mut Volume| {
            forget_pages(volume, caller.nodeid, args.offset, args.length)
        };
        forget(volume);
        volume.call(
            origin(caller, args.fh),
            allocate,
            Bytes::new(),
            move |volume, reply, _| {
                forget(volume);
                volume.device.finish(caller, reply.errno);
            },
        );
    });
}
