//! The guest's side of `fpagent dev`: a directory that mirrors a worktree on the user's computer.
//!
//! The guest keeps the *base*, which is what each path had at the last sync. Whatever differs from the base is the guest's own
//! work, and must go back to the worktree before anything is overwritten. Because the base is on the guest's disk, a fork or an
//! undo of the VM takes it along, and it always fits the files.
//!
//! An emulated guest needs about a second to look at 10,000 files, so a server stays running and lets the kernel say which paths
//! were touched. It knows nothing of Git. It reports the names that it has never seen, and the client says which are ignored.

#[cfg(target_os = "linux")]
mod journal;
#[cfg(target_os = "linux")]
mod server;
#[cfg(target_os = "linux")]
mod watch;
#[cfg(target_os = "linux")]
mod writes;

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

#[cfg(target_os = "linux")]
pub use self::server::Server;
use crate::message::{Chunk, Hash, IgnoreFiles, Node};

/// Where the server listens. Each connection carries one [`crate::Request`] and its reply.
pub const SOCKET: &str = "/dev/.forkypig/mirror-1";
/// The server's directory. `fpagent diff` leaves it out.
pub const STATE: &str = "/var/lib/forkypig/mirror";

/// Files and links, by their paths.
pub type Listing = BTreeMap<Vec<u8>, Node>;
pub type Base = BTreeMap<Vec<u8>, Synced>;

/// What a path had at the last sync.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Synced {
    pub node: Node,
    /// True if the worktree is not meant to have it: the build has created it, or it may not be applied.
    pub is_guests_own: bool,
}

#[derive(Debug, Serialize, Deserialize)]
pub enum MirrorRequest {
    Status(Verdicts),
    Base,
    /// Answers with [`crate::Reply::Edited`].
    Update(Update),
}

/// What the client has found out since the last [`Status`].
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub struct Verdicts {
    /// Names of [`Status::unknown`], each with whether Git ignores it.
    pub ignored: Vec<(Vec<u8>, bool)>,
    /// A hash of the ignore rules that are not synced. Earlier verdicts end when it changes.
    pub rules: Hash,
    /// The token of the base that was last refreshed. If it is the present one, clears [`Status::needs_refresh`].
    pub refreshed: Option<u128>,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Status {
    /// Identifies the base. Each update sets a new one.
    pub token: u128,
    /// What the client has stored with the first update.
    pub notes: Vec<u8>,
    /// True if an update has written files since the last refresh.
    pub needs_refresh: bool,
    /// The paths that are not in the base, and have no verdict. Those of directories end with `/`.
    pub unknown: Vec<Vec<u8>>,
    /// The `.gitignore` files above those paths that the worktree lacks. Many tools put one into their cache.
    pub rules: IgnoreFiles,
    /// The paths that differ from the base, as they are now. Also the guest's own files that a program has written again.
    pub changes: Listing,
}

/// Changes the base, and the files with it.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Update {
    pub token: u128,
    /// In the order of their paths.
    pub entries: Vec<Revision>,
    /// Further paths that Git ignores.
    pub ignored: Vec<Vec<u8>>,
    pub notes: Option<Vec<u8>>,
    /// The last contents. Earlier ones have come with [`crate::Request::Put`].
    pub chunks: Vec<Chunk>,
}

/// The new base of one path.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Revision {
    pub path: Vec<u8>,
    pub synced: Synced,
    /// If set, the path is written too, provided that it still has this version.
    pub replaces: Option<Node>,
}

/// Changes the base of one path.
pub fn revise(base: &mut Base, Revision { path, synced, .. }: &Revision) {
    if synced.node.exists() {
        base.insert(path.clone(), *synced);
    } else {
        base.remove(path);
    }
}

/// The entries of `map` that are below the directory `path`.
pub fn below<'a, T>(
    map: &'a BTreeMap<Vec<u8>, T>,
    path: &[u8],
) -> impl Iterator<Item = (&'a Vec<u8>, &'a T)> + use<'a, T> {
    let start = if path.is_empty() {
        Vec::new()
    } else {
        [path, b"/"].concat()
    };
    map.range(start.clone()..)
        .take_while(move |(path, _)| path.starts_with(&start))
}
