//! Opens and lists files below an open folder.

use std::{fs::File, io};

use rustix::{
    fs::{AtFlags, Dir, Mode, OFlags, ResolveFlags, mkdirat, openat2, unlinkat},
    io::Errno,
    path::Arg,
};

const MAX_NAME: usize = 255;
/// So many names always fit into a path.
const NAMES_IN_PATH: usize = 15;

/// One checked part of a path. It cannot lead out of its folder.
#[derive(Clone, Copy)]
pub struct Name<'a>(&'a [u8]);

impl<'a> Name<'a> {
    pub fn new(name: &'a [u8]) -> io::Result<Self> {
        if name.len() > MAX_NAME {
            return Err(Errno::NAMETOOLONG.into());
        }
        if matches!(name, b"" | b"." | b"..") || name.contains(&b'/') || name.contains(&0) {
            return Err(Errno::INVAL.into());
        }
        Ok(Self(name))
    }

    pub fn bytes(self) -> &'a [u8] {
        self.0
    }
}

/// The name of a file that is known by a number.
pub fn numbered(number: u64) -> String {
    format!("{number:016x}")
}

pub fn errno(error: &io::Error) -> Errno {
    Errno::from_io_error(error).unwrap_or(Errno::IO)
}

/// Turns the errors that mean that a path leads nowhere into `None`.
pub fn if_present<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match result.map_err(Into::into) {
        Ok(value) => Ok(Some(value)),
        Err(error) => match errno(&error) {
            Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::STALE | Errno::XDEV => Ok(None),
            _ => Err(error),
        },
    }
}

/// Like [`if_present`], also for the parts of a host folder that are closed to the server.
pub fn if_accessible<T>(result: Result<T, impl Into<io::Error>>) -> io::Result<Option<T>> {
    match if_present(result) {
        Err(error) if errno(&error) == Errno::ACCESS => Ok(None),
        other => other,
    }
}

pub fn open(folder: &File, path: impl Arg, flags: OFlags) -> io::Result<File> {
    let mode = if flags.contains(OFlags::CREATE) {
        Mode::RUSR | Mode::WUSR
    } else {
        Mode::empty()
    };
    let resolve = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    let flags = flags | OFlags::CLOEXEC | OFlags::NOFOLLOW;
    Ok(openat2(folder, path, flags, mode, resolve)?.into())
}

/// Opens the folder at a path of any length, only as a base for other calls.
pub fn descend(top: &File, path: &[impl AsRef<[u8]>]) -> io::Result<File> {
    let mut folder = None;
    for names in path.chunks(NAMES_IN_PATH) {
        let names: Vec<&[u8]> = names.iter().map(AsRef::as_ref).collect();
        let base = folder.as_ref().unwrap_or(top);
        folder = Some(open(
            base,
            names.join(&b'/'),
            OFlags::PATH | OFlags::DIRECTORY,
        )?);
    }
    folder.map_or_else(|| top.try_clone(), Ok)
}

/// Opens a folder, and creates it with `mode` if it is missing.
pub fn ensure_folder(parent: &File, name: &str, mode: Mode) -> io::Result<File> {
    match mkdirat(parent, name, mode) {
        Ok(()) | Err(Errno::EXIST) => open(parent, name, OFlags::DIRECTORY),
        Err(error) => Err(error.into()),
    }
}

/// Returns the entries of a folder, without `.` and `..`.
pub fn entries(
    folder: &File,
) -> io::Result<impl Iterator<Item = Result<rustix::fs::DirEntry, Errno>> + use<>> {
    let all = Dir::new(open(folder, ".", OFlags::DIRECTORY)?)?;
    Ok(all.filter(|entry| {
        !entry
            .as_ref()
            .is_ok_and(|entry| matches!(entry.file_name().to_bytes(), b"." | b".."))
    }))
}

/// Returns the names in one of the server's own folders, without those that NFS gives to deleted files.
pub fn own_names(folder: &File) -> io::Result<Vec<String>> {
    let mut names = Vec::new();
    for entry in entries(folder)? {
        names.push(entry?.file_name().to_string_lossy().into_owned());
    }
    names.retain(|name| !name.starts_with('.'));
    Ok(names)
}

/// Returns whether the file existed.
pub fn remove_file(folder: &File, name: impl Arg) -> io::Result<bool> {
    Ok(if_present(unlinkat(folder, name, AtFlags::empty()))?.is_some())
}
