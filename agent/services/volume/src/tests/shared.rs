//! Several servers that change one folder at the same time.

use std::{fs, os::unix::fs::MetadataExt as _, thread, time::Duration};

use guest::volume::{LockKind::*, *};
use rustix::io::Errno;

use super::support::*;
use crate::files::{inode::Access, search::find};

const ROUNDS: u8 = 40;

fn wait_for_lock(guest: &mut Guest<'_>, file: FileId) {
    for _ in 0..10_000 {
        match guest.lock(file, whole(Exclusive)) {
            Err(Errno::AGAIN) => thread::sleep(Duration::from_millis(10)),
            result => return result.unwrap(),
        }
    }
    panic!("the lock was not released");
}

#[test]
fn the_holder_of_a_lock_reads_what_the_previous_holder_wrote() {
    let site = Site::shared();
    let volume = site.serve();
    let mut observer = Guest::new(&volume, "observer");
    let file = observer.create(ROOT, "counter", FILE).unwrap();
    observer.write(file, None, &[0]).unwrap();

    thread::scope(|scope| {
        for name in ["a", "b"] {
            let volume = site.serve();
            scope.spawn(move || {
                let mut guest = Guest::new(&volume, name);
                for _ in 0..ROUNDS {
                    wait_for_lock(&mut guest, file);
                    let count = guest.read(file).unwrap()[0];
                    guest.write(file, Some(0), &[count + 1]).unwrap();
                    guest.lock(file, whole(Unlock)).unwrap();
                }
            });
        }
    });

    assert_eq!(observer.read(file).unwrap(), [2 * ROUNDS]);
}

#[test]
fn content_owners_and_names_are_current_at_another_server() {
    let site = Site::shared();
    let volumes = [site.serve(), site.serve()];
    let mut writer = Guest::new(&volumes[0], "a");
    let mut reader = Guest::new(&volumes[1], "b");
    let file = writer.create(ROOT, "0", FILE).unwrap();

    for round in 0..ROUNDS {
        writer.write(file, Some(0), &[round]).unwrap();
        assert_eq!(reader.read(file).unwrap(), [round]);

        let change = SetAttributes {
            uid: Some(round.into()),
            ..SetAttributes::default()
        };
        writer.call(file, Operation::SetAttributes(change)).unwrap();
        assert_eq!(reader.stat(file).unwrap().uid, u32::from(round));

        let [old, new] = [round, round + 1].map(|number| number.to_string());
        assert_eq!(reader.lookup(ROOT, &new), Err(Errno::NOENT));
        writer.rename((ROOT, &old), (ROOT, &new), 0).unwrap();
        assert_eq!(reader.list(ROOT)[0].name, new.as_bytes());
        assert_eq!(reader.lookup(ROOT, &old), Err(Errno::NOENT));
    }
}

#[test]
fn a_file_that_is_being_replaced_is_never_missing() {
    let site = Site::shared();
    let volumes = [site.serve(), site.serve()];
    let mut writer = Guest::new(&volumes[0], "a");
    let mut reader = Guest::new(&volumes[1], "b");
    let mut file = writer.create(ROOT, "file", FILE).unwrap();

    thread::scope(|scope| {
        let replacing = scope.spawn(|| {
            for _ in 0..5 * ROUNDS {
                let _in_use = find(&volumes[0].tree, file, Access::Read).unwrap();
                file = writer.create(ROOT, "draft", FILE).unwrap();
                writer.rename((ROOT, "draft"), (ROOT, "file"), 0).unwrap();
            }
        });

        while !replacing.is_finished() {
            let found = reader.lookup(ROOT, "file");
            assert!(found.is_ok(), "{found:?}");
        }
    });
}

#[test]
fn a_file_that_is_deleted_during_a_request_leaves_an_empty_folder() {
    let site = Site::shared();
    let volumes = [site.serve(), site.serve()];
    let mut guest = Guest::new(&volumes[0], "a");

    for volume in &volumes {
        let folder = guest.create(ROOT, "folder", FOLDER).unwrap();
        let file = guest.create(folder, "file", FILE).unwrap();
        let in_use = find(&volumes[0].tree, file, Access::Read).unwrap();
        guest.unlink(folder, "file").unwrap();

        let mut other = Guest::new(volume, "b");
        assert_eq!(other.list(folder), []);
        thread::scope(|scope| {
            scope.spawn(move || {
                thread::sleep(Duration::from_millis(300));
                drop(in_use);
            });
            other.remove_folder(ROOT, "folder").unwrap();
        });
    }
}

#[test]
fn the_silly_name_of_a_lost_host_is_hidden_but_a_copy_is_a_file() {
    let site = Site::shared();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let folder = guest.create(ROOT, "folder", FOLDER).unwrap();

    let path = site.files.join("folder/file");
    fs::write(&path, "").unwrap();
    let silly = format!(".nfs{:016x}00000001", path.metadata().unwrap().ino());
    fs::rename(&path, path.with_file_name(&silly)).unwrap();
    assert_eq!(guest.list(folder), []);
    guest.create(ROOT, &silly, FILE).unwrap();

    guest.remove_folder(ROOT, "folder").unwrap();
    assert_eq!(guest.list(ROOT)[0].name, silly.as_bytes());
}
