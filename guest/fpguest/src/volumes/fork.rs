//! What a fork does with the writes that its parent had not delivered: buffered ones, and dirty pages of mappings.
//!
//! A parent that runs on delivers them itself, and may overwrite them afterwards. So the fork sends them only to a file
//! that has not changed since.

use std::collections::BTreeSet;

use fp_guest::volume::{FileId, Operation, Reply};

use super::{
    connection::Call,
    nodes::{DirtyPages, Stamp},
    volume::{Stale, Volume, request},
};

/// Makes a mount a new client of its server. The connection must have ended.
pub fn leave_parent(volume: &mut Volume) {
    let last_inherited = volume.connection.become_new_client();
    volume.lose_locks();

    let writable = volume.files.values().filter(|open| open.is_writable);
    for file in writable.map(|open| open.file).collect::<BTreeSet<_>>() {
        let node = volume.nodes.get(file);
        let known = node.reported;
        node.dirty_pages = DirtyPages::Delay;

        let then = move |volume: &mut Volume, reply: Reply, _: &[u8]| {
            if reply.attributes.is_some_and(|now| Stamp::of(&now) == known) {
                set_dirty_pages(volume, file, DirtyPages::Write);
            } else {
                set_dirty_pages(volume, file, DirtyPages::Discard);
                drop_buffered(volume, file, last_inherited, &reply);
            }
            volume.purge(Stale::content(file), move |volume| {
                set_dirty_pages(volume, file, DirtyPages::Write)
            });
        };
        volume
            .connection
            .push_probe(request(file, Operation::GetAttributes(())), Box::new(then));
    }
}

fn drop_buffered(volume: &mut Volume, file: FileId, last_inherited: u64, now: &Reply) {
    let is_inherited = |call: &Call<Volume>| {
        let request = &call.request;
        call.origin.is_buffered
            && request.file == file
            && request.id <= last_inherited
            && request.operation.as_ref().is_some_and(Operation::is_change)
    };

    // A write behind the end of the file has not arrived, so the program must not believe that it has.
    let size = now.attributes.map_or(0, |now| now.size);
    let is_missing = |call: &Call<Volume>| matches!(call.request.operation, Some(Operation::Write(write)) if write.offset >= Some(size));
    volume.abandon(libc::EIO, |call| is_inherited(call) && is_missing(call));
    volume.abandon(now.errno, is_inherited);
}

fn set_dirty_pages(volume: &mut Volume, file: FileId, dirty_pages: DirtyPages) {
    if let Some(node) = volume.nodes.find(file) {
        node.dirty_pages = dirty_pages;
    }
}
