//! Ids, owners, deleted files and large folders.

use std::{
    fs,
    os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    thread,
};

use guest::volume::*;
use rustix::io::Errno;

use super::support::*;

#[test]
fn owners_set_id_bits_and_devices_exist_only_for_guests() {
    for site in Site::of_each_kind() {
        let volume = site.serve();
        let mut guest = Guest::new(&volume, "a");
        for mode in [
            libc::S_IFREG | 0o6755,
            libc::S_IFREG,
            libc::S_IFBLK | 0o666,
            libc::S_IFIFO,
            libc::S_IFSOCK,
        ] {
            let name = mode.to_string();
            let file = guest.create(ROOT, &name, mode).unwrap();

            let seen = Guest::new(&site.serve(), "b").stat(file).unwrap();
            assert_eq!([seen.mode, seen.uid, seen.gid], [mode, 1000, 100]);
            let real = fs::metadata(site.files.join(name)).unwrap();
            assert_eq!(real.mode() & !0o177, libc::S_IFREG | 0o600);
        }

        let link = guest.symlink("link", "nowhere");
        let time = Time {
            seconds: -5,
            nanoseconds: 7,
        };
        let change = SetAttributes {
            uid: Some(7),
            mtime: Some(time),
            ..SetAttributes::default()
        };
        guest.call(link, Operation::SetAttributes(change)).unwrap();
        let seen = guest.stat(link).unwrap();
        assert_eq!((seen.uid, seen.mtime), (7, time));
    }
}

#[test]
fn a_folder_passes_on_its_group() {
    let site = Site::local();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let change = SetAttributes {
        mode: Some(0o2775),
        gid: Some(5),
        ..SetAttributes::default()
    };
    guest.call(ROOT, Operation::SetAttributes(change)).unwrap();

    let folder = guest.create(ROOT, "folder", FOLDER).unwrap();
    let seen = guest.stat(folder).unwrap();
    assert_eq!((seen.mode, seen.gid), (FOLDER | libc::S_ISGID, 5));
}

#[test]
fn an_id_follows_what_host_programs_do_and_never_reaches_another_file() {
    let site = Site::host_folder();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let file = guest.create(ROOT, "old", FILE).unwrap();

    let path = site.files.join("below/new");
    fs::create_dir(site.files.join("below")).unwrap();
    fs::rename(site.files.join("old"), &path).unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o750)).unwrap();
    assert_eq!(guest.stat(file).unwrap().mode, libc::S_IFREG | 0o750);
    for (path, is_moved) in [("old", true), ("below/new", false)] {
        let request = Request {
            path: path.into(),
            ..request(file, Operation::GetAttributes(()))
        };
        assert_eq!(guest.0.answer(&request, &[]).reply.is_moved, is_moved);
    }

    // ext4 gives the new file the same inode number.
    fs::remove_file(&path).unwrap();
    fs::write(&path, "another").unwrap();
    assert_eq!(guest.read(file), Err(Errno::STALE));
}

#[test]
fn an_open_file_outlasts_its_name_and_its_connection() {
    for site in Site::of_each_kind() {
        let volume = site.serve();
        let mut guest = Guest::new(&volume, "a");
        let file = guest.create(ROOT, "file", FILE).unwrap();
        guest.open(file);
        drop(guest);

        let mut other = Guest::new(&volume, "b");
        let next = other.create(ROOT, "next", FILE).unwrap();
        other.rename((ROOT, "next"), (ROOT, "file"), 0).unwrap();
        assert_eq!(other.truncate(next, LIMIT), Err(Errno::NOSPC));

        let mut guest = Guest::new(&volume, "a");
        guest.write(file, None, b"still here").unwrap();
        assert_eq!(guest.read(file).unwrap(), b"still here");
        assert_eq!(guest.stat(file).unwrap().links, 0);
        assert_eq!(guest.link(ROOT, "again", file), Err(Errno::NOENT));
    }
}

#[test]
fn a_large_folder_is_listed_once_and_in_order() {
    let site = Site::host_folder();
    let names: Vec<_> = (0..1200).map(|number| format!("{number:0255}")).collect();
    for name in &names {
        fs::write(site.files.join(name), "").unwrap();
    }

    let entries = Guest::new(&site.serve(), "a").list(ROOT);
    assert!(
        entries
            .iter()
            .map(|entry| entry.name.as_slice())
            .eq(names.iter().map(String::as_bytes))
    );
}

#[test]
fn appends_through_several_servers_lose_nothing() {
    let site = Site::shared();
    let volume = site.serve();
    let file = Guest::new(&volume, "a").create(ROOT, "log", FILE).unwrap();

    thread::scope(|scope| {
        for name in ["a", "b", "c"] {
            let volume = site.serve();
            scope.spawn(move || {
                let mut guest = Guest::new(&volume, name);
                (0..200).for_each(|_| guest.write(file, None, &[1; 1024]).unwrap());
                volume.publish().unwrap();
            });
        }
    });
    assert_eq!(Guest::new(&volume, "a").stat(file).unwrap().size, 600 << 10);
    assert_eq!(volume.used().unwrap(), 604 << 10);
}

#[test]
fn a_file_is_reached_by_a_path_that_is_too_long_for_the_host() {
    let site = Site::local();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let name = "n".repeat(255);
    let folder = (0..20).fold(ROOT, |folder, _| {
        guest.create(folder, &name, FOLDER).unwrap()
    });

    let file = guest.create(folder, "file", FILE).unwrap();
    guest.write(file, None, b"deep").unwrap();
    assert_eq!(guest.read(file).unwrap(), b"deep");
}

#[test]
fn a_mode_that_the_host_shows_needs_no_record() {
    let site = Site::without_extended_attributes();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    fs::write(site.files.join("file"), "").unwrap();
    let file = guest.lookup(ROOT, "file").unwrap();

    for (mode, records) in [(0o755, 0), (0o400, 1), (0o600, 1)] {
        let change = SetAttributes {
            mode: Some(mode),
            ..SetAttributes::default()
        };
        guest.call(file, Operation::SetAttributes(change)).unwrap();
        assert_eq!(guest.stat(file).unwrap().mode, libc::S_IFREG | mode);
        let stored = fs::read_dir(site.settings.folder.join("records")).unwrap();
        assert_eq!(stored.count(), records);
    }
}
