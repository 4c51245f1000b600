//! Lists the files of a Git worktree: those that Git tracks, and those that it does not ignore.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    io,
    os::unix::ffi::OsStrExt as _,
    panic::resume_unwind,
    path::Path,
    thread,
    time::{Duration, SystemTime},
};

use serde::{Deserialize, Serialize};

use crate::{
    git::{self, Selection},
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

/// Returns the files and links below `directory`, and the hashes for the next call if they have changed. Enters nested
/// repositories, but not other worktrees. `known` runs while Git lists the names.
pub fn list(
    directory: &Path,
    known: impl FnOnce() -> Hashes + Send,
) -> io::Result<(Listing, Option<Hashes>)> {
    let names_in = |repository: &[u8]| {
        let directory = directory.join(OsStr::from_bytes(repository));
        git::files(&directory, Selection::TrackedOrNotIgnored)
    };
    let (top, known) = thread::scope(|scope| {
        let known = scope.spawn(known);
        (
            names_in(b""),
            known.join().unwrap_or_else(|panic| resume_unwind(panic)),
        )
    });

    let settled = SystemTime::now() - TIME_RESOLUTION;
    let settled = settled
        .duration_since(SystemTime::UNIX_EPOCH)
        .map_err(io::Error::other)?;
    let mut root = Root::open(directory)?;
    let mut files = Vec::new();
    let mut hashes = Vec::new();

    let mut repositories = vec![(Vec::new(), top?)];
    while let Some((repository, names)) = repositories.pop() {
        for name in names {
            let path = names::join(&repository, &name);
            let Some(entry) = root.entry(&path).map_err(|error| about(&path, error))? else {
                continue;
            };
            let cached = known.0.get(&path);
            if cached.is_none() && names::reserved_part(&path).is_some() {
                continue;
            }

            let stat = &entry.stat;
            if kind_of(stat) == Kind::Directory {
                if is_nested_repository(&directory.join(OsStr::from_bytes(&path)))? {
                    let names = names_in(&path)?;
                    repositories.push((path, names));
                } else if !root.names(&path)?.is_empty()
                    && !directory
                        .join(OsStr::from_bytes(&path))
                        .join(".git")
                        .exists()
                    && git::is_submodule(&directory.join(OsStr::from_bytes(&repository)), &name)?
                {
                    let problem = "Git lists no files in a submodule that is not initialized: move them away, and run \
                                   `git submodule update --init`";
                    return Err(about(&path, io::Error::other(problem)));
                }
                continue;
            }
            let stamp = (
                stat.st_ino,
                stat.st_size as u64,
                stat.st_ctime,
                stat.st_ctime_nsec as u32,
            );
            let node = match cached.filter(|(old, _)| *old == stamp) {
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

    let hashes = Hashes(BTreeMap::from_iter(hashes));
    Ok((
        Listing::from_iter(files),
        (hashes != known).then_some(hashes),
    ))
}

/// False for a linked worktree, which some coding agents put inside the main one.
fn is_nested_repository(directory: &Path) -> io::Result<bool> {
    if !directory.join(".git").exists() {
        return Ok(false);
    }
    let git::Directories { own, common, .. } = git::directories(directory)?;
    Ok(own.canonicalize()? == common.canonicalize()?)
}
