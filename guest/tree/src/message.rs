//! The protocol of `diff` and `apply`: the requests to a [`crate::Tree`] or to `fpguest tree`, and their replies. Paths are
//! relative to the tree's root, and have `/` between names.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    ops::Range,
};

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The argument of `fpguest tree`. It changes with the messages. [`Applied`] and [`Commit`] are also stored: see `record`.
pub const PROTOCOL: &str = "tree-2";
/// Limit for all contents of one apply, bytes.
pub const MAX_BYTES: u64 = 2 << 30;
/// Limit for a file that is merged by lines, bytes.
pub const MAX_TEXT: u64 = 4 << 20;
/// An encoded message begins with its length, in this many bytes.
pub const LENGTH: usize = size_of::<u32>();

/// The BLAKE3 hash of a content.
pub type Hash = [u8; 32];
/// The contents of `.gitignore` files, by their paths.
pub type IgnoreFiles = BTreeMap<Vec<u8>, Vec<u8>>;
/// Absolute mount points, each with a description of what is mounted there.
pub type Mounts = BTreeMap<Vec<u8>, Vec<u8>>;

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Kind {
    /// Also for a path that leads through a link or a file.
    #[default]
    Missing,
    File,
    /// Its content is its target.
    Link,
    Directory,
    /// A device, a socket or a pipe.
    Special,
}

/// What a tree has at a path.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    pub kind: Kind,
    /// The permission bits. 0 for a link. With an access list, only those that grant nobody more than the list does.
    pub mode: u32,
    /// User and group.
    pub owner: (u32, u32),
    pub size: u64,
    /// Zeros for a file beyond [`MAX_BYTES`].
    pub hash: Hash,
    /// True for a file within [`MAX_TEXT`] that Git would not call binary.
    pub is_text: bool,
}

impl Node {
    pub fn exists(&self) -> bool {
        self.kind != Kind::Missing
    }

    pub fn is_directory(&self) -> bool {
        self.kind == Kind::Directory
    }

    pub fn has_content(&self) -> bool {
        matches!(self.kind, Kind::File | Kind::Link)
    }

    /// The node as Git sees it, for which directories do not exist.
    pub fn leaf(self) -> Self {
        if self.is_directory() {
            Self::default()
        } else {
            self
        }
    }

    pub fn has_content_of(&self, other: &Self) -> bool {
        (self.kind, self.size, self.hash) == (other.kind, other.size, other.hash)
            && self.size <= MAX_BYTES
    }

    /// True if Git would find no difference. Other permissions often differ between computers, because of the umask.
    pub fn is_like(&self, other: &Self) -> bool {
        self.has_content_of(other) && (self.mode ^ other.mode) & 0o100 == 0
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Request {
    /// Selects the root. This path may lead through links, since a user has named it.
    Open(Vec<u8>),
    /// Waits until no other tree has locked the root. A write does so by itself.
    Lock,
    Stat(Vec<Vec<u8>>),
    /// Lists directories.
    List(Vec<Vec<u8>>),
    /// Describes those of the paths that have one of these sizes. The others are not read.
    StatWithSize(Vec<Vec<u8>>, BTreeSet<u64>),
    /// Lists all mounts of the computer. Needs no root.
    Mounts,
    /// Asks which paths Git would ignore if these files were written. The paths of directories end with `/`.
    Ignored(Vec<Vec<u8>>, IgnoreFiles),
    /// Asks which of the files programs have open.
    OpenFiles(Vec<Vec<u8>>),
    /// Returns the pieces, one after another.
    Read(Vec<Piece>),
    /// Selects the record of earlier applies from the source with this key, and from its directory `from`.
    Recall {
        key: String,
        from: Vec<u8>,
    },
    /// Selects the record of the last apply that has changed something below the root, whatever its source.
    RecallLast,
    /// Returns a part of the record.
    Applied(Range<usize>),
    /// Stores contents for the next commit, outside the tree.
    Put(Vec<Chunk>),
    Commit(Commit),
    /// Only for a temporary fork. Needs no root.
    Survey(Question),
    /// Only for the server of a [mirror](crate::mirror).
    Mirror(MirrorRequest),
}

/// What `diff` asks about a whole guest. The reply has [`Reply::Bytes`], with a NUL after each record. `fpguest`'s module
/// `survey` describes the records. Paths are absolute.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Question {
    /// Stops all programs, and lists them and the listening ports.
    Freeze,
    /// Reads the inode tables for a comparison below `root`, and summarizes them in ranges.
    Digests {
        root: Vec<u8>,
        parted: u32,
        salt: u32,
    },
    /// Describes the inodes of these ranges.
    Inodes(BTreeSet<u32>),
    /// Asks the kernel for the paths of these inodes.
    Paths(BTreeSet<u32>),
    /// Searches all directories for these inodes.
    Search(BTreeSet<u32>),
    /// Lists directories with their inodes.
    Names(Vec<Vec<u8>>),
    /// Lists the places whose changes the inode tables do not show.
    Untracked,
    /// Selects all files below a path.
    Root(Vec<u8>),
    /// Selects some files and trees.
    Places(Vec<Vec<u8>>),
    /// Describes the next page of the selected files.
    Files,
    /// Hashes files.
    Sums(Vec<Vec<u8>>),
    /// Reads files of up to 1 MiB.
    Texts(Vec<Vec<u8>>),
}

#[derive(Debug, Serialize, Deserialize)]
pub enum Reply {
    Failed(String),
    Done,
    Opened {
        kind: Kind,
        ignores_case: bool,
    },
    Nodes(Vec<Node>),
    Names(Vec<Vec<Vec<u8>>>),
    Flags(Vec<bool>),
    Mounts {
        /// The path of the root without links, if one is open.
        root: Vec<u8>,
        mounts: Mounts,
    },
    /// Paths, each with a description of a program.
    OpenFiles(Vec<(Vec<u8>, String)>),
    Bytes(Bytes),
    Recalled {
        count: usize,
        was_interrupted: bool,
    },
    Applied(Vec<Applied>),
    /// The indexes of the writes whose paths have changed since they were planned. If there are any, nothing was written.
    Edited(Vec<usize>),
    /// From a machine that 0.8.0 has built. Its changes can still come back before it is replaced.
    OldStatus(Status),
    Base(Base),
    Status(Status, History),
}

#[derive(Debug, Serialize, Deserialize)]
pub struct Piece {
    pub place: Place,
    pub range: Range<u64>,
}

/// Where a content is.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub enum Place {
    Path(Vec<u8>),
    /// A content that the record has kept.
    Recorded(Hash),
}

/// A part of a content. The parts come in order, and an empty content has one.
#[derive(Debug, Serialize, Deserialize)]
pub struct Chunk {
    pub hash: Hash,
    pub offset: u64,
    pub bytes: Bytes,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Commit {
    /// In the order of their paths, so that a directory comes before its entries.
    pub writes: Vec<Change>,
    /// The record on which the plan rests. It lacks what the user has discarded.
    pub earlier: Vec<Applied>,
    /// The new record, in the order of its paths. The entries of one path are in the order of their applies.
    pub applied: Vec<Applied>,
}

/// A change of one path.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Change {
    pub path: Vec<u8>,
    pub before: Node,
    pub after: Node,
    /// True if a new entry is created as any program would do it: for the owner of its directory, and with the umask.
    pub inherits_owner: bool,
}

impl Change {
    /// True if a file or a link is written, rather than deleted or given other permissions.
    pub fn needs_content(&self) -> bool {
        self.after.has_content() && !self.after.has_content_of(&self.before)
    }
}

/// What one apply has done at one path.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Applied {
    pub path: Vec<u8>,
    /// Identifies the apply. A later one has a greater number.
    pub at: u128,
    /// The base of the merge.
    pub base: Node,
    /// The source's version, which is the base of the next merge.
    pub source: Node,
    /// The target's version before the apply.
    pub before: Node,
    /// The target's version after the apply.
    pub result: Node,
}

impl Applied {
    pub fn is_written(&self) -> bool {
        self.before != self.result
    }
}

/// Encodes a message, after its length.
pub fn encode(message: &impl Serialize) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; LENGTH];
    bincode::serialize_into(&mut bytes, message).map_err(io::Error::other)?;

    let length = u32::try_from(bytes.len() - LENGTH).map_err(io::Error::other)?;
    bytes[..LENGTH].copy_from_slice(&length.to_le_bytes());
    Ok(bytes)
}

/// Decodes a message without its length.
pub fn decode<T: DeserializeOwned>(bytes: &[u8]) -> io::Result<T> {
    bincode::deserialize(bytes).map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

// The messages of a mirror.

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
    /// Looks at all files, and answers with [`crate::Reply::Done`] only if none of them may have to come back.
    ConfirmClean,
    /// Like `ConfirmClean`, but trusts the events, and is answered when the command with this id has ended. The client asks
    /// beforehand, and so gets the answer together with the exit code.
    ConfirmCleanAfter(u128),
    /// Comes from the guest agent, and gets the same answer.
    CommandEnded(u128),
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
    /// True if an update has changed files since the last refresh.
    pub needs_refresh: bool,
    /// The paths that are not in the base, and have no verdict. Those of directories end with `/`.
    pub unknown: Vec<Vec<u8>>,
    /// The `.gitignore` files above those paths that the worktree lacks. Many tools put one into their cache.
    pub rules: IgnoreFiles,
    /// The paths that differ from the base, as they are now. Also the guest's own files that a program has written again.
    pub changes: Listing,
}

/// A run of the VM, and the number of an event. Each boot, reset and resumption begins a run with a higher number.
pub type Moment = (u64, u64);
/// The number of the last event of each recent run.
pub type Past = BTreeMap<u64, u64>;

/// What the guest has recorded about the changes of a [`Status`].
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct History {
    /// When each change was made. A change is missing if the guest has not seen it happen.
    pub moments: BTreeMap<Vec<u8>, Moment>,
    /// The past of the present state.
    pub past: Past,
    /// True if a program has touched a file since the last update, even if that has left no difference.
    pub was_active: bool,
    /// The changes that were not made to the base's version, each with the version that it was made to, if that is known.
    pub bases: BTreeMap<Vec<u8>, Option<Node>>,
    /// The files that seem deleted, but were moved to an ignored name or out of the directory.
    pub moved_away: BTreeSet<Vec<u8>>,
    /// The exit code of the entry point, if that has ended.
    pub entry_point_exit: Option<i32>,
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
