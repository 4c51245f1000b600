//! The size limit.

use guest::volume::*;
use rustix::io::Errno;

use super::support::*;
use crate::{control::Limits, files::ledger::BLOCK};

#[test]
fn no_way_to_grow_a_file_passes_the_limit() {
    for site in Site::of_each_kind() {
        let volume = site.serve();
        let mut guest = Guest::new(&volume, "a");
        let file = guest.create(ROOT, "file", FILE).unwrap();
        let allocate = |mode| {
            Operation::Allocate(Allocate {
                offset: 0,
                length: LIMIT,
                mode,
            })
        };

        assert_eq!(guest.truncate(file, LIMIT), Err(Errno::NOSPC));
        assert_eq!(guest.write(file, Some(LIMIT), b"x"), Err(Errno::NOSPC));
        assert_eq!(guest.write(file, Some(u64::MAX), b"x"), Err(Errno::FBIG));
        assert_eq!(guest.call(file, allocate(0)), Err(Errno::NOSPC));
        assert_eq!(
            guest.call(file, allocate(libc::FALLOC_FL_KEEP_SIZE as u32)),
            Err(Errno::NOTSUP)
        );

        guest.truncate(file, LIMIT - BLOCK).unwrap();
        guest.write(file, Some(0), b"paid for").unwrap();
        assert_eq!(guest.write(file, None, b"x"), Err(Errno::NOSPC));
        assert_eq!(guest.create(ROOT, "empty", FILE), Err(Errno::NOSPC));
        assert_eq!(guest.create(ROOT, "file", FOLDER), Err(Errno::EXIST));
        assert_eq!(guest.link(ROOT, "link", file), Err(Errno::NOSPC));
        assert_eq!(
            Guest::new(&site.serve(), "b").create(ROOT, "other", FOLDER),
            Err(Errno::NOSPC)
        );
        assert_eq!(
            guest
                .call(ROOT, Operation::GetSpace(()))
                .unwrap()
                .space
                .unwrap()
                .free_bytes,
            0
        );
    }
}

#[test]
fn a_deleted_file_counts_until_it_is_closed() {
    let site = Site::local();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let [old, new] = ["old", "new"].map(|name| guest.create(ROOT, name, FILE).unwrap());
    guest.truncate(old, LIMIT / 2).unwrap();
    guest.open(old);
    guest.unlink(ROOT, "old").unwrap();
    assert_eq!(guest.truncate(new, LIMIT / 2), Err(Errno::NOSPC));

    guest.call(old, Operation::Close(())).unwrap();
    assert_eq!(volume.used().unwrap(), BLOCK);
    assert_eq!(
        Guest::new(&volume, "fork").stat(old).unwrap().size,
        LIMIT / 2
    );

    guest.truncate(new, LIMIT / 2).unwrap();
    assert_eq!(guest.stat(old), Err(Errno::STALE));
}

#[test]
fn a_count_finds_the_files_of_host_programs_but_lowers_nothing_during_changes() {
    let site = Site::host_folder();
    let volume = site.serve();
    std::fs::write(site.files.join("file"), "x").unwrap();
    volume.recount().unwrap();
    assert_eq!(volume.used().unwrap(), 2 * BLOCK);

    let revision = volume.tree.ledger.balance().unwrap().revision;
    Guest::new(&volume, "a")
        .rename((ROOT, "file"), (ROOT, "hidden"), 0)
        .unwrap();
    volume.tree.ledger.correct(revision, 0).unwrap();
    assert_eq!(volume.used().unwrap(), 2 * BLOCK);
}

#[test]
fn the_reserve_of_the_host_also_holds_for_holes() {
    let site = Site::local();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let file = guest.create(ROOT, "file", FILE).unwrap();
    guest.truncate(file, LIMIT / 2).unwrap();

    volume.tree.ledger.set_limits(Limits {
        size: None,
        reserve: u64::MAX,
    });
    assert_eq!(guest.write(file, Some(0), b"x"), Err(Errno::NOSPC));
    assert_eq!(guest.create(ROOT, "other", FILE), Err(Errno::NOSPC));
    guest.unlink(ROOT, "file").unwrap();
}
