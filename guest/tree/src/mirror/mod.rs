//! The guest's side of `fpagent dev`: a directory that mirrors a worktree on the user's computer.
//!
//! The guest keeps the *base*, which is what each path had at the last sync. Whatever differs from the base is the guest's own
//! work, and must go back to the worktree before anything is overwritten. Because the base is on the guest's disk, a fork or an
//! undo of the VM takes it along, and it always fits the files.
//!
//! An emulated guest needs about a second to look at 10,000 files, so a server stays running and lets the kernel say which paths
//! were touched. It knows nothing of Git. It reports the names that it has never seen, and the client says which are ignored.

#[cfg(target_os = "linux")]
mod fanotify;
#[cfg(target_os = "linux")]
mod journal;
#[cfg(target_os = "linux")]
mod new_directories;
#[cfg(target_os = "linux")]
mod overtaken;
#[cfg(target_os = "linux")]
mod server;
#[cfg(target_os = "linux")]
mod watch;
#[cfg(target_os = "linux")]
mod writes;

use std::collections::BTreeMap;

#[cfg(target_os = "linux")]
pub use self::server::{Guest, Server};
pub use crate::message::{
    Base, History, Listing, MirrorRequest, Moment, Past, Revision, Status, Synced, Update, Verdicts,
};

/// Where the server listens. Each connection carries one [`crate::Request`] and its reply.
pub const SOCKET: &str = "/dev/.forkypig/mirror-1";
/// A variable of a command, with the id for [`MirrorRequest::ConfirmCleanAfter`].
pub const COMMAND_ID: &str = "FORKYPIG_DEV_COMMAND";
/// The server's directory. `fpagent diff` leaves it out.
pub const STATE: &str = "/var/lib/forkypig/mirror";

/// Limit for the runs of a [`Past`].
const MAX_RUNS: usize = 256;

/// Adds a moment, and all before it in its run.
pub fn extend_past(past: &mut Past, (run, event): Moment) {
    let last = past.entry(run).or_default();
    *last = event.max(*last);
    if past.len() > MAX_RUNS {
        past.pop_first();
    }
}

/// Changes the base of one path.
pub fn revise(base: &mut Base, Revision { path, synced, .. }: &Revision) {
    if synced.node.exists() {
        base.insert(path.clone(), *synced);
    } else {
        base.remove(path);
    }
}

impl Revision {
    /// True if this writes a change that Git would see. Other permissions need no refresh.
    pub fn changes_file(&self) -> bool {
        self.replaces
            .is_some_and(|old| !old.is_like(&self.synced.node))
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
