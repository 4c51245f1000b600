//! Writes and syncs files. Most writes return before the server has them, so that they share round trips.
//!
//! A write through a write-only descriptor bypasses the kernel's cache. If a mapping has changed the same page, the
//! kernel later writes that page without the new data. So the client keeps the data of such a [`DirectWrite`] until the
//! page is dropped, and puts it into every page that arrives meanwhile.

use bytes::Bytes;
use fp_guest::volume::{Allocate, FileId, Operation, SetAttributes, Write};
use fuse_backend_rs::abi::fuse_abi::{
    FallocateIn, FsyncIn, WRITE_CACHE, WRITE_KILL_PRIV, WriteIn, WriteOut,
};

use super::attributes::without_set_id;
use crate::volumes::{
    connection::Origin,
    device::Caller,
    nodes::{DirectWrite, DirtyPages},
    volume::{Stale, Volume, origin, request},
};

pub fn write(volume: &mut Volume, caller: Caller, args: WriteIn, data: Bytes) {
    if args.fuse_flags & WRITE_CACHE != 0 {
        return write_pages(volume, caller, args, data);
    }
    if let errno @ 1.. = take_error(volume, args.fh) {
        return volume.device.finish(caller, errno);
    }

    let file = caller.nodeid;
    let origin = origin(caller, args.fh);
    if args.fuse_flags & WRITE_KILL_PRIV != 0 {
        clear_set_id(volume, caller, origin);
    }

    // Only the server knows the end of the file.
    let is_append = args.flags as i32 & libc::O_APPEND != 0;
    let offset = (!is_append).then_some(args.offset);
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

    if offset.is_some() && volume.can_buffer(origin, &write) {
        volume.buffer(origin, write, data);
        let known = &mut volume.nodes.get(file).attributes;
        known.size = known.size.max(end);
        return finish_write(volume, caller, args);
    }

    volume.call(origin, write, data.clone(), move |volume, reply, _| {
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

/// Writes dirty pages of a mapping.
fn write_pages(volume: &mut Volume, caller: Caller, args: WriteIn, data: Bytes) {
    match volume.nodes.get(caller.nodeid).dirty_pages {
        DirtyPages::Discard => answer(volume, caller, args),
        // The reply that decides comes before this one.
        DirtyPages::Delay => {
            volume.ask(caller, Operation::GetAttributes(()), move |volume, _, _| {
                write_pages(volume, caller, args, data);
            })
        }
        DirtyPages::Write => {
            let origin = Origin {
                is_buffered: true,
                ..Origin::default()
            };
            let write = request(
                caller.nodeid,
                Operation::Write(Write {
                    offset: Some(args.offset),
                }),
            );
            let data = match &volume.nodes.get(caller.nodeid).direct_write {
                Some(direct) => direct.applied_to(args.offset, data),
                None => data,
            };
            volume.call(origin, write, data, move |volume, reply, _| {
                match reply.errno {
                    0 => {
                        volume.nodes.get(caller.nodeid).is_unsynced = true;
                        answer(volume, caller, args);
                    }
                    errno => volume.device.finish(caller, errno),
                }
            });
            volume.connection.hurry();
        }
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
    volume.call(
        origin(caller, args.fh),
        allocate,
        Bytes::new(),
        move |volume, reply, _| {
            volume.device.finish(caller, reply.errno);
        },
    );
}
