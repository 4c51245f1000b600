//! The messages of a file copy. [`crate::files`] describes their order.

use prost::{Message, Oneof};

/// Asks the guest to send files.
#[derive(Clone, PartialEq, Message)]
pub struct Send {
    /// The file or folder to send; a folder is sent with its content. A relative path starts at
    /// root's home directory.
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
}

/// Asks the guest to receive files.
#[derive(Clone, PartialEq, Message)]
pub struct Receive {
    /// The destination. If it is an existing folder, the source is stored in it under `name`;
    /// otherwise this is the new path of the source. Relative paths work as in [`Send::path`].
    #[prost(bytes = "vec", tag = "1")]
    pub path: Vec<u8>,
    /// The source's name. Empty if only the content of the source folder is copied.
    #[prost(bytes = "vec", tag = "2")]
    pub name: Vec<u8>,
}

/// A message from the sender of files.
#[derive(Clone, PartialEq, Message)]
pub struct FromSender {
    /// The content.
    #[prost(oneof = "from_sender::What", tags = "1, 2, 3")]
    pub what: Option<from_sender::What>,
}

/// The content of a [`FromSender`].
pub mod from_sender {
    use super::{Oneof, Piece, Run, TreeEnd};

    /// The content of a [`FromSender`](super::FromSender).
    #[derive(Clone, PartialEq, Oneof)]
    pub enum What {
        /// Announces a file, folder or link.
        #[prost(message, tag = "1")]
        Piece(Piece),
        /// Announces file content that follows on lane 0.
        #[prost(message, tag = "2")]
        Run(Run),
        /// Ends the tree.
        #[prost(message, tag = "3")]
        End(TreeEnd),
    }
}

/// A message from the receiver of files.
#[derive(Clone, PartialEq, Message)]
pub struct FromReceiver {
    /// The content.
    #[prost(oneof = "from_receiver::What", tags = "1, 2")]
    pub what: Option<from_receiver::What>,
}

/// The content of a [`FromReceiver`].
pub mod from_receiver {
    use super::{Done, Oneof, Wanted};

    /// The content of a [`FromReceiver`](super::FromReceiver).
    #[derive(Clone, PartialEq, Oneof)]
    pub enum What {
        /// Says which part of a file the receiver needs.
        #[prost(message, tag = "1")]
        Wanted(Wanted),
        /// All files are complete and in place.
        #[prost(message, tag = "2")]
        Done(Done),
    }
}

/// The type of a tree entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum PieceKind {
    /// A file. Its content follows if the receiver needs it.
    File = 0,
    Folder = 1,
    /// A symbolic link.
    Link = 2,
}

/// A file, folder or link of a tree.
#[derive(Clone, PartialEq, Message)]
pub struct Piece {
    /// The path below the tree's root, one element for each component; empty for the root itself.
    #[prost(bytes = "vec", repeated, tag = "1")]
    pub path: Vec<Vec<u8>>,
    /// The entry's [`PieceKind`].
    #[prost(enumeration = "PieceKind", tag = "2")]
    pub kind: i32,
    /// The permissions.
    #[prost(uint32, tag = "3")]
    pub mode: u32,
    /// The modification time, in nanoseconds since the epoch.
    #[prost(int64, tag = "4")]
    pub modified_ns: i64,
    /// The length of a file in bytes, if known.
    #[prost(uint64, optional, tag = "5")]
    pub bytes: Option<u64>,
    /// The target of a link.
    #[prost(bytes = "vec", tag = "6")]
    pub target: Vec<u8>,
    /// The disk space that a file uses in bytes, if known. Smaller than its length if the file has
    /// holes.
    #[prost(uint64, optional, tag = "7")]
    pub stored_bytes: Option<u64>,
}

/// Announces a piece of a file's content.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Run {
    /// The offset in the file.
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// The number of bytes.
    #[prost(uint64, tag = "2")]
    pub bytes: u64,
    /// Whether the file ends after this piece.
    #[prost(bool, tag = "3")]
    pub last: bool,
    /// True if the file was deleted after it was announced. The receiver must discard the file.
    #[prost(bool, tag = "4")]
    pub gone: bool,
}

/// Ends a tree.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct TreeEnd {
    /// The number of entries that were left out because they cannot be copied: devices, sockets and
    /// pipes.
    #[prost(uint64, tag = "1")]
    pub left_out: u64,
    /// The paths of the first of these entries.
    #[prost(bytes = "vec", repeated, tag = "2")]
    pub paths: Vec<Vec<u8>>,
}

/// The part of a file that the receiver already has: its first bytes.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Have {
    /// The number of bytes.
    #[prost(uint64, tag = "1")]
    pub bytes: u64,
    /// The CRC-32 (ISO-HDLC) of these bytes.
    #[prost(uint32, tag = "2")]
    pub crc32: u32,
}

/// Says which part of an announced file the receiver needs. The receiver answers each announced
/// file, in order.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Wanted {
    /// True if the receiver takes no content, because its file has the same size and time. Only
    /// receivers up to version 0.7.0 answer this.
    #[prost(bool, tag = "1")]
    pub same: bool,
    /// The beginning that the receiver already has. The sender skips it if its own file begins with
    /// the same bytes.
    #[prost(message, optional, tag = "2")]
    pub have: Option<Have>,
    /// Whether the sender may skip holes: content may then continue at a later offset.
    #[prost(bool, tag = "3")]
    pub holes: bool,
    /// The BLAKE3 hash of the receiver's file, if that may equal the announced one. A sender whose
    /// file has this hash sends only an empty last chunk at the end of the file.
    #[prost(bytes = "vec", tag = "4")]
    pub digest: Vec<u8>,
}

/// Reports that everything received is in place.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Done {
    /// The number of links that were left out because they point out of the tree.
    #[prost(uint64, tag = "1")]
    pub links_left_out: u64,
}
