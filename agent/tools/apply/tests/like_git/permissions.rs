//! An apply opens no file to more people than both sides allow. The tests of owners need root.

use std::{
    fs::{self, Permissions},
    os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown},
    path::Path,
};

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::{
    rules::{fork, lines, write},
    trees::{ALL, Triple},
};

const ACCESS: &str = "system.posix_acl_access";

/// An access list in which the owner and user 1234 may read and write, and nobody else anything.
fn private_list() -> Vec<u8> {
    let entries = [(1u16, 6u16), (2, 6), (4, 0), (16, 6), (32, 0)];
    let encode = |(tag, bits): (u16, u16)| {
        let id = if tag == 2 { 1234 } else { u32::MAX };
        [
            &tag.to_le_bytes()[..],
            &bits.to_le_bytes(),
            &id.to_le_bytes(),
        ]
        .concat()
    };
    [vec![2, 0, 0, 0], entries.map(encode).concat()].concat()
}

fn set(path: &Path, name: &str, value: &[u8]) {
    setxattr(path, name, value, XattrFlags::empty()).unwrap();
}

fn get(path: &Path, name: &str) -> Option<Vec<u8>> {
    let mut value = [0; 100];
    let length = getxattr(path, name, &mut value).ok()?;
    Some(value[..length].to_vec())
}

fn mode(path: &Path) -> u32 {
    path.metadata().unwrap().mode() & 0o7777
}

#[test]
fn a_changed_file_keeps_its_attributes() {
    let triple = fork(&[("payroll", "1")]);
    let file = triple.target.join("payroll");
    set(&file, ACCESS, &private_list());
    set(&file, "user.note", b"mine");
    write(&triple.source, &[("payroll", "2")]);

    assert_eq!(lines(&triple.apply(ALL)), ["changed payroll"]);
    assert_eq!(get(&file, ACCESS), Some(private_list()));
    assert_eq!(get(&file, "user.note").unwrap(), b"mine");
}

#[test]
fn the_mask_of_the_sources_list_is_no_permission_for_the_group() {
    let triple = fork(&[("old", "1")]);
    write(&triple.source, &[("new", "1")]);
    for name in ["old", "new"] {
        set(&triple.source.join(name), ACCESS, &private_list());
    }

    triple.apply(ALL);
    assert_eq!(
        ["old", "new"].map(|name| mode(&triple.target.join(name))),
        [0o600; 2]
    );
}

#[test]
fn a_default_list_holds_for_new_files_and_only_for_them() {
    let triple = fork(&[("old", "1")]);
    set(&triple.target, "system.posix_acl_default", &private_list());
    write(&triple.source, &[("old", "2"), ("d/new", "2")]);

    triple.apply(ALL);
    assert_eq!(get(&triple.target.join("old"), ACCESS), None);
    assert_eq!(
        ["d", "d/new"].map(|name| mode(&triple.target.join(name)) & 0o7),
        [0; 2]
    );
}

/// All sides have `key` with mode 600 and group 100. `None` without root.
fn with_key() -> Option<Triple> {
    if !rustix::process::geteuid().is_root() {
        eprintln!("skipped: only root can change a file's group at will");
        return None;
    }
    let triple = fork(&[("key", "secret")]);
    for side in [&triple.base, &triple.target, &triple.source] {
        protect(side, 0o600, 100);
    }
    Some(triple)
}

fn protect(side: &Path, mode: u32, group: u32) {
    chown(side.join("key"), None, Some(group)).unwrap();
    fs::set_permissions(side.join("key"), Permissions::from_mode(mode)).unwrap();
}

fn protection(side: &Path) -> (u32, u32) {
    (
        mode(&side.join("key")),
        side.join("key").metadata().unwrap().gid(),
    )
}

#[test]
fn a_mode_comes_only_with_its_group() {
    let Some(mut triple) = with_key() else { return };
    protect(&triple.source, 0o640, 101);
    assert_eq!(lines(&triple.apply(ALL)), ["conflict key"]);
    assert_eq!(protection(&triple.target), (0o600, 100));

    triple.in_vm = true;
    assert_eq!(lines(&triple.apply(ALL)), ["changed key"]);
    assert_eq!(protection(&triple.target), (0o640, 101));
}

#[test]
fn one_sides_mode_is_not_combined_with_the_others_group() {
    for [target, source] in [
        [(0o600, 101), (0o640, 100)],
        [(0o640, 100), (0o600, 101)],
        [(0o600, 101), (0o600, 102)],
    ] {
        let Some(mut triple) = with_key() else { return };
        triple.in_vm = true;
        protect(&triple.target, target.0, target.1);
        protect(&triple.source, source.0, source.1);
        assert_eq!(lines(&triple.apply(ALL)), ["conflict key"]);
    }
}

#[test]
fn a_move_does_not_open_what_the_target_has_closed() {
    let triple = fork(&[
        ("secret", "a b c"),
        ("private/file", "word"),
        ("staying/file", "other"),
        ("staying/rest", "rest"),
        ("public", "x"),
    ]);
    for (path, mode) in [("secret", 0o600), ("private", 0o700), ("staying", 0o700)] {
        fs::set_permissions(triple.target.join(path), Permissions::from_mode(mode)).unwrap();
    }
    for (old, new) in [
        ("secret", "edited"),
        ("private", "renamed"),
        ("staying/file", "out"),
        ("public", "open"),
    ] {
        fs::rename(triple.source.join(old), triple.source.join(new)).unwrap();
    }
    write(
        &triple.source,
        &[
            ("edited", "a b c d"),
            ("unrelated/secret", "y"),
            ("secret", "replaced"),
        ],
    );

    triple.apply(ALL);
    let modes = ["edited", "renamed", "out", "open", "unrelated/secret"]
        .map(|path| triple.target.join(path).metadata().unwrap().mode() & 0o777);
    assert_eq!(modes, [0o600, 0o700, 0o600, 0o644, 0o644]);
}

#[test]
fn a_new_private_directory_arrives_with_its_files() {
    let triple = fork(&[("f", "1")]);
    write(&triple.source, &[("private/deep/key", "word")]);
    fs::set_permissions(triple.source.join("private"), Permissions::from_mode(0o700)).unwrap();

    triple.apply(ALL);
    assert_eq!(
        crate::trees::read(&triple.target),
        crate::trees::read(&triple.source)
    );
    assert_eq!(fs::read_dir(&triple.target).unwrap().count(), 2);
}
