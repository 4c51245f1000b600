//! Finds out where a copy goes, as `cp` does.

use std::{
    fs, io,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::Path,
    rc::Rc,
};

use rustix::fs::{CWD, Mode, OFlags, openat};

use super::place::{Folder, Place};
use crate::files::{
    CopyError, PieceKind, check,
    protocol::{Root, Violation},
    shown,
};

/// Resolves the destination as `cp` does. Follows links that are part of the user's path.
pub(super) fn resolve(
    path: &Path,
    name: &[u8],
    kind: PieceKind,
) -> Result<Root<Place, Folder>, CopyError> {
    let bytes = path.as_os_str().as_bytes();
    let real;
    let path = match fs::metadata(path) {
        Ok(existing) if existing.is_dir() => return resolve_in_folder(path, name, kind),
        Ok(_) => {
            real = fs::canonicalize(path).map_err(|error| CopyError::io(bytes, error))?;
            &real
        }
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            if bytes.ends_with(b"/") && kind == PieceKind::File {
                return Err(CopyError::at(bytes, "there is no such directory"));
            }
            path
        }
        Err(error) => return Err(CopyError::io(bytes, error)),
    };

    let (Some(folder), Some(name)) = (path.parent(), path.file_name()) else {
        return Err(CopyError::at(bytes, "there is no such file or directory"));
    };
    Ok(Root::At(Place {
        folder: Rc::new(open_folder(folder)?),
        name: name.as_bytes().to_vec(),
        path: bytes.to_vec(),
        twin: None,
        is_in_new_folder: false,
    }))
}

/// Resolves a destination that is an existing folder.
fn resolve_in_folder(
    path: &Path,
    name: &[u8],
    kind: PieceKind,
) -> Result<Root<Place, Folder>, CopyError> {
    let bytes = path.as_os_str().as_bytes();
    let folder = open_folder(path)?;
    if name.is_empty() {
        return match kind {
            PieceKind::Folder => Ok(Root::Into(Folder {
                path: bytes.to_vec(),
                folder: Rc::new(folder),
                final_attributes: None,
                is_new: false,
                names: Default::default(),
            })),
            _ => Err(CopyError::at(
                bytes,
                "this is a directory, and the source has no name; append a file name",
            )),
        };
    }

    if !check::is_name(name) {
        return Err(Violation::SourceName.into());
    }
    Ok(Root::At(Place {
        folder: Rc::new(folder),
        name: name.to_vec(),
        path: shown(bytes, &[name.to_vec()]),
        twin: None,
        is_in_new_folder: false,
    }))
}

fn open_folder(path: &Path) -> Result<OwnedFd, CopyError> {
    let path = if path.as_os_str().is_empty() {
        Path::new(".")
    } else {
        path
    };
    let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::CLOEXEC;
    openat(CWD, path, flags, Mode::empty())
        .map_err(|error| CopyError::io(path.as_os_str().as_bytes(), error))
}
