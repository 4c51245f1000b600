//! The names and files of a volume, and their forms in the API.

use bytes::Bytes;
use guest::volume::{Attributes, FileId, SetAttributes, Time};
use prost_types::Timestamp;
use proto::v1::{FileKind, FilePermissions, VolumeEntry};
use rustix::{fs::FileType, io::Errno};

use crate::errors::{ApiError, PathError, invalid};

const PERMISSION_BITS: u32 = 0o7777;
const NANOSECONDS: i64 = 1_000_000_000;
/// The first and the last second of a `Timestamp`. Guests can give files any time.
const FIRST_SECOND: i64 = -62_135_596_800;
const LAST_SECOND: i64 = 253_402_300_799;

/// A name in a folder, which may be free.
#[derive(Clone)]
pub struct Place {
    pub folder: FileId,
    /// Empty for the volume's root.
    pub name: Vec<u8>,
    /// The path by which the caller knows the place.
    pub path: Bytes,
}

impl Place {
    pub fn error(&self, errno: Errno) -> ApiError {
        let path = String::from_utf8_lossy(&self.path).into_owned();
        PathError { path, errno }.into()
    }
}

/// A file of any type.
#[derive(Clone)]
pub struct Entry {
    pub place: Place,
    pub attributes: Attributes,
}

impl Entry {
    pub fn kind(&self) -> FileType {
        FileType::from_raw_mode(self.attributes.mode)
    }

    pub fn mode(&self) -> u32 {
        self.attributes.mode & PERMISSION_BITS
    }

    /// The change that gives another file this one's owner and mode.
    pub fn permissions(&self) -> SetAttributes {
        SetAttributes {
            mode: Some(self.mode()),
            uid: Some(self.attributes.uid),
            gid: Some(self.attributes.gid),
            ..SetAttributes::default()
        }
    }

    pub fn modified_ns(&self) -> i64 {
        let Time {
            seconds,
            nanoseconds,
        } = self.attributes.mtime;
        seconds
            .saturating_mul(NANOSECONDS)
            .saturating_add(nanoseconds.into())
    }

    /// Returns a place in this folder.
    pub fn child(&self, name: &[u8]) -> Place {
        let path = &self.place.path[..];
        let path = [path.strip_suffix(b"/").unwrap_or(path), name].join(&b'/');
        Place {
            folder: self.attributes.id,
            name: name.to_vec(),
            path: path.into(),
        }
    }

    pub fn check_file(&self) -> Result<(), ApiError> {
        match self.kind() {
            FileType::RegularFile => Ok(()),
            FileType::Directory => Err(self.place.error(Errno::ISDIR)),
            _ => Err(self.place.error(Errno::NXIO)),
        }
    }

    pub fn check_folder(&self) -> Result<(), ApiError> {
        match self.kind() {
            FileType::Directory => Ok(()),
            _ => Err(self.place.error(Errno::NOTDIR)),
        }
    }

    /// `target` is that of a link.
    pub fn message(&self, target: &[u8]) -> VolumeEntry {
        let kind = match self.kind() {
            FileType::RegularFile => FileKind::File,
            FileType::Directory => FileKind::Folder,
            FileType::Symlink => FileKind::Link,
            _ => FileKind::Unspecified,
        };

        VolumeEntry {
            path: String::from_utf8_lossy(&self.place.path).into_owned(),
            kind: kind.into(),
            bytes: self.attributes.size,
            mode: self.mode(),
            uid: self.attributes.uid,
            gid: self.attributes.gid,
            accessed_at: Some(timestamp(self.attributes.atime)),
            modified_at: Some(timestamp(self.attributes.mtime)),
            changed_at: Some(timestamp(self.attributes.ctime)),
            target: String::from_utf8_lossy(target).into_owned(),
        }
    }
}

fn timestamp(time: Time) -> Timestamp {
    Timestamp {
        seconds: time.seconds.clamp(FIRST_SECOND, LAST_SECOND),
        nanos: i64::from(time.nanoseconds).min(NANOSECONDS - 1) as i32,
    }
}

/// The change that sets the time of the last modification.
pub fn modified_at(nanoseconds: i64) -> SetAttributes {
    let mtime = Time {
        seconds: nanoseconds.div_euclid(NANOSECONDS),
        nanoseconds: nanoseconds.rem_euclid(NANOSECONDS) as u32,
    };
    SetAttributes {
        mtime: Some(mtime),
        ..SetAttributes::default()
    }
}

/// Checks the permissions of a request, and returns the change that sets them.
pub fn permissions(requested: Option<FilePermissions>) -> Result<SetAttributes, ApiError> {
    let FilePermissions { mode, uid, gid } = requested.unwrap_or_default();
    if mode.is_some_and(|mode| mode > PERMISSION_BITS) {
        return Err(invalid("mode", "must be at most 07777, which is 4095"));
    }
    if [uid, gid].contains(&Some(u32::MAX)) {
        return Err(invalid(
            "permissions",
            "Linux has no user and no group 4294967295",
        ));
    }
    Ok(SetAttributes {
        mode,
        uid,
        gid,
        ..SetAttributes::default()
    })
}
