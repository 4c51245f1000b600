//! Locks, repeated requests and leases.

use std::fs::{self, File};

use guest::volume::{LockKind::*, *};
use os::sys::range_lock::RangeLock;
use rustix::io::Errno;

use super::support::*;
use crate::{
    connection::Connection,
    control::Identity,
    sessions::{locks::MAX_LOCKS, registry::MAX_MOUNTS},
};

#[test]
fn locks_outlast_servers_and_end_with_their_vm() {
    for site in [Site::local(), Site::shared()] {
        Guest::new(&site.serve(), "a")
            .lock(ROOT, whole(Exclusive))
            .unwrap();
        let epoch = Guest::new(&site.serve(), "a").0.epoch();

        let volume = site.serve();
        let mut other = Guest::new(&volume, "b");
        assert_eq!(Guest::new(&volume, "a").0.epoch(), epoch);
        assert_eq!(other.lock(ROOT, whole(Shared)), Err(Errno::AGAIN));
        other.lock(ROOT, range(Exclusive, 0, 9)).unwrap();

        site.serve().end_sessions(&[vm("a")]).unwrap();
        other.lock(ROOT, whole(Shared)).unwrap();
        assert_eq!(volume.sessions.vms().unwrap(), [vm("b")]);
        assert_ne!(Guest::new(&volume, "a").0.epoch(), epoch);
    }
}

#[test]
fn locks_end_with_a_reboot_of_the_guest_or_the_host_and_with_a_call() {
    let site = Site::local();
    let volume = site.serve();
    Guest::new(&volume, "a")
        .lock(ROOT, whole(Exclusive))
        .unwrap();
    Connection::start(
        &volume,
        &Identity::Vm(vm("a")),
        false,
        Hello {
            mount: 0,
            instance: 2,
        },
    )
    .unwrap();

    let mut call =
        Guest(Connection::start(&volume, &Identity::Api, false, Hello::default()).unwrap());
    call.lock(ROOT, whole(Exclusive)).unwrap();
    assert_eq!(
        Guest::new(&volume, "b").lock(ROOT, whole(Shared)),
        Err(Errno::AGAIN)
    );
    drop(call);
    Guest::new(&volume, "b").lock(ROOT, whole(Shared)).unwrap();

    fs::remove_file(site.settings.folder.join("boot")).unwrap();
    Guest::new(&site.serve(), "c")
        .lock(ROOT, whole(Exclusive))
        .unwrap();
}

#[test]
fn two_converters_of_a_shared_flock_do_not_block_each_other() {
    let site = Site::local();
    let volume = site.serve();
    let [mut first, mut second] = ["a", "b"].map(|name| Guest::new(&volume, name));
    first.lock(ROOT, whole(Shared)).unwrap();
    second.lock(ROOT, whole(Shared)).unwrap();

    assert_eq!(first.lock(ROOT, whole(Exclusive)), Err(Errno::AGAIN));
    second.lock(ROOT, whole(Exclusive)).unwrap();
}

#[test]
fn guests_and_host_programs_exclude_each_other() {
    let site = Site::host_folder();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let file = guest.create(ROOT, "file", FILE).unwrap();
    let host = File::create(site.files.join("file")).unwrap();
    let byte = |at| RangeLock {
        kind: libc::F_WRLCK,
        start: at,
        end: at,
    };

    host.lock().unwrap();
    byte(5).set(&host).unwrap();
    assert_eq!(guest.lock(file, whole(Shared)), Err(Errno::AGAIN));
    assert_eq!(guest.lock(file, range(Shared, 0, 9)), Err(Errno::AGAIN));
    let conflict = guest
        .call(file, Operation::TestLock(range(Shared, 0, 9)))
        .unwrap()
        .conflict;
    assert_eq!(conflict, Some(range(Exclusive, 5, 5)));

    host.unlock().unwrap();
    guest.lock(file, whole(Shared)).unwrap();
    guest.lock(file, range(Exclusive, 0, 4)).unwrap();
    guest.lock(file, range(Unlock, 0, 1)).unwrap();
    assert!(host.try_lock().is_err());
    assert!(byte(2).set(&host).is_err());
    byte(1).set(&host).unwrap();

    let epoch = guest.0.epoch();
    drop(guest);
    drop(volume);
    assert_ne!(Guest::new(&site.serve(), "a").0.epoch(), epoch);
}

#[test]
fn repeated_changes_happen_once_even_at_another_server() {
    let site = Site::shared();
    let file = Guest::new(&site.serve(), "a")
        .create(ROOT, "log", FILE)
        .unwrap();
    let appends: Vec<_> = (0..300)
        .map(|_| request(file, Operation::Write(Write { offset: None })))
        .collect();
    let send = |requests: &[Request]| -> Vec<Reply> {
        let volume = site.serve();
        let mut guest = Guest::new(&volume, "a");
        requests
            .iter()
            .map(|request| guest.0.answer(request, b"x").reply)
            .collect()
    };

    let replies = send(&appends);
    let oldest = appends.len() - MAX_UNANSWERED;
    assert_eq!(send(&appends[oldest..]), replies[oldest..]);
    assert_eq!(send(&appends[..1])[0].errno, libc::EIO);
    assert_eq!(
        fs::read(site.files.join("log")).unwrap().len(),
        appends.len()
    );
}

#[test]
fn a_lease_ends_when_another_client_adds_a_name() {
    let site = Site::local();
    let volume = site.serve();
    let [mut owner, mut other] = ["a", "b"].map(|name| Guest::new(&volume, name));
    let folder = owner.create(ROOT, "folder", FOLDER).unwrap();
    let create = |name| Operation::Create(creation(name, FILE));

    let before = std::time::Instant::now();
    assert!(owner.call(folder, create("1")).unwrap().is_leased);
    assert!(other.send(folder, create("2"), &[]).unwrap().not_before >= Some(before + LEASE));
    assert!(!owner.call(folder, create("3")).unwrap().is_leased);
    assert!(!owner.call(ROOT, create("4")).unwrap().is_leased);
}

#[test]
fn a_client_that_reaches_its_bounds_does_not_hinder_others() {
    let site = Site::local();
    let volume = site.serve();
    let mut greedy = Guest::new(&volume, "a");
    for at in 0..MAX_LOCKS as u64 {
        greedy.lock(ROOT, range(Shared, 2 * at, 2 * at)).unwrap();
    }
    assert_eq!(
        greedy.lock(ROOT, range(Shared, 9999, 9999)),
        Err(Errno::NOLCK)
    );

    let mount = |mount| {
        Connection::start(
            &volume,
            &Identity::Vm(vm("a")),
            false,
            Hello { mount, instance: 0 },
        )
    };
    assert_eq!((1..100).flat_map(mount).count(), MAX_MOUNTS - 1);
    Guest::new(&volume, "b")
        .lock(ROOT, range(Shared, 0, 9999))
        .unwrap();
}

#[test]
fn a_session_that_another_server_has_ended_changes_nothing() {
    let site = Site::shared();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");

    site.serve().end_sessions(&[vm("a")]).unwrap();
    assert_eq!(guest.create(ROOT, "late", FILE), Err(Errno::IO));
    assert_eq!(guest.lock(ROOT, whole(Shared)), Err(Errno::IO));
}

#[test]
fn only_one_guest_at_a_time_uses_the_shared_memory_of_a_database() {
    for site in Site::of_each_kind() {
        let volume = site.serve();
        let mut first = Guest::new(&volume, "a");
        let mut second = Guest::new(&volume, "b");
        let file = first.create(ROOT, "db-shm", FILE).unwrap();
        let switch = |kind, owner| Lock {
            owner,
            ..range(kind, 128, 128)
        };

        // The lock of the last reader merges with the switch.
        first.lock(file, switch(Shared, 1)).unwrap();
        first.lock(file, range(Shared, 127, 127)).unwrap();
        first.lock(file, switch(Shared, 0)).unwrap();
        second.lock(file, range(Shared, 0, END_OF_FILE)).unwrap();
        second.lock(file, range(Unlock, 0, END_OF_FILE)).unwrap();

        for owner in [1, 0] {
            assert_eq!(second.lock(file, switch(Shared, 1)), Err(Errno::AGAIN));
            first.lock(file, switch(Unlock, owner)).unwrap();
        }
        second.lock(file, switch(Shared, 1)).unwrap();

        for (name, expected) in [("lock.mdb", Err(Errno::BUSY)), ("other", Ok(()))] {
            let file = first.create(ROOT, name, FILE).unwrap();
            first.lock(file, range(Shared, 0, 0)).unwrap();
            assert_eq!(second.lock(file, range(Shared, 0, 0)), expected);
        }
    }
}

#[test]
fn a_mapped_page_does_not_undo_the_write_of_another_guest() {
    for site in Site::of_each_kind() {
        let volume = site.serve();
        let mut guest = Guest::new(&volume, "a");
        let file = guest.create(ROOT, "mapped", FILE).unwrap();
        guest.write(file, Some(4096), b"....").unwrap();

        for (page, errno) in [(b"a...", 0), (b"...b", libc::EIO), (b"a...", 0)] {
            let write = Request {
                expected_pages: [(1, page_checksum(b"...."))].into(),
                ..request(file, Operation::Write(Write { offset: Some(4096) }))
            };
            assert_eq!(guest.0.answer(&write, page).reply.errno, errno);
            assert_eq!(guest.read(file).unwrap()[4096..], *b"a...");
        }
    }
}
