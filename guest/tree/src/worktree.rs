//! Lists the files of a Git worktree: those that Git tracks, and those that it does not ignore.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    path::Path,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

use crate::{
    git,
    message::{Kind, MAX_BYTES, Node},
    mirror::Listing,
    names::{self, about},
    root::{Root, kind_of},
};

/// A file that was changed this recently can be changed again without getting another time.
const TIME_RESOLUTION: Duration = Duration::from_secs(2);

/// The inode, the size, and the time of the inode's last change, which no program can set.
type Stamp = (u64, u64, i64, u32);

/// Remembers the hashes of files, so that only changed ones are read.
#[derive(Default, PartialEq, Serialize, Deserialize)]
pub struct Hashes(BTreeMap<Vec<u8>, (Stamp, Node)>);

/// Returns the files and links below `directory`, also those of nested repositories, and the hashes for the next call.
pub fn list(directory: &Path, known: &Hashes) -> io::Result<(Listing, Hashes)> {
    let settled = SystemTime::now() - TIME_RESOLUTION;
    let settled = settled
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_err(io::Error::other)?;
    let mut root = Root::open(directory)?;
    let mut files = Vec::new();
    let mut hashes = Vec::new();

    let mut repositories = vec![Vec::new()];
    while let Some(repository) = repositories.pop() {
        for name in git::files(&directory.join(OsStr::from_bytes(&repository)))? {
            let path = names::join(&repository, name.strip_suffix(b"/").unwrap_or(&name));
            let entry = root.entry(&path).map_err(|error| about(&path, error))?;
            let Some(entry) = entry.filter(|_| names::reserved_part(&path).is_none()) else {
                continue;
            };

            let stat = &entry.stat;
            if kind_of(stat) == Kind::Directory {
                let is_repository = directory
                    .join(OsStr::from_bytes(&path))
                    .join(".git")
                    .exists();
                repositories.extend(is_repository.then_some(path));
                continue;
            }
            let stamp = (
                stat.st_ino,
                stat.st_size as u64,
                stat.st_ctime,
                stat.st_ctime_nsec as u32,
            );
            let node = match known.0.get(&path).filter(|(old, _)| *old == stamp) {
                Some((_, node)) => *node,
                None => match entry.node() {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
                    node => node.map_err(|error| about(&path, error))?,
                },
            };

            if node.size > MAX_BYTES {
                let problem =
                    "it is larger than 2 GiB: let Git ignore it, and copy it with `fpagent cp`";
                return Err(about(&path, io::Error::other(problem)));
            }
            if stat.st_ctime < settled.as_secs() as i64 {
                hashes.push((path.clone(), (stamp, node)));
            }
            files.extend(node.has_content().then_some((path, node)));
        }
    }
    Ok((
        Listing::from_iter(files),
        Hashes(BTreeMap::from_iter(hashes)),
    ))
}
