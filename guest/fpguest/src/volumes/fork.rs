//! What a fork, or a guest after a reset, does with the files that were open for writing in its snapshot.
//!
//! Its programs have an old position in such a file, and old pages of it. The parent and other forks have the same, so they
//! would all overwrite each other. The fork therefore writes through an inherited descriptor only if it has the file to
//! itself, or after a lock if it can also read the file. Appends are always safe.
//!
//! A parent that runs on delivers its buffered writes itself, and may overwrite them afterwards. So the fork sends them only
//! to a file that has not changed since.

use std::collections::BTreeSet;

use bytes::Bytes;
use fp_guest::volume::{FileId, Operation, Reply, Request};

use super::{
    connection::{Call, Origin},
    device::Caller,
    nodes::Stamp,
    volume::{Stale, Standing, Volume, origin, request},
};

/// Makes a mount a new client of its server. The connection must have ended.
pub fn leave_parent(volume: &mut Volume) {
    let last_inherited = volume.connection.become_new_client();
    volume.lose_locks();
    // An append that has returned is the parent's to deliver, or the file would get it twice.
    volume.abandon(libc::EIO, |call| {
        call.origin.is_buffered && call.request.is_append()
    });
    let has_calls = volume.connection.has_calls();

    let mut files = BTreeSet::new();
    for open in volume.files.values_mut().filter(|open| open.is_writable) {
        files.insert(open.file);
        if open.standing == Standing::Own {
            open.standing = Standing::Inherited(volume.nodes.get(open.file).reported);
        }
    }

    for file in files {
        let known = volume.nodes.get(file).reported;
        let look = request(file, Operation::GetAttributes(()));
        let then = move |volume: &mut Volume, reply: Reply, _: &[u8]| {
            let now = reply.attributes.as_ref().map(Stamp::of);
            change_inherited(volume, file, |stamp| {
                if now == Some(stamp) {
                    Standing::Inherited(stamp)
                } else {
                    Standing::Outdated
                }
            });
            if now != Some(known) {
                drop_undelivered(volume, file, last_inherited, &reply);
                volume.purge(Stale::content(file), |_| ());
            }
        };
        volume.connection.push_probe(look.clone(), Box::new(then));

        // The inherited requests, which come before this one, are no foreign changes.
        if has_calls {
            volume.call(
                Origin::default(),
                look,
                Bytes::new(),
                move |volume, reply, _| {
                    if let Some(now) = reply.attributes {
                        change_inherited(volume, file, |_| Standing::Inherited(Stamp::of(&now)));
                    }
                },
            );
        }
    }
}

fn change_inherited(volume: &mut Volume, file: FileId, change: impl Fn(Stamp) -> Standing) {
    for open in volume.handles_of(file) {
        if let Standing::Inherited(stamp) = open.standing {
            open.standing = change(stamp);
        }
    }
}

fn drop_undelivered(volume: &mut Volume, file: FileId, last_inherited: u64, now: &Reply) {
    let is_inherited = |call: &Call<Volume>| {
        let request = &call.request;
        // A program that waits for its append has been forked within that call, so both copies make it.
        !request.is_append()
            && request.file == file
            && request.id <= last_inherited
            && request.operation.as_ref().is_some_and(Operation::is_change)
    };

    // A write behind the end of the file has not arrived, so the program must not believe that it has.
    let size = now.attributes.map_or(0, |now| now.size);
    let is_missing = |call: &Call<Volume>| matches!(call.request.operation, Some(Operation::Write(write)) if write.offset >= Some(size));
    volume.abandon(libc::EIO, |call| {
        is_inherited(call) && (!call.origin.is_buffered || is_missing(call))
    });
    volume.abandon(now.errno, is_inherited);
}

/// Continues with a change through `handle` if its [`Standing`] allows that. Otherwise the caller gets `EIO`.
pub fn if_allowed(
    volume: &mut Volume,
    caller: Caller,
    handle: u64,
    then: impl FnOnce(&mut Volume) + Send + 'static,
) {
    let standing = move |volume: &Volume| {
        volume
            .files
            .get(&handle)
            .map_or(Standing::Own, |open| open.standing)
    };
    match standing(volume) {
        Standing::Own => return then(volume),
        Standing::Outdated => return volume.device.finish(caller, libc::EIO),
        Standing::Inherited(_) => {}
    }

    // The server counts this guest before it looks for others, so two forks cannot both find themselves alone.
    let file = caller.nodeid;
    let open = Request {
        asks_for_others: true,
        ..request(file, Operation::Open(()))
    };
    volume.call(
        origin(caller, handle),
        open,
        Bytes::new(),
        move |volume, reply, _| {
            if let Some(now) = reply.attributes.filter(|_| !reply.is_open_elsewhere) {
                change_inherited(volume, file, |stamp| {
                    if stamp == Stamp::of(&now) {
                        Standing::Own
                    } else {
                        Standing::Outdated
                    }
                });
            }

            if standing(volume) == Standing::Own {
                then(volume);
            } else {
                volume.device.finish(caller, libc::EIO);
            }
        },
    );
}
