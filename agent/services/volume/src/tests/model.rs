//! Compares two servers of one volume with the host's kernel, on random requests.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::Path,
};

use guest::volume::*;
use os::sys::range_lock::RangeLock;
use proptest::{collection::vec, prelude::*, sample::select};
use rustix::{
    fs::{CWD, RenameFlags, renameat_with, statfs},
    io::Errno,
};

use super::support::*;

const PATHS: &[&str] = &["a", "b", "c", "a/a", "a/b", "b/a", "a/a/a"];

#[derive(Clone, Copy, Debug)]
enum Step {
    Create,
    MakeFolder,
    Unlink,
    RemoveFolder,
    Link(&'static str),
    Rename(&'static str, u32),
    Write(u64),
    Truncate(u64),
}

fn step() -> impl Strategy<Value = Step> {
    prop_oneof![
        3 => select(vec![Step::Create, Step::MakeFolder]),
        1 => select(vec![Step::Unlink, Step::RemoveFolder]),
        1 => select(PATHS).prop_map(Step::Link),
        3 => (select(PATHS), 0..3u32).prop_map(|(to, flags)| Step::Rename(to, flags)),
        1 => (0..20_000u64).prop_map(Step::Write),
        1 => (0..20_000u64).prop_map(Step::Truncate),
    ]
}

fn on_host(top: &Path, path: &str, step: Step) -> io::Result<()> {
    let path = top.join(path);
    let open = || File::options().write(true).open(&path);
    match step {
        Step::Create => File::create_new(&path).map(drop),
        Step::MakeFolder => fs::create_dir(&path),
        Step::Unlink => fs::remove_file(&path),
        Step::RemoveFolder => fs::remove_dir(&path),
        Step::Link(source) => fs::hard_link(top.join(source), &path),
        Step::Rename(to, flags) => Ok(renameat_with(
            CWD,
            &path,
            CWD,
            top.join(to),
            RenameFlags::from_bits_retain(flags),
        )?),
        Step::Write(offset) => open()?.write_all_at(b"data", offset),
        Step::Truncate(size) => open()?.set_len(size),
    }
}

fn resolve(guest: &mut Guest<'_>, path: &str) -> Result<FileId, Errno> {
    path.split_terminator('/')
        .try_fold(ROOT, |folder, name| guest.lookup(folder, name))
}

fn position<'a>(guest: &mut Guest<'_>, path: &'a str) -> Result<(FileId, &'a str), Errno> {
    let (folder, name) = path.rsplit_once('/').unwrap_or(("", path));
    Ok((resolve(guest, folder)?, name))
}

fn in_volume(guest: &mut Guest<'_>, path: &str, step: Step) -> Result<(), Errno> {
    let (folder, name) = position(guest, path)?;
    match step {
        Step::Create => guest.create(folder, name, FILE).map(drop),
        Step::MakeFolder => guest.create(folder, name, FOLDER).map(drop),
        Step::Unlink => guest.unlink(folder, name),
        Step::RemoveFolder => guest.remove_folder(folder, name),
        Step::Link(source) => {
            resolve(guest, source).and_then(|source| guest.link(folder, name, source))
        }
        Step::Rename(to, flags) => {
            position(guest, to).and_then(|to| guest.rename((folder, name), to, flags))
        }
        Step::Write(offset) => {
            resolve(guest, path).and_then(|file| guest.write(file, Some(offset), b"data"))
        }
        Step::Truncate(size) => resolve(guest, path).and_then(|file| guest.truncate(file, size)),
    }
}

fn is_on_nfs(site: &Site) -> bool {
    statfs(&site.files).unwrap().f_type == libc::NFS_SUPER_MAGIC
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn ids_behave_like_open_files(steps in vec((0..2usize, select(PATHS), step()), 0..80)) {
        let site = Site::without_extended_attributes();
        let model = tempfile::tempdir().unwrap();
        let volumes = [site.serve(), site.serve()];
        let mut guests = [Guest::new(&volumes[0], "a"), Guest::new(&volumes[1], "b")];

        let mut files = Vec::new();
        for (server, path, step) in steps {
            let result = in_volume(&mut guests[server], path, step);
            if matches!(step, Step::Rename(_, libc::RENAME_EXCHANGE)) && result == Err(Errno::INVAL) && is_on_nfs(&site) {
                continue;
            }
            prop_assert_eq!(result.is_ok(), on_host(model.path(), path, step).is_ok());
            volumes[server].publish().unwrap();
            if result.is_ok() && matches!(step, Step::Create) {
                files.push((resolve(&mut guests[server], path).unwrap(), File::open(model.path().join(path)).unwrap()));
            }
        }

        for (id, file) in files {
            let content = io::read_to_string(&file).unwrap();
            for guest in &mut guests {
                prop_assert_eq!(guest.read(id).unwrap(), content.as_bytes());
                prop_assert_eq!(u64::from(guest.stat(id).unwrap().links), file.metadata().unwrap().nlink());
            }
        }
        let used = volumes[0].used().unwrap();
        volumes[0].recount().unwrap();
        prop_assert_eq!(volumes[0].used().unwrap(), used);
    }

    #[test]
    fn locks_behave_like_those_of_linux(steps in vec((0..4usize, 0..3i32, 0..12u64, 0..6u64), 0..100)) {
        let site = Site::shared();
        let volumes = [site.serve(), site.serve()];
        let mut guests = [Guest::new(&volumes[0], "a"), Guest::new(&volumes[1], "b")];
        let file = guests[0].create(ROOT, "file", FILE).unwrap();
        let model = tempfile::NamedTempFile::new().unwrap();
        let owners = [(); 4].map(|()| model.reopen().unwrap());

        for (owner, kind, start, length) in steps {
            let end = if length == 0 { END_OF_FILE } else { start + length - 1 };
            let lock = Lock { owner: owner as u64 / 2, kind, start, end, ..Lock::default() };
            let expected = RangeLock { kind, start, end }.set(&owners[owner]);
            prop_assert_eq!(guests[owner % 2].lock(file, lock), expected.map_err(|_| Errno::AGAIN));
        }
    }
}
