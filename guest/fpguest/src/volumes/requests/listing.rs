//! Lists folders. An open folder keeps the entries that it has read, so that positions in it stay valid.

use std::time::Instant;

use fp_guest::volume::{Attributes, Entry, FileId, List, Operation};
use fuse_backend_rs::abi::fuse_abi::{Dirent, EntryOut, Opcode, OpenOut, ReadIn, ReleaseIn};
use vm_memory::ByteValued as _;

use crate::volumes::{
    device::Caller,
    nodes::CACHE_TIME,
    volume::{Listing, Volume},
};

/// The entries `.` and `..`.
const DOTS: usize = 2;

pub fn open(volume: &mut Volume, caller: Caller) {
    let fh = volume.next_handle();
    volume.device.answer(
        caller,
        &OpenOut {
            fh,
            ..OpenOut::default()
        },
    );
}

pub fn release(volume: &mut Volume, caller: Caller, args: ReleaseIn) {
    volume.listings.remove(&args.fh);
    volume.device.finish(caller, 0);
}

pub fn read(volume: &mut Volume, caller: Caller, args: ReadIn) {
    if args.offset == 0 || !volume.listings.contains_key(&args.fh) {
        let parent = volume.nodes.get(caller.nodeid).folder;
        let entries = vec![dots(".", caller.nodeid), dots("..", parent)];
        volume.listings.insert(
            args.fh,
            Listing {
                entries,
                ..Listing::default()
            },
        );
    }
    fetch(volume, caller, args);
}

fn dots(name: &str, id: FileId) -> Entry {
    let attributes = Attributes {
        id,
        mode: libc::S_IFDIR,
        ..Attributes::default()
    };
    Entry {
        name: name.into(),
        attributes,
    }
}

/// Asks for further parts until the listing reaches the caller's position.
fn fetch(volume: &mut Volume, caller: Caller, args: ReadIn) {
    let listing = volume.listings.entry(args.fh).or_default();
    if listing.is_complete || listing.entries.len() > DOTS.max(args.offset as usize) {
        return answer(volume, caller, args);
    }

    let last = listing.entries.iter().skip(DOTS).next_back();
    let after = last.map(|entry| entry.name.clone()).unwrap_or_default();
    listing.newest = listing.entries.len();
    listing.requested = Some((Instant::now(), volume.changes));

    volume.ask(
        caller,
        Operation::List(List { after }),
        move |volume, reply, _| {
            let listing = volume.listings.entry(args.fh).or_default();
            listing.is_complete = reply.is_last;
            listing.entries.extend(reply.entries);
            fetch(volume, caller, args);
        },
    );
}

fn answer(volume: &mut Volume, caller: Caller, args: ReadIn) {
    let listing = volume.listings.entry(args.fh).or_default();
    let has_attributes = caller.opcode == Opcode::Readdirplus as u32;
    let head_bytes = size_of::<Dirent>()
        + if has_attributes {
            size_of::<EntryOut>()
        } else {
            0
        };
    // Old entries would bring back a removed name, or an earlier size.
    let is_current = listing
        .requested
        .is_some_and(|(at, changes)| changes == volume.changes && at.elapsed() < CACHE_TIME);

    let mut bytes = Vec::with_capacity(args.size as usize);
    for (index, Entry { name, attributes }) in listing
        .entries
        .iter()
        .enumerate()
        .skip(args.offset as usize)
    {
        let end = (bytes.len() + head_bytes + name.len()).next_multiple_of(8);
        if end > args.size as usize {
            break;
        }

        if has_attributes {
            let is_shown = is_current
                && index >= listing.newest
                && volume
                    .nodes
                    .find(attributes.id)
                    .is_none_or(|node| node.opens == 0);
            let entry = is_shown.then(|| {
                volume
                    .nodes
                    .show_entry(caller.nodeid, name.clone(), attributes)
            });
            bytes.extend_from_slice(entry.unwrap_or_default().as_slice());
        }
        let dirent = Dirent {
            ino: attributes.id,
            off: index as u64 + 1,
            namelen: name.len() as u32,
            type_: attributes.mode >> 12,
        };
        bytes.extend_from_slice(dirent.as_slice());
        bytes.extend_from_slice(name);
        bytes.resize(end, 0);
    }
    volume.device.answer_bytes(caller, &bytes);
}
