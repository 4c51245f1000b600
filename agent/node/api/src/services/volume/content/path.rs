//! Resolves paths, one name after the other. The server never follows a link, so no path can lead out of the volume.

use bytes::Bytes;
use guest::{files::check, volume::SetAttributes};
use rustix::io::Errno;

use super::{
    entry::{Entry, Place},
    session::Session,
};
use crate::errors::{ApiError, invalid};

/// Maximum number of links in one path, as in Linux.
const MAX_LINKS: usize = 40;

/// What a link at the end of a path stands for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum LastLink {
    Itself,
    Target,
}

pub enum Resolved {
    Existing(Entry),
    /// The folder exists, but has no such name.
    Free(Place),
}

pub async fn find(session: &Session, path: &[u8], last_link: LastLink) -> Result<Entry, ApiError> {
    match resolve(session, path, last_link, None).await? {
        Resolved::Existing(entry) => Ok(entry),
        Resolved::Free(place) => Err(place.error(Errno::NOENT)),
    }
}

/// With `parents`, creates the missing folders above the last name, with these permissions.
pub async fn resolve(
    session: &Session,
    path: &[u8],
    last_link: LastLink,
    parents: Option<SetAttributes>,
) -> Result<Resolved, ApiError> {
    let path = normalize(path)?;
    let root = session.root(path.clone()).await?;
    let mut remaining: Vec<_> = names(&path).rev().map(<[u8]>::to_vec).collect();
    let mut reached: Vec<Entry> = Vec::new();
    let mut links = 0;

    while let Some(name) = remaining.pop() {
        let folder = reached.last().unwrap_or(&root);
        folder.check_folder()?;
        if name == b".." {
            reached.pop();
            continue;
        }

        let place = Place {
            folder: folder.attributes.id,
            name,
            path: path.clone(),
        };
        let entry = match session.look_up(&place).await? {
            Some(entry) => entry,
            None if remaining.is_empty() => return Ok(Resolved::Free(place)),
            None => create_parent(session, &place, parents).await?,
        };
        if !entry.kind().is_symlink() || (remaining.is_empty() && last_link == LastLink::Itself) {
            reached.push(entry);
            continue;
        }

        links += 1;
        if links > MAX_LINKS {
            return Err(place.error(Errno::LOOP));
        }
        let target = session.target(&entry).await?;
        if target.starts_with(b"/") {
            reached.clear();
        }
        remaining.extend(names(&target).rev().map(<[u8]>::to_vec));
    }
    Ok(Resolved::Existing(reached.pop().unwrap_or(root)))
}

async fn create_parent(
    session: &Session,
    place: &Place,
    permissions: Option<SetAttributes>,
) -> Result<Entry, ApiError> {
    let permissions = permissions.ok_or_else(|| place.error(Errno::NOENT))?;
    let folder = session.ensure_folder(place, permissions).await?;
    session.sync_name(place).await?;
    Ok(folder)
}

pub fn names(path: &[u8]) -> impl DoubleEndedIterator<Item = &[u8]> {
    path.split(|byte| *byte == b'/')
        .filter(|name| !matches!(*name, b"" | b"."))
}

/// Returns an absolute path without `.` and `..`. The root is its own parent.
fn normalize(path: &[u8]) -> Result<Bytes, ApiError> {
    if path.len() > check::MAX_PATH {
        return Err(invalid("path", "must be shorter than 4096 bytes"));
    }

    let mut kept = Vec::new();
    for name in names(path) {
        if name == b".." {
            kept.pop();
        } else if check::is_name(name) {
            kept.push(name);
        } else {
            return Err(invalid(
                "path",
                "each name must have at most 255 bytes, and no zero byte",
            ));
        }
    }
    Ok([vec![b'/'], kept.join(&b'/')].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_begin_at_the_root_and_stay_below_it() {
        for (path, normal) in [
            ("", "/"),
            ("a//./b/", "/a/b"),
            ("/a/../../../b", "/b"),
            ("..a/...", "/..a/..."),
        ] {
            assert_eq!(normalize(path.as_bytes()).unwrap(), normal);
        }
        for path in ["a\0b".to_owned(), "x".repeat(256), "x/".repeat(2048)] {
            assert!(normalize(path.as_bytes()).is_err(), "{path}");
        }
    }
}
