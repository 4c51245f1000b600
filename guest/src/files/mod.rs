//! Copies files between a guest and its host. [`send`] runs on the side that has the files,
//! [`receive`] on the side that wants them. `fpguest agent` and `fpagent cp` each call one of them,
//! depending on the direction.
//!
//! The sender announces each file, folder and link with a [`Piece`]: a folder before its content,
//! one subtree after the other. For each file the receiver answers which part it needs
//! ([`Wanted`]): all of it, or only the rest if it has the beginning from an earlier attempt. The
//! sender then sends the contents in order. It announces up to [`AHEAD`] entries in advance, so
//! that small files do not each wait for an answer.
//!
//! Equal sizes and times do not make files equal. A receiver that has such a file adds its hash to
//! the answer, and the sender skips the content if its own hash is the same. The guest agents in
//! older images and snapshots refuse the content instead ([`Wanted::same`]). The sender notes these
//! files ([`Meter::take_unchecked`]), and a second copy brings them ([`From::Again`]).
//!
//! Neither side therefore holds a list of the whole tree, and the memory in use is bounded by
//! [`AHEAD`]. An interrupted copy resumes where it stopped, even within a file.
//!
//! Holes of files are skipped if the receiver supports this ([`Wanted::holes`]): content continues
//! at a later offset. Empty content precedes a hole at the beginning.
//!
//! [`protocol`] has both sides, for any place that has files. [`send`] and [`receive`] run them for this machine's
//! files. These two block on two channels ([`Ends`]) and need their own thread. [`wire`] connects the
//! channels to a stream of the guest's channel; `fpagent` connects them to a gRPC call.

#[cfg(feature = "api")]
pub mod api;
pub mod check;
mod ends;
mod error;
mod holes;
pub mod no_follow;
mod part;
pub mod protocol;
mod read;
mod walk;
pub mod wire;
mod write;

use std::{
    collections::BTreeSet,
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;

pub use crate::channel::message::{
    Done, Have, Piece, PieceKind, TreeEnd, Wanted, from_receiver::What as Reply,
};

pub use self::{
    ends::{Ends, Mover, receiver, sender},
    error::CopyError,
    part::{PART_ENDING, is_part, part_name},
    protocol::Limits,
    read::{From, send},
    write::{To, receive},
};

/// Maximum number of entries that the sender announces before the first file among them is
/// complete.
pub const AHEAD: usize = 128;
/// The largest chunk of content in bytes.
pub const CHUNK: usize = 64 << 10;
/// Maximum number of left out entries whose paths are reported.
pub const NAMED: usize = 10;

/// A message from the sender.
#[derive(Debug, Clone, PartialEq)]
pub enum SenderMessage {
    /// Announces an entry.
    Piece(Piece),
    /// Content of the first file that the receiver needs and that is not complete.
    Content(Content),
    /// Ends the tree.
    End(TreeEnd),
}

/// A chunk of a file's content.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Content {
    /// The offset in the file.
    pub offset: u64,
    pub bytes: Bytes,
    /// Whether the file ends after this chunk.
    pub last: bool,
    /// True if the file was deleted after it was announced. The receiver must discard the file.
    pub gone: bool,
}

impl Content {
    /// Creates a chunk without bytes.
    pub fn empty(offset: u64) -> Self {
        Self {
            offset,
            bytes: Bytes::new(),
            last: false,
            gone: false,
        }
    }
}

impl Piece {
    /// True for content that has neither a size nor a mode of its own. An empty file has no size either, because files that the
    /// kernel generates look the same.
    pub fn is_stream(&self) -> bool {
        self.bytes.is_none() && self.stored_bytes != Some(0)
    }

    /// True if an existing file with this size and time is worth comparing with the announced one.
    /// A large file that is mostly holes is sent faster than it is hashed.
    pub fn may_equal(&self, bytes: u64, modified_ns: i64) -> bool {
        let stored = self.stored_bytes.unwrap_or(bytes).max(1 << 20);
        self.bytes == Some(bytes) && self.modified_ns == modified_ns && bytes / 16 <= stored
    }
}

/// Progress counters. Each side counts for itself.
#[derive(Debug, Default)]
pub struct Meter {
    /// Files copied completely.
    pub files: AtomicU64,
    /// Bytes of content copied.
    pub bytes: AtomicU64,
    /// Files that the receiver already had.
    pub same: AtomicU64,
    /// Bytes that the receiver already had.
    pub spared: AtomicU64,
    /// Bytes skipped as holes.
    pub holes: AtomicU64,
    /// Total size in bytes of all files known so far.
    pub total: AtomicU64,
    /// Entries left out: devices, sockets and pipes.
    pub left_out: AtomicU64,
    /// Links left out because they point out of the tree.
    pub links_left_out: AtomicU64,
    /// Files deleted during the copy.
    pub gone: AtomicU64,
    /// The paths of the first entries that were left out, including links.
    pub left_out_paths: Mutex<Vec<Vec<u8>>>,
    /// See [`Self::take_unchecked`].
    unchecked: Mutex<BTreeSet<Vec<u8>>>,
}

impl Meter {
    fn add(counter: &AtomicU64, more: u64) {
        counter.fetch_add(more, Relaxed);
    }

    /// Takes the paths of the files that the receiver has refused without comparing their content.
    pub fn take_unchecked(&self) -> BTreeSet<Vec<u8>> {
        std::mem::take(&mut self.unchecked())
    }

    fn unchecked(&self) -> MutexGuard<'_, BTreeSet<Vec<u8>>> {
        self.unchecked
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn add_same(&self, bytes: u64) {
        Self::add(&self.same, 1);
        Self::add(&self.spared, bytes);
    }

    /// Records the paths of left out entries, up to [`NAMED`].
    fn name(&self, paths: impl IntoIterator<Item = Vec<u8>>) {
        let mut named = self
            .left_out_paths
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let room = NAMED.saturating_sub(named.len());
        named.extend(paths.into_iter().take(room));
    }
}

/// Formats a path below a tree's root for display.
fn shown(root: &[u8], path: &[Vec<u8>]) -> Vec<u8> {
    let mut all = root.to_vec();
    for part in path {
        if all.last() != Some(&b'/') {
            all.push(b'/');
        }
        all.extend_from_slice(part);
    }
    all
}

#[cfg(test)]
mod tests;
