//! The locks of fcntl(2) and flock(2). The server never waits, so this client asks again for a program that does.
//!
//! A lock also orders the caches: what was written before an unlock is seen after the next lock.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use bytes::Bytes;
use fp_guest::volume::{Attributes, END_OF_FILE, FileId, Lock, LockKind, Operation};
use fuse_backend_rs::abi::fuse_abi::{FileLock, InterruptIn, LK_FLOCK, LkIn, LkOut, Opcode};

use crate::volumes::{
    device::Caller,
    nodes::Stamp,
    owned_locks::{LockOwner, OwnedLocks},
    process,
    volume::{LockWait, Stale, Standing, Volume, origin, request},
};

/// The longest pause between two attempts.
const MAX_PAUSE: Duration = Duration::from_millis(250);

fn lock_of(args: LkIn) -> Lock {
    Lock {
        owner: args.owner,
        kind: args.lk.type_ as i32,
        start: args.lk.start,
        end: args.lk.end,
        pid: args.lk.pid,
        is_flock: args.lk_flags & LK_FLOCK != 0,
    }
}

pub fn test(volume: &mut Volume, caller: Caller, args: LkIn) {
    volume.ask(
        caller,
        Operation::TestLock(lock_of(args)),
        move |volume, reply, _| {
            let lk = match reply.conflict {
                Some(Lock {
                    start,
                    end,
                    kind,
                    pid,
                    ..
                }) => FileLock {
                    start,
                    end,
                    type_: kind as u32,
                    pid,
                },
                None => FileLock {
                    type_: LockKind::Unlock as u32,
                    ..args.lk
                },
            };
            volume.device.answer(caller, &LkOut { lk });
        },
    );
}

pub fn set(volume: &mut Volume, caller: Caller, args: LkIn) {
    let file = caller.nodeid;
    let lock = lock_of(args);
    let wait = LockWait {
        caller,
        handle: args.fh,
        lock,
        since: Instant::now(),
        retry_at: None,
        is_interrupted: false,
    };
    volume.lock_waits.insert(caller.unique, wait);

    // Pages that were changed through a mapping must reach the server while the lock protects them.
    let is_exclusive = volume
        .lock_table
        .all
        .get(&LockOwner::of(file, &lock))
        .is_some_and(OwnedLocks::is_exclusive);
    if is_exclusive && lock.kind() != LockKind::Exclusive {
        volume.purge(Stale::content(file), move |volume| attempt(volume, wait));
    } else {
        attempt(volume, wait);
    }
}

fn attempt(volume: &mut Volume, wait: LockWait) {
    let LockWait {
        caller,
        handle,
        lock,
        ..
    } = wait;
    let owner = LockOwner::of(caller.nodeid, &lock);
    volume.lock_table.all.entry(owner).or_default().handle = handle;

    let request = request(owner.file, Operation::Lock(lock));
    volume.call(
        origin(caller, 0),
        request,
        Bytes::new(),
        move |volume, reply, _| {
            let is_unlock = lock.kind() == LockKind::Unlock;
            if reply.errno == 0 || is_unlock {
                let owned = volume.lock_table.all.entry(owner).or_default();
                owned.handle = handle;
                owned.apply(lock);
            } else if lock.is_flock && reply.errno == libc::EAGAIN {
                // As in Linux, a refused conversion has released the old lock.
                volume.lock_table.all.remove(&owner);
            }
            if is_unlock {
                retry(volume, |wait| wait.caller.nodeid == owner.file);
            }

            match reply.attributes {
                Some(attributes) if !is_unlock => {
                    let others = protected_files(volume, caller, &lock);
                    volume.expire_recent(move |volume| {
                        refresh(volume, caller, owner.file, Some(attributes), others)
                    });
                }
                _ if reply.errno == libc::EAGAIN && caller.opcode == Opcode::Setlkw as u32 => {
                    pause(volume, caller)
                }
                _ => finish(volume, caller, reply.errno),
            }
        },
    );
}

/// Returns the other open files that a lock may protect: the database beside SQLite's shared memory, or whatever the holder
/// of a lock file reads and writes.
fn protected_files(volume: &mut Volume, caller: Caller, lock: &Lock) -> BTreeSet<FileId> {
    let is_database = lock.claims_shared_memory() && lock.kind() == LockKind::Shared;
    let is_lock_file = lock.is_flock || (lock.start == 0 && lock.end >= END_OF_FILE);
    if !is_database && !is_lock_file {
        return BTreeSet::new();
    }

    let folder = volume.nodes.get(caller.nodeid).folder;
    let others = volume
        .files
        .values()
        .filter(|open| !open.is_direct && open.file != caller.nodeid);
    let protected = others.filter(|open| {
        if is_database {
            volume.nodes.get(open.file).folder == folder
        } else {
            open.is_writable && process::has_open(caller.pid, open.file)
        }
    });
    protected.map(|open| open.file).collect()
}

/// Drops what the lock's previous holder may have outdated in `file`, then in `others`, and then lets the caller continue.
fn refresh(
    volume: &mut Volume,
    caller: Caller,
    file: FileId,
    attributes: Option<Attributes>,
    mut others: BTreeSet<FileId>,
) {
    let then = move |volume: &mut Volume| {
        let Some(next) = others.pop_first() else {
            return finish(volume, caller, 0);
        };
        let look = request(next, Operation::GetAttributes(()));
        volume.call(
            origin(caller, 0),
            look,
            Bytes::new(),
            move |volume, reply, _| refresh(volume, caller, next, reply.attributes, others),
        );
    };

    let cached = volume.nodes.find(file).and_then(|node| node.content);
    let is_current = cached.is_some() && cached == attributes.as_ref().map(Stamp::of);
    if is_current
        && volume
            .handles_of(file)
            .all(|open| open.standing == Standing::Own || open.is_direct)
    {
        return then(volume);
    }
    volume.purge(Stale::content(file), move |volume| {
        if let Some(node) = volume.nodes.find(file) {
            node.content = attributes.as_ref().and_then(Stamp::settled);
        }
        // A program that cannot read the file still writes at the position that it has inherited.
        volume
            .handles_of(file)
            .filter(|open| !open.is_direct)
            .for_each(|open| open.standing = Standing::Own);
        then(volume);
    });
}

fn pause(volume: &mut Volume, caller: Caller) {
    match volume
        .lock_waits
        .get_mut(&caller.unique)
        .filter(|wait| !wait.is_interrupted)
    {
        Some(wait) => {
            wait.retry_at = Some(Instant::now() + MAX_PAUSE.min(wait.since.elapsed() / 8))
        }
        None => finish(volume, caller, libc::EINTR),
    }
}

fn finish(volume: &mut Volume, caller: Caller, errno: i32) {
    volume.lock_waits.remove(&caller.unique);
    volume.device.finish(caller, errno);
}

pub fn retry_due(volume: &mut Volume) {
    retry(volume, |wait| wait.retry_at <= Some(Instant::now()));
}

fn retry(volume: &mut Volume, is_due: impl Fn(&LockWait) -> bool) {
    let due = volume.lock_waits.values_mut().filter(|wait| is_due(wait));
    let due: Vec<_> = due
        .filter_map(|wait| wait.retry_at.take().map(|_| *wait))
        .collect();
    for wait in due {
        attempt(volume, wait);
    }
}

/// Handles a signal for a program that waits. If the server is being asked, its reply decides.
pub fn interrupt(volume: &mut Volume, args: InterruptIn) {
    let Some(wait) = volume.lock_waits.get_mut(&args.unique) else {
        return;
    };
    wait.is_interrupted = true;

    let caller = wait.caller;
    if wait.retry_at.is_some() {
        finish(volume, caller, libc::EINTR);
    }
}

/// Releases an owner's locks on a file that it closes.
pub fn release_all(
    volume: &mut Volume,
    caller: Caller,
    owner: LockOwner,
    then: impl FnOnce(&mut Volume) + Send + 'static,
) {
    volume.lock_table.all.entry(owner).or_default().is_closing = true;

    let unlock = Lock {
        owner: owner.owner,
        kind: LockKind::Unlock.into(),
        end: END_OF_FILE,
        is_flock: owner.is_flock,
        ..Lock::default()
    };
    let request = request(owner.file, Operation::Lock(unlock));
    volume.call(
        origin(caller, 0),
        request,
        Bytes::new(),
        move |volume, _, _| {
            volume.lock_table.all.remove(&owner);
            retry(volume, |wait| wait.caller.nodeid == owner.file);
            then(volume);
        },
    );
}
