//! Opens, reads and closes files. Closing delivers all writes, and opening drops outdated pages.

use std::{sync::mpsc, time::Instant};

use bytes::Bytes;
use fp_guest::volume::{Attributes, FileId, Operation, Read};
use fuse_backend_rs::abi::fuse_abi::{
    FlushIn, OpenIn, OpenOptions, OpenOut, READ_LOCKOWNER, ReadIn, ReleaseIn,
};

use super::locks;
use crate::volumes::{
    device::Caller,
    nodes::Stamp,
    owned_locks::LockOwner,
    pages::Checksums,
    volume::{OpenFile, ReadAhead, Standing, Volume, origin, request},
};

/// A file of up to this size is read in the round trip that opens it.
const SMALL_FILE_BYTES: u32 = 16 << 10;

pub fn open(volume: &mut Volume, caller: Caller, args: OpenIn) {
    let file = caller.nodeid;
    // Counted already, so that no `Close` of another descriptor follows this request.
    volume.nodes.get(file).opens += 1;

    let (pass_on, opened) = mpsc::sync_channel(1);
    let mut open = request(file, Operation::Open(()));
    open.path = volume.nodes.cached_path(file);
    volume.call(
        origin(caller, 0),
        open,
        Bytes::new(),
        move |volume, reply, _| {
            let must_retry =
                volume.must_retry(caller, reply.is_moved || reply.errno == libc::ESTALE);
            let (Some(attributes), false) = (reply.attributes, must_retry) else {
                count_close(volume, file);
                return volume.device.finish(
                    caller,
                    if must_retry {
                        libc::ESTALE
                    } else {
                        reply.errno
                    },
                );
            };

            if volume.nodes.get(file).shown != Stamp::of(&attributes) {
                volume.device.expire_attributes(file);
            }
            let opened = register(volume, &attributes, args.flags);
            if pass_on.send((opened, attributes)).is_err() {
                volume.device.answer(caller, &opened);
            }
        },
    );

    let node = volume.nodes.get(file);
    if args.flags as i32 & (libc::O_ACCMODE | libc::O_DIRECT) == libc::O_RDONLY
        && (1..=SMALL_FILE_BYTES.into()).contains(&node.attributes.size)
        && node.content != Some(Stamp::of(&node.attributes))
    {
        read_ahead(volume, caller, opened);
    }
}

/// Reads a small file right behind its opening, and only then answers the kernel with what `opened` delivers.
fn read_ahead(volume: &mut Volume, caller: Caller, opened: mpsc::Receiver<(OpenOut, Attributes)>) {
    let changes = volume.changes;
    let requested_at = Instant::now();
    let whole = Read {
        offset: 0,
        length: SMALL_FILE_BYTES,
    };

    volume.call(
        origin(caller, 0),
        request(caller.nodeid, Operation::Read(whole)),
        Bytes::new(),
        move |volume, reply, data| {
            let Ok((opened, attributes)) = opened.try_recv() else {
                return;
            };
            if reply.errno == 0 && data.len() as u64 == attributes.size {
                volume.read_ahead = Some(ReadAhead {
                    handle: opened.fh,
                    stamp: Stamp::of(&attributes),
                    changes,
                    requested_at,
                    data: data.to_vec(),
                });
            }
            volume.device.answer(caller, &opened);
        },
    );
}

/// Returns the content that was read ahead for this request, unless the guest could know of a later change.
fn take_read_ahead(volume: &mut Volume, file: FileId, args: &ReadIn) -> Option<Vec<u8>> {
    let mut ahead = volume.read_ahead.take_if(|ahead| ahead.handle == args.fh)?;
    let is_current = ahead.changes == volume.changes
        && ahead.stamp == volume.nodes.get(file).reported
        && volume.nodes.is_recent(ahead.requested_at);

    ahead.data.truncate(args.size as usize);
    (is_current && args.offset == 0).then_some(ahead.data)
}

/// Gives a handle to a file that the server has opened.
pub fn register(volume: &mut Volume, attributes: &Attributes, flags: u32) -> OpenOut {
    let access = flags as i32 & libc::O_ACCMODE;
    let open = OpenFile {
        file: attributes.id,
        is_writable: access != libc::O_RDONLY,
        // This saves a copy, and the page cache would split an append. Such a file cannot be mapped anyway.
        is_direct: access == libc::O_WRONLY,
        content: Stamp::settled(attributes),
        errno: 0,
        standing: Standing::Own,
    };

    let node = volume.nodes.get(open.file);
    node.cached_opens += u32::from(!open.is_direct);
    if access == libc::O_RDWR && node.checksums.is_none() {
        // Pages that were read before have no checksums, so they must be read again.
        node.checksums = Some(Checksums::default());
        node.content = None;
    }
    let mut options = OpenOptions::empty();
    options.set(OpenOptions::DIRECT_IO, open.is_direct);
    options.set(
        OpenOptions::KEEP_CACHE,
        node.buffered == 0 && node.content == Some(Stamp::of(attributes)),
    );

    volume.read_ahead = None;
    let fh = volume.next_handle();
    volume.files.insert(fh, open);
    OpenOut {
        fh,
        open_flags: options.bits(),
        ..OpenOut::default()
    }
}

pub fn read(volume: &mut Volume, caller: Caller, args: ReadIn) {
    if let Some(data) = take_read_ahead(volume, caller.nodeid, &args) {
        return answer_read(volume, caller, args, &data);
    }

    let read = request(
        caller.nodeid,
        Operation::Read(Read {
            offset: args.offset,
            length: args.size,
        }),
    );
    volume.call(
        origin(caller, args.fh),
        read,
        Bytes::new(),
        move |volume, reply, data| match reply.errno {
            0 => answer_read(volume, caller, args, data),
            errno => volume.device.finish(caller, errno),
        },
    );
}

fn answer_read(volume: &mut Volume, caller: Caller, args: ReadIn, data: &[u8]) {
    // The kernel names a lock's owner only in a read that bypasses its cache.
    if args.read_flags & READ_LOCKOWNER == 0
        && let Some(checksums) = volume.nodes.checksums(caller.nodeid)
    {
        checksums.record(args.offset, args.size.into(), data);
    }
    volume.device.answer_bytes(caller, data);
}

/// By now, the kernel has dropped the pages that were outdated when the file was opened.
fn record_content(volume: &mut Volume, handle: u64) {
    if let Some(open) = volume.files.get_mut(&handle) {
        let node = volume.nodes.get(open.file);
        node.content = open.content.take().or(node.content);
        node.is_new = false;
    }
}

/// Handles close(2), which also releases the process's locks on the file.
pub fn flush(volume: &mut Volume, caller: Caller, args: FlushIn) {
    let file = caller.nodeid;
    record_content(volume, args.fh);

    let finish = move |volume: &mut Volume| {
        let errno = volume.files.get(&args.fh).map_or(0, |open| open.errno);
        volume.device.finish(caller, errno);
    };
    let owner = LockOwner {
        file,
        owner: args.lock_owner,
        is_flock: false,
    };
    if volume.lock_table.all.contains_key(&owner) {
        locks::release_all(volume, caller, owner, finish);
    } else if volume.nodes.get(file).buffered > 0 {
        volume.after_earlier_calls(finish);
    } else {
        finish(volume);
    }
}

/// Handles the end of a file's last descriptor and mapping.
pub fn release(volume: &mut Volume, caller: Caller, args: ReleaseIn) {
    let file = caller.nodeid;
    record_content(volume, args.fh);

    let lock_table = volume
        .lock_table
        .of(file)
        .filter(|(_, owned)| owned.handle == args.fh);
    for owner in lock_table.map(|(owner, _)| *owner).collect::<Vec<_>>() {
        locks::release_all(volume, caller, owner, |_| ());
    }

    if let Some(open) = volume.files.remove(&args.fh) {
        volume.nodes.get(file).cached_opens -= u32::from(!open.is_direct);
        count_close(volume, file);
    }
    volume.device.finish(caller, 0);
}

fn count_close(volume: &mut Volume, file: FileId) {
    let node = volume.nodes.get(file);
    node.opens -= 1;
    if node.opens == 0 {
        volume.tell(file, Operation::Close(()));
    }
}
