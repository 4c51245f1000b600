//! Requests that find, create and remove names.

use std::{collections::BTreeSet, time::Instant};

use bytes::Bytes;
use fp_guest::volume::{Attributes, Create, Link, Operation, Rename, Reply, SetAttributes};
use fuse_backend_rs::abi::fuse_abi::{CreateIn, LinkIn, MkdirIn, MknodIn, Rename2In};
use vm_memory::ByteValued as _;

use super::files;
use crate::volumes::{
    device::Caller,
    volume::{Volume, origin, request},
};

const MAX_NAME_BYTES: usize = 255;

/// The kernel never caches that a name is missing.
pub fn look_up(volume: &mut Volume, caller: Caller, name: Vec<u8>) {
    let folder = caller.nodeid;
    if name.len() > MAX_NAME_BYTES {
        return volume.device.finish(caller, libc::ENAMETOOLONG);
    }
    if volume.nodes.is_absent(folder, &name) {
        return volume.device.finish(caller, libc::ENOENT);
    }

    let mut lookup = request(folder, Operation::Lookup(name.clone()));
    lookup.path = volume.nodes.cached_path(folder);
    volume.call(
        origin(caller, 0),
        lookup,
        Bytes::new(),
        move |volume, reply, _| match reply.errno {
            libc::ENOENT | libc::ESTALE => {
                let must_retry =
                    volume.must_retry(caller, reply.is_moved || reply.errno == libc::ESTALE);
                volume.device.finish(
                    caller,
                    if must_retry {
                        libc::ESTALE
                    } else {
                        libc::ENOENT
                    },
                );
            }
            _ => answer_entry(volume, caller, name, &reply),
        },
    );
}

fn answer_entry(volume: &mut Volume, caller: Caller, name: Vec<u8>, reply: &Reply) {
    let Some(attributes) = &reply.attributes else {
        return volume.device.finish(caller, reply.errno);
    };
    let entry = volume.nodes.show_entry(caller.nodeid, name, attributes);
    volume.device.answer(caller, &entry);
}

fn new_file(caller: Caller, name: Vec<u8>, mode: u32) -> Create {
    Create {
        name,
        mode,
        uid: caller.uid,
        gid: caller.gid,
        ..Create::default()
    }
}

fn create(
    volume: &mut Volume,
    caller: Caller,
    file: Create,
    then: impl FnOnce(&mut Volume, Caller, Vec<u8>, &Reply) + Send + 'static,
) {
    let folder = caller.nodeid;
    let name = file.name.clone();
    volume.nodes.claim(folder, &name);

    let asked_at = Instant::now();
    let create = request(folder, Operation::Create(file));
    volume.call(
        origin(caller, 0),
        create,
        Bytes::new(),
        move |volume, reply, _| {
            volume.nodes.get(folder).leased_at = reply.is_leased.then_some(asked_at);
            then(volume, caller, name, &reply);
        },
    );
}

pub fn create_folder(volume: &mut Volume, caller: Caller, args: MkdirIn, name: Vec<u8>) {
    let folder = new_file(caller, name, args.mode | libc::S_IFDIR);
    create(volume, caller, folder, |volume, caller, name, reply| {
        if let Some(folder) = &reply.attributes {
            volume.nodes.get(folder.id).own_names = Some(BTreeSet::new());
        }
        answer_entry(volume, caller, name, reply);
    });
}

pub fn create_node(volume: &mut Volume, caller: Caller, args: MknodIn, name: Vec<u8>) {
    let file = Create {
        device: args.rdev,
        ..new_file(caller, name, args.mode)
    };
    create(volume, caller, file, answer_entry);
}

pub fn create_symlink(volume: &mut Volume, caller: Caller, name: Vec<u8>, target: Vec<u8>) {
    let link = Create {
        target,
        ..new_file(caller, name, libc::S_IFLNK | 0o777)
    };
    create(volume, caller, link, answer_entry);
}

pub fn create_file(volume: &mut Volume, caller: Caller, args: CreateIn, name: Vec<u8>) {
    let file = Create {
        opens: true,
        ..new_file(caller, name, args.mode)
    };
    let is_exclusive = args.flags as i32 & libc::O_EXCL != 0;

    create(
        volume,
        caller,
        file,
        move |volume, caller, name, reply| match &reply.attributes {
            Some(file) => {
                volume.nodes.get(file.id).is_new = true;
                answer_opened(volume, caller, args, name, file);
            }
            None if reply.errno == libc::EEXIST && !is_exclusive => {
                open_existing(volume, caller, args, name)
            }
            None => volume.device.finish(caller, reply.errno),
        },
    );
}

fn answer_opened(
    volume: &mut Volume,
    caller: Caller,
    args: CreateIn,
    name: Vec<u8>,
    file: &Attributes,
) {
    let entry = volume.nodes.show_entry(caller.nodeid, name, file);
    volume.nodes.get(file.id).opens += 1;
    let opened = files::register(volume, file, args.flags);
    volume
        .device
        .answer_bytes(caller, &[entry.as_slice(), opened.as_slice()].concat());
}

/// Opens a file that another guest has created since the kernel's lookup.
fn open_existing(volume: &mut Volume, caller: Caller, args: CreateIn, name: Vec<u8>) {
    let lookup = request(caller.nodeid, Operation::Lookup(name.clone()));
    volume.call(
        origin(caller, 0),
        lookup,
        Bytes::new(),
        move |volume, reply, _| {
            let file = match reply.attributes {
                Some(file) if is_own_file(caller, &file) => file.id,
                // The kernel begins again, and checks the permissions.
                Some(_) => return volume.device.finish(caller, libc::ESTALE),
                None if reply.errno == libc::ENOENT => {
                    return create_file(volume, caller, args, name);
                }
                None => return volume.device.finish(caller, reply.errno),
            };

            let operation = if args.flags as i32 & libc::O_TRUNC == 0 {
                Operation::GetAttributes(())
            } else {
                Operation::SetAttributes(SetAttributes {
                    size: Some(0),
                    ..SetAttributes::default()
                })
            };
            volume.ask(
                Caller {
                    nodeid: file,
                    ..caller
                },
                operation,
                move |volume, reply, _| {
                    volume.tell(file, Operation::Open(()));
                    answer_opened(
                        volume,
                        caller,
                        args,
                        name,
                        &reply.attributes.unwrap_or_default(),
                    );
                },
            );
        },
    );
}

fn is_own_file(caller: Caller, file: &Attributes) -> bool {
    file.uid == caller.uid && file.mode & (libc::S_IFMT | 0o600) == libc::S_IFREG | 0o600
}

pub fn link(volume: &mut Volume, caller: Caller, args: LinkIn, name: Vec<u8>) {
    volume.nodes.claim(caller.nodeid, &name);
    let link = Link {
        name: name.clone(),
        source: args.oldnodeid,
    };
    volume.ask(caller, Operation::Link(link), move |volume, reply, _| {
        answer_entry(volume, caller, name, &reply)
    });
}

/// Carries out an operation that takes a name away.
pub fn remove(volume: &mut Volume, caller: Caller, operation: Operation) {
    volume.ask(caller, operation, move |volume, reply, _| {
        // The reply does not say which files have changed.
        volume.nodes.distrust();
        if let Some(folder) = &reply.folder {
            volume.nodes.confirm(folder);
        }
        volume.device.finish(caller, 0);
    });
}

pub fn rename(
    volume: &mut Volume,
    caller: Caller,
    args: Rename2In,
    name: Vec<u8>,
    new_name: Vec<u8>,
) {
    volume.nodes.claim(args.newdir, &new_name);
    let rename = Rename {
        name,
        new_folder: args.newdir,
        new_name,
        flags: args.flags,
    };
    remove(volume, caller, Operation::Rename(rename));
}
