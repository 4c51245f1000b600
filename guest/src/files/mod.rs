//! Copies files between a guest and its host. [`send`] runs on the side that has the files,
//! [`receive`] on the side that wants them. `fpguest agent` and `fpagent cp` each call one of them,
//! depending on the direction.
//!
//! The sender announces each file, folder and link with a [`Piece`]: a folder before its content,
//! one subtree after the other. For each file the receiver answers which part it needs
//! ([`Wanted`]): nothing if it has the same file, or only the rest if it has the beginning from an
//! earlier attempt. The sender then sends the content of the needed files in order. The sender
//! announces up to [`AHEAD`] entries in advance, so that small files do not each wait for an
//! answer.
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
mod holes;
mod part;
pub mod protocol;
mod read;
mod walk;
pub mod wire;
mod write;

use std::{
    io,
    sync::{
        Mutex, PoisonError,
        atomic::{AtomicU64, Ordering::Relaxed},
    },
};

use bytes::Bytes;
use tokio::sync::mpsc;

use self::protocol::{Peer, Violation};
pub use crate::channel::message::{
    Done, Have, Piece, PieceKind, TreeEnd, Wanted, from_receiver::What as Reply,
};
use crate::channel::mux::Broken;

pub use self::{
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
/// Capacity of the message queues between the thread and the task that moves the messages.
const QUEUE: usize = 4;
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

/// The blocking end of a conversation, for the thread that copies.
#[derive(Debug)]
pub struct Ends<Out, In> {
    to: mpsc::Sender<Out>,
    from: mpsc::Receiver<Result<In, Broken>>,
}

/// The asynchronous end of a conversation, for the task that moves the messages.
#[derive(Debug)]
pub struct Mover<Out, In> {
    /// Messages from the thread. Closes when the thread ends.
    pub said: mpsc::Receiver<Out>,
    /// Messages to the thread. An error ends the thread.
    pub heard: mpsc::Sender<Result<In, Broken>>,
}

/// Creates the two ends of a sender's conversation. The sender announces up to [`AHEAD`] files
/// before it reads the first answer, so the queue must hold all of these answers. Otherwise both
/// sides could wait for each other.
pub fn sender() -> (Ends<SenderMessage, Reply>, Mover<SenderMessage, Reply>) {
    ends(AHEAD + 1)
}

/// Creates the two ends of a receiver's conversation.
pub fn receiver() -> (Ends<Reply, SenderMessage>, Mover<Reply, SenderMessage>) {
    ends(QUEUE)
}

fn ends<Out, In>(unheard: usize) -> (Ends<Out, In>, Mover<Out, In>) {
    let (to, said) = mpsc::channel(QUEUE);
    let (heard, from) = mpsc::channel(unheard);
    (Ends { to, from }, Mover { said, heard })
}

impl<Out, In> Peer<Out, In> for Ends<Out, In> {
    type Error = CopyError;

    async fn send(&mut self, message: Out) -> Result<(), CopyError> {
        if self.to.blocking_send(message).is_ok() {
            return Ok(());
        }
        // The reason is the last message in the queue.
        while let Ok(heard) = self.from.try_recv() {
            if let Err(broken) = heard {
                return Err(broken.into());
            }
        }
        Err(Broken::Cancelled.into())
    }

    async fn receive(&mut self) -> Result<In, CopyError> {
        let heard = self.from.blocking_recv();
        Ok(heard.unwrap_or(Err(Broken::Cancelled))?)
    }
}

/// Why files could not be copied.
#[derive(Debug, thiserror::Error)]
pub enum CopyError {
    /// The conversation was interrupted, or the other side failed.
    #[error(transparent)]
    Broken(#[from] Broken),
    /// An operation on a local file failed.
    #[error("{path}: {problem}")]
    At {
        /// The file's path.
        path: String,
        problem: String,
    },
    #[error("the reader of the output has gone")]
    NoReader,
    #[error("the other side violated the copy protocol: {0}")]
    Violation(#[from] Violation),
}

impl CopyError {
    fn at(path: impl AsRef<[u8]>, problem: impl ToString) -> Self {
        Self::At {
            path: String::from_utf8_lossy(path.as_ref()).into_owned(),
            problem: problem.to_string(),
        }
    }

    fn io(path: impl AsRef<[u8]>, error: impl Into<io::Error>) -> Self {
        let error: io::Error = error.into();
        let problem = match error.kind() {
            io::ErrorKind::NotFound => "there is no such file or folder".to_owned(),
            io::ErrorKind::StorageFull => "no space is left on its disk".to_owned(),
            io::ErrorKind::PermissionDenied => "permission denied".to_owned(),
            _ => error.to_string(),
        };
        Self::at(path, problem)
    }

    /// Returns whether the copy was only interrupted. Partial files are then kept, so that a later
    /// copy can resume. [`Broken::Forked`] does not count: the parent continues with the copy.
    pub fn is_interruption(&self) -> bool {
        matches!(
            self,
            Self::Broken(Broken::Cancelled | Broken::Closed | Broken::Lost(_))
        )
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
}

impl Meter {
    fn add(counter: &AtomicU64, more: u64) {
        counter.fetch_add(more, Relaxed);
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
