//! Turns the kernel's requests into those of the volume protocol. No handler waits.

mod attributes;
mod files;
mod listing;
pub mod locks;
mod names;
mod writes;

use fp_guest::volume::{Operation, frame::MAX_DATA};
use fuse_backend_rs::abi::fuse_abi::{
    BatchForgetIn, ForgetIn, ForgetOne, FsOptions, InitIn, InitOut, KERNEL_MINOR_VERSION,
    KERNEL_VERSION, Opcode, Rename2In,
};

use super::{
    device::{Arguments, Caller, Device},
    volume::Volume,
};

/// Answers the first request of a mount.
pub fn initialize(device: &Device, caller: Caller, offer: InitIn) {
    // With `WRITEBACK_CACHE`, the kernel would ignore the sizes that other guests give to files.
    // With `READDIRPLUS_AUTO`, `rm -r` and `tar` would look most names up one by one.
    let wanted = FsOptions::ASYNC_READ
        | FsOptions::BIG_WRITES
        | FsOptions::MAX_PAGES
        | FsOptions::POSIX_LOCKS
        | FsOptions::FLOCK_LOCKS
        | FsOptions::DO_READDIRPLUS
        | FsOptions::PARALLEL_DIROPS
        | FsOptions::CACHE_SYMLINKS
        | FsOptions::HANDLE_KILLPRIV_V2;

    let answer = InitOut {
        major: KERNEL_VERSION,
        minor: KERNEL_MINOR_VERSION,
        max_readahead: offer.max_readahead,
        flags: offer.flags & wanted.bits() as u32,
        // Without a limit, the kernel holds back no request, so none can arrive behind a later echo.
        max_background: u16::MAX,
        congestion_threshold: 48,
        max_write: MAX_DATA as u32,
        max_pages: (MAX_DATA / 4096) as u16,
        time_gran: 1,
        ..InitOut::default()
    };
    device.answer(caller, &answer);
}

pub fn handle(volume: &mut Volume, caller: Caller, mut args: Arguments<'_>) {
    match Opcode::from(caller.opcode) {
        Opcode::Forget => volume
            .nodes
            .forget(caller.nodeid, args.take::<ForgetIn>().nlookup),
        Opcode::BatchForget => {
            for _ in 0..args.take::<BatchForgetIn>().count {
                let ForgetOne { nodeid, nlookup } = args.take();
                volume.nodes.forget(nodeid, nlookup);
            }
        }

        Opcode::Lookup => names::look_up(volume, caller, args.name()),
        Opcode::Create => names::create_file(volume, caller, args.take(), args.name()),
        Opcode::Mkdir => names::create_folder(volume, caller, args.take(), args.name()),
        Opcode::Mknod => names::create_node(volume, caller, args.take(), args.name()),
        Opcode::Symlink => names::create_symlink(volume, caller, args.name(), args.name()),
        Opcode::Link => names::link(volume, caller, args.take(), args.name()),
        Opcode::Unlink => names::remove(volume, caller, Operation::Unlink(args.name())),
        Opcode::Rmdir => names::remove(volume, caller, Operation::RemoveFolder(args.name())),
        Opcode::Rename2 => names::rename(volume, caller, args.take(), args.name(), args.name()),
        Opcode::Rename => {
            let target = Rename2In {
                newdir: args.take(),
                ..Rename2In::default()
            };
            names::rename(volume, caller, target, args.name(), args.name());
        }

        Opcode::Getattr => attributes::get(volume, caller),
        Opcode::Setattr => attributes::set(volume, caller, args.take()),
        Opcode::Readlink => attributes::read_link(volume, caller),
        Opcode::Statfs => attributes::get_space(volume, caller),

        Opcode::Open => files::open(volume, caller, args.take()),
        Opcode::Read => files::read(volume, caller, args.take()),
        Opcode::Flush => files::flush(volume, caller, args.take()),
        Opcode::Release => files::release(volume, caller, args.take()),
        Opcode::Write => writes::write(volume, caller, args.take(), args.data()),
        Opcode::NotifyReply => writes::finish_direct_write(volume, caller.nodeid),
        Opcode::Fallocate => writes::allocate(volume, caller, args.take()),
        Opcode::Fsync | Opcode::Fsyncdir => writes::sync(volume, caller, args.take()),

        Opcode::Opendir => listing::open(volume, caller),
        Opcode::Readdir | Opcode::Readdirplus => listing::read(volume, caller, args.take()),
        Opcode::Releasedir => listing::release(volume, caller, args.take()),

        Opcode::Getlk => locks::test(volume, caller, args.take()),
        Opcode::Setlk | Opcode::Setlkw => locks::set(volume, caller, args.take()),
        Opcode::Interrupt => locks::interrupt(volume, args.take()),

        Opcode::Ioctl => volume.device.finish(caller, libc::ENOTTY),
        // The kernel does not ask again, and has a substitute for most.
        _ => volume.device.finish(caller, libc::ENOSYS),
    }
}
