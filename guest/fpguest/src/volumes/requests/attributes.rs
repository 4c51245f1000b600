//! Requests about the attributes of a file, and of the volume.

use bytes::Bytes;
use fp_guest::volume::{END_OF_FILE, Operation, SetAttributes, Time};
use fuse_backend_rs::abi::fuse_abi::{Kstatfs, SetattrIn, SetattrValid};

use crate::volumes::{
    device::Caller,
    fork,
    volume::{Volume, origin, request},
};

const BLOCK_BYTES: u32 = 4096;
const PERMISSIONS: u32 = 0o7777;

pub fn get(volume: &mut Volume, caller: Caller) {
    if volume.nodes.time_left(caller.nodeid).is_zero() {
        volume.ask(caller, Operation::GetAttributes(()), move |volume, _, _| {
            answer(volume, caller)
        });
    } else {
        answer(volume, caller);
    }
}

fn answer(volume: &mut Volume, caller: Caller) {
    let attributes = volume.nodes.show_attributes(caller.nodeid);
    volume.device.answer(caller, &attributes);
}

/// Returns the permissions without the bits that a write or a change of the owner clears, if there are any.
pub fn without_set_id(mode: u32) -> Option<u32> {
    let group_bit = if mode & libc::S_IXGRP == 0 {
        0
    } else {
        libc::S_ISGID
    };
    let cleared = mode & (libc::S_ISUID | group_bit);
    (cleared != 0 && mode & libc::S_IFMT != libc::S_IFDIR).then_some(mode & PERMISSIONS & !cleared)
}

fn change_of(args: &SetattrIn, mode: u32) -> SetAttributes {
    let valid = SetattrValid::from_bits_truncate(args.valid);
    let atime = Time {
        seconds: args.atime as i64,
        nanoseconds: args.atimensec,
    };
    let mtime = Time {
        seconds: args.mtime as i64,
        nanoseconds: args.mtimensec,
    };
    let or_now = |time, now| if valid.contains(now) { Time::NOW } else { time };

    let mut change = SetAttributes {
        mode: valid
            .contains(SetattrValid::MODE)
            .then_some(args.mode & PERMISSIONS),
        uid: valid.contains(SetattrValid::UID).then_some(args.uid),
        gid: valid.contains(SetattrValid::GID).then_some(args.gid),
        size: valid.contains(SetattrValid::SIZE).then_some(args.size),
        atime: valid
            .contains(SetattrValid::ATIME)
            .then(|| or_now(atime, SetattrValid::ATIME_NOW)),
        mtime: valid
            .contains(SetattrValid::MTIME)
            .then(|| or_now(mtime, SetattrValid::MTIME_NOW)),
    };
    if valid.contains(SetattrValid::KILL_SUIDGID) {
        change.mode = change.mode.or(without_set_id(mode));
    }
    change
}

pub fn set(volume: &mut Volume, caller: Caller, args: SetattrIn) {
    if args.valid & SetattrValid::SIZE.bits() == 0 {
        return change(volume, caller, &args);
    }
    fork::if_allowed(volume, caller, args.fh, move |volume| {
        if let Some(checksums) = volume.nodes.checksums(caller.nodeid) {
            checksums.forget(args.size..END_OF_FILE);
        }
        change(volume, caller, &args);
    });
}

fn change(volume: &mut Volume, caller: Caller, args: &SetattrIn) {
    let file = caller.nodeid;
    let node = volume.nodes.get(file);
    let change = change_of(args, node.attributes.mode);
    let origin = origin(caller, args.fh);
    let request = request(file, Operation::SetAttributes(change));

    // An archiver sets the times, the owner and the mode of a new file before it closes it.
    if node.is_new && change.size.is_none() && volume.can_buffer(origin, &request) {
        let last = volume
            .connection
            .last_buffered()
            .filter(|last| last.file == file);
        match last.and_then(|last| last.operation.as_mut()) {
            Some(Operation::SetAttributes(earlier)) => merge(earlier, change),
            _ => volume.buffer(origin, request, Bytes::new()),
        }
        return answer_changed(volume, caller, change);
    }

    volume.call(
        origin,
        request,
        Bytes::new(),
        move |volume, reply, _| match reply.errno {
            0 => answer_changed(volume, caller, change),
            errno => volume.device.finish(caller, errno),
        },
    );
}

fn merge(earlier: &mut SetAttributes, later: SetAttributes) {
    earlier.mode = later.mode.or(earlier.mode);
    earlier.uid = later.uid.or(earlier.uid);
    earlier.gid = later.gid.or(earlier.gid);
    earlier.atime = later.atime.or(earlier.atime);
    earlier.mtime = later.mtime.or(earlier.mtime);
}

fn answer_changed(volume: &mut Volume, caller: Caller, change: SetAttributes) {
    let node = volume.nodes.get(caller.nodeid);
    if node.buffered > 0 {
        let known = &mut node.attributes;
        known.mode = change
            .mode
            .map_or(known.mode, |mode| (known.mode & libc::S_IFMT) | mode);
        known.uid = change.uid.unwrap_or(known.uid);
        known.gid = change.gid.unwrap_or(known.gid);
        known.size = change.size.unwrap_or(known.size);
    }
    answer(volume, caller);
}

pub fn read_link(volume: &mut Volume, caller: Caller) {
    volume.ask(caller, Operation::ReadLink(()), move |volume, _, target| {
        volume.device.answer_bytes(caller, target)
    });
}

pub fn get_space(volume: &mut Volume, caller: Caller) {
    volume.ask(caller, Operation::GetSpace(()), move |volume, reply, _| {
        let space = reply.space.unwrap_or_default();
        let free_blocks = space.free_bytes / u64::from(BLOCK_BYTES);
        let answer = Kstatfs {
            blocks: space.total_bytes / u64::from(BLOCK_BYTES),
            bfree: free_blocks,
            bavail: free_blocks,
            files: space.total_files,
            ffree: space.free_files,
            bsize: BLOCK_BYTES,
            frsize: BLOCK_BYTES,
            namelen: 255,
            ..Kstatfs::default()
        };
        volume.device.answer(caller, &answer);
    });
}
