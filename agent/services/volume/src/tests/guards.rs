//! What keeps clients, and the server itself, inside the volume.

use std::{
    env,
    fs::{self, File},
    os::unix::{
        fs::{MetadataExt as _, symlink},
        net::UnixDatagram,
    },
    process::Command,
    thread,
};

use guest::volume::*;
use rustix::{
    fs::{CWD, FileType, Mode, OFlags, RenameFlags, mknodat, openat, renameat_with},
    io::Errno,
    process::{geteuid, getpid, test_kill_process},
};

use super::support::*;
use crate::{
    confine::confine,
    connection::Connection,
    control::{Identity, Settings},
    disk::{beneath, walk},
    volume::Volume,
};

#[test]
fn names_and_links_do_not_lead_outside() {
    let site = Site::host_folder();
    let secret = site.scratch.path().join("secret");
    fs::write(&secret, "secret").unwrap();
    let before = fs::metadata(&secret).unwrap();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    let up = guest.symlink("up", "..");
    let link = guest.symlink("link", "../secret");

    for name in [
        "",
        ".",
        "..",
        "../secret",
        "up/secret",
        "a\0b",
        secret.to_str().unwrap(),
    ] {
        assert_eq!(guest.lookup(ROOT, name), Err(Errno::INVAL));
        assert_eq!(guest.create(ROOT, name, FILE), Err(Errno::INVAL));
        assert_eq!(guest.link(ROOT, name, link), Err(Errno::INVAL));
        assert_eq!(guest.unlink(ROOT, name), Err(Errno::INVAL));
        assert_eq!(
            guest.rename((ROOT, "link"), (ROOT, name), 0),
            Err(Errno::INVAL)
        );
        assert_eq!(
            guest.rename((ROOT, name), (ROOT, "mine"), 0),
            Err(Errno::INVAL)
        );
    }
    assert_eq!(guest.lookup(up, "secret"), Err(Errno::NOTDIR));
    assert_eq!(guest.create(up, "new", FILE), Err(Errno::NOTDIR));
    assert_eq!(guest.create(ROOT, "link", FILE), Err(Errno::EXIST));
    assert_eq!(guest.read(link), Err(Errno::INVAL));
    assert_eq!(guest.truncate(link, 0), Err(Errno::INVAL));

    guest.link(ROOT, "hard", link).unwrap();
    let change = SetAttributes {
        mode: Some(0),
        mtime: Some(Time::default()),
        ..SetAttributes::default()
    };
    guest.call(link, Operation::SetAttributes(change)).unwrap();
    let after = fs::metadata(&secret).unwrap();
    assert_eq!(
        (after.mode(), after.mtime(), after.nlink()),
        (before.mode(), before.mtime(), 1)
    );
}

#[test]
fn a_folder_that_turns_into_a_link_does_not_lead_outside() {
    let site = Site::host_folder();
    let outside = site.scratch.path().join("outside");
    fs::create_dir(&outside).unwrap();
    symlink(&outside, site.files.join("link")).unwrap();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");
    guest.create(ROOT, "folder", FOLDER).unwrap();

    let top = File::open(&site.files).unwrap();
    thread::scope(|scope| {
        let client = scope.spawn(|| {
            for number in 0..1000 {
                let folder = guest.lookup(ROOT, "folder");
                let _may_be_the_link =
                    folder.and_then(|folder| guest.create(folder, &number.to_string(), FILE));
            }
        });
        while !client.is_finished() {
            renameat_with(&top, "folder", &top, "link", RenameFlags::EXCHANGE).unwrap();
        }
    });
    assert_eq!(fs::read_dir(outside).unwrap().count(), 0);
}

#[test]
fn a_link_in_place_of_a_host_folder_is_refused() {
    let site = Site::host_folder();
    fs::remove_dir(&site.files).unwrap();
    symlink(site.scratch.path(), &site.files).unwrap();

    let error = Volume::unconfined(&site.settings).err().unwrap();
    assert_eq!(error.raw_os_error(), Some(libc::ELOOP));
}

#[test]
fn a_fifo_of_the_host_is_shown_but_not_opened() {
    let site = Site::host_folder();
    mknodat(CWD, site.files.join("fifo"), FileType::Fifo, Mode::RWXU, 0).unwrap();
    let volume = site.serve();
    let mut guest = Guest::new(&volume, "a");

    let fifo = guest.lookup(ROOT, "fifo").unwrap();
    assert_eq!(guest.read(fifo), Err(Errno::INVAL));
    assert_eq!(guest.write(fifo, None, b"x"), Err(Errno::INVAL));
}

#[test]
fn a_read_only_client_changes_nothing() {
    let site = Site::local();
    let volume = site.serve();
    let file = Guest::new(&volume, "a").create(ROOT, "file", FILE).unwrap();
    let mut reader =
        Guest(Connection::start(&volume, &Identity::Api, true, Hello::default()).unwrap());

    let results = [
        reader.create(ROOT, "new", FILE).map(drop),
        reader.write(file, None, b"x"),
        reader.truncate(file, 1),
        reader.link(ROOT, "new", file),
        reader.unlink(ROOT, "file"),
        reader.rename((ROOT, "file"), (ROOT, "new"), 0),
        reader
            .call(ROOT, Operation::RemoveFolder("file".into()))
            .map(drop),
        reader
            .call(file, Operation::Allocate(Allocate::default()))
            .map(drop),
        reader.lock(file, range(LockKind::Exclusive, 0, 0)),
    ];
    assert_eq!(results, [Err(Errno::ROFS); 9]);
    reader.lock(file, range(LockKind::Shared, 0, 0)).unwrap();
}

#[test]
fn a_very_deep_tree_is_counted_and_deleted() {
    const DEPTH: u64 = 3000;
    let site = Site::local();
    let volume = site.serve();
    let top = File::open(&site.files).unwrap();
    (0..DEPTH)
        .try_fold(top, |folder, _| {
            beneath::ensure_folder(&folder, "deep", Mode::RWXU)
        })
        .unwrap();

    volume.recount().unwrap();
    assert_eq!(volume.used().unwrap(), DEPTH * 4096);
    walk::remove(&site.settings.folder).unwrap();
    assert!(!site.settings.folder.exists());
}

/// Confinement cannot be undone, so the test starts itself again with the settings in this variable.
const SETTINGS: &str = "FP_TEST_VOLUME_SETTINGS";

#[test]
fn a_confined_process_has_only_its_volume() {
    if let Ok(settings) = env::var(SETTINGS) {
        return check_confinement(&serde_json::from_str(&settings).unwrap());
    }

    for site in [Site::local(), Site::host_folder()] {
        fs::write(site.scratch.path().join("beside"), "").unwrap();
        if site.files.exists() {
            std::os::unix::fs::chown(&site.files, Some(site.settings.user), None).unwrap();
        }
        let output = Command::new(env::current_exe().unwrap())
            .arg("a_confined_process_has_only_its_volume")
            .env(SETTINGS, serde_json::to_string(&site.settings).unwrap())
            .output()
            .unwrap();

        assert!(
            output.status.success(),
            "{}",
            String::from_utf8_lossy(&output.stdout)
        );
        assert_eq!(
            fs::metadata(site.files.join("made")).unwrap().uid(),
            site.settings.user
        );
    }
}

fn check_confinement(settings: &Settings) {
    let volume = Volume::open(confine(settings).unwrap(), settings.limits).unwrap();

    assert_eq!(geteuid().as_raw(), settings.user);
    assert!(!settings.folder.exists());
    for folder in [&volume.tree.roots.own, &volume.tree.top] {
        assert_eq!(
            openat(folder, "../beside", OFlags::PATH, Mode::empty()).err(),
            Some(Errno::NOENT)
        );
    }
    assert_eq!(
        UnixDatagram::unbound().unwrap_err().raw_os_error(),
        Some(libc::ENOSYS)
    );
    assert_eq!(test_kill_process(getpid()), Err(Errno::NOSYS));

    thread::spawn(move || Guest::new(&volume, "a").create(ROOT, "made", FILE))
        .join()
        .unwrap()
        .unwrap();
}
