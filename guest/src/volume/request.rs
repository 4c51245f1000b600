//! The requests to a volume's server. Modes, flags and error numbers are those of Linux.

use std::collections::BTreeMap;

use prost::{Enumeration, Message, Oneof};

/// Identifies a file in its volume, on every node and under all its names. It is never 0, and never used for another
/// file. Guests show it as the inode number.
pub type FileId = u64;

/// The volume's top folder.
pub const ROOT: FileId = 1;
/// Maximum number of a client's requests without a reply.
pub const MAX_UNANSWERED: usize = 256;
/// The last byte of a lock that has no end.
pub const END_OF_FILE: u64 = i64::MAX as u64;

/// A request about one file.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Request {
    /// Unique within a client, and rises with each change. A [`Hello`] has 0.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The file, or the folder if the operation has a name. `ESTALE` if it no longer exists.
    #[prost(fixed64, tag = "2")]
    pub file: FileId,
    /// Where the client believes the file to be, such as `a/b`. Only for `is_moved` in the reply, and may be empty.
    #[prost(bytes = "vec", tag = "3")]
    pub path: Vec<u8>,
    /// When the client made a change, by its own clock. Files get this time in place of the server's, so that a guest
    /// can compare them with its clock and with its other files.
    #[prost(message, optional, tag = "4")]
    pub time: Option<Time>,
    /// For a `Write` of mapped pages: the [`page_checksum`](super::page_checksum) that each page had when the client got
    /// it, by the page's number. The write fails with `EIO` if one of these pages has other content by now.
    #[prost(btree_map = "uint64, fixed32", tag = "5")]
    pub expected_pages: BTreeMap<u64, u32>,
    /// For an `Open`: also returns `is_open_elsewhere`.
    #[prost(bool, tag = "6")]
    pub asks_for_others: bool,
    /// `ENOSYS` if the server does not know it.
    #[prost(
        oneof = "Operation",
        tags = "16, 17, 18, 19, 20, 21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36"
    )]
    pub operation: Option<Operation>,
}

impl Request {
    pub fn is_append(&self) -> bool {
        self.operation == Some(Operation::Write(Write { offset: None }))
    }
}

/// The operations, and the fields of their [`Reply`](super::Reply).
#[derive(Clone, PartialEq, Eq, Oneof)]
pub enum Operation {
    /// Returns `epoch`.
    #[prost(message, tag = "16")]
    Hello(Hello),
    /// Returns the `attributes` of a name. With `ENOENT`, returns `is_moved` for the folder.
    #[prost(bytes = "vec", tag = "17")]
    Lookup(Vec<u8>),
    /// Returns `attributes`.
    #[prost(message, tag = "18")]
    GetAttributes(()),
    /// Returns `attributes`.
    #[prost(message, tag = "19")]
    SetAttributes(SetAttributes),
    /// Returns `attributes`, `folder` and `is_leased`. `EEXIST` if the name exists.
    #[prost(message, tag = "20")]
    Create(Create),
    /// Returns `attributes` and `folder`.
    #[prost(message, tag = "21")]
    Link(Link),
    /// Removes a name that is no folder. Returns `folder`.
    #[prost(bytes = "vec", tag = "22")]
    Unlink(Vec<u8>),
    /// Removes an empty folder. Returns `folder`.
    #[prost(bytes = "vec", tag = "23")]
    RemoveFolder(Vec<u8>),
    #[prost(message, tag = "24")]
    Rename(Rename),
    /// Returns the target of a symbolic link as data.
    #[prost(message, tag = "25")]
    ReadLink(()),
    /// Returns `entries` and `is_last`, and `is_moved` for the first part.
    #[prost(message, tag = "26")]
    List(List),
    /// Keeps the file for this connection even if it loses its last name. Returns `attributes` and `is_moved`.
    #[prost(message, tag = "27")]
    Open(()),
    /// Undoes all of this client's `Open`s of the file.
    #[prost(message, tag = "28")]
    Close(()),
    /// Returns data, which is short only at the end of the file.
    #[prost(message, tag = "29")]
    Read(Read),
    /// Writes all of the frame's data, or fails. Returns `attributes`.
    #[prost(message, tag = "30")]
    Write(Write),
    /// As fallocate(2). Returns `attributes`.
    #[prost(message, tag = "31")]
    Allocate(Allocate),
    /// As fsync(2), also for folders.
    #[prost(message, tag = "32")]
    Sync(()),
    /// Returns `space`.
    #[prost(message, tag = "33")]
    GetSpace(()),
    /// Takes or releases a lock. Returns `attributes`. `EAGAIN` if another lock is in the way.
    #[prost(message, tag = "34")]
    Lock(Lock),
    /// Returns the `conflict` that this lock would have.
    #[prost(message, tag = "35")]
    TestLock(Lock),
    /// Gives the top folder an owner, if it is empty, belongs to root, and is no folder of a host. Returns `attributes`.
    #[prost(message, tag = "36")]
    Adopt(Owner),
}

impl Operation {
    /// Whether the operation changes the volume's content.
    pub fn is_change(&self) -> bool {
        matches!(
            self,
            Self::SetAttributes(_)
                | Self::Create(_)
                | Self::Link(_)
                | Self::Unlink(_)
                | Self::RemoveFolder(_)
                | Self::Rename(_)
                | Self::Write(_)
                | Self::Allocate(_)
                | Self::Adopt(_)
        )
    }
}

/// Begins a connection, and ends this client's previous one.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Hello {
    /// Tells apart the mounts of one volume in a VM. Each is a client.
    #[prost(uint64, tag = "1")]
    pub mount: u64,
    /// A random number that changes when the client has lost its state, as in a reboot. The server then forgets the
    /// client's locks, open files and replies.
    #[prost(uint64, tag = "2")]
    pub instance: u64,
}

/// A time since 1970.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Time {
    #[prost(sint64, tag = "1")]
    pub seconds: i64,
    #[prost(uint32, tag = "2")]
    pub nanoseconds: u32,
}

impl Time {
    /// In [`SetAttributes`], the time of the request.
    pub const NOW: Self = Self {
        seconds: 0,
        nanoseconds: libc::UTIME_NOW as u32,
    };
}

/// Changes the attributes that are present, and the time of the last change. Clients clear set-id bits themselves.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct SetAttributes {
    /// The lowest twelve bits.
    #[prost(uint32, optional, tag = "1")]
    pub mode: Option<u32>,
    #[prost(uint32, optional, tag = "2")]
    pub uid: Option<u32>,
    #[prost(uint32, optional, tag = "3")]
    pub gid: Option<u32>,
    #[prost(uint64, optional, tag = "4")]
    pub size: Option<u64>,
    #[prost(message, optional, tag = "5")]
    pub atime: Option<Time>,
    #[prost(message, optional, tag = "6")]
    pub mtime: Option<Time>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Owner {
    #[prost(uint32, tag = "1")]
    pub uid: u32,
    #[prost(uint32, tag = "2")]
    pub gid: u32,
}

/// Creates a file of any type. The client has applied the umask. The server applies the folder's set-group-id bit.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Create {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    /// The type and the permissions.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(uint32, tag = "3")]
    pub uid: u32,
    #[prost(uint32, tag = "4")]
    pub gid: u32,
    /// The number of a device.
    #[prost(uint32, tag = "5")]
    pub device: u32,
    /// The target of a symbolic link.
    #[prost(bytes = "vec", tag = "6")]
    pub target: Vec<u8>,
    /// Includes an [`Operation::Open`].
    #[prost(bool, tag = "7")]
    pub opens: bool,
}

/// Gives `source` another name in the request's folder.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Link {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub source: FileId,
}

/// As renameat2(2).
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Rename {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(fixed64, tag = "2")]
    pub new_folder: FileId,
    #[prost(bytes = "vec", tag = "3")]
    pub new_name: Vec<u8>,
    /// `RENAME_NOREPLACE` or `RENAME_EXCHANGE`.
    #[prost(uint32, tag = "4")]
    pub flags: u32,
}

/// Lists the next part of a folder, without `.` and `..`. The server chooses the number of entries.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct List {
    /// The entries are sorted by their names' bytes, and begin behind this name. Empty for the first part.
    #[prost(bytes = "vec", tag = "1")]
    pub after: Vec<u8>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Read {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    /// At most [`MAX_DATA`](super::frame::MAX_DATA).
    #[prost(uint32, tag = "2")]
    pub length: u32,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Write {
    /// Absent for the end of the file.
    #[prost(uint64, optional, tag = "1")]
    pub offset: Option<u64>,
}

#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Allocate {
    #[prost(uint64, tag = "1")]
    pub offset: u64,
    #[prost(uint64, tag = "2")]
    pub length: u64,
    #[prost(uint32, tag = "3")]
    pub mode: u32,
}

/// The values are those of `F_RDLCK`, `F_WRLCK` and `F_UNLCK`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Enumeration)]
#[repr(i32)]
pub enum LockKind {
    Shared = 0,
    Exclusive = 1,
    Unlock = 2,
}

/// A lock on the bytes `start..=end`. It replaces its owner's locks there.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Lock {
    /// Unique within the client.
    #[prost(uint64, tag = "1")]
    pub owner: u64,
    #[prost(enumeration = "LockKind", tag = "2")]
    pub kind: i32,
    #[prost(uint64, tag = "3")]
    pub start: u64,
    #[prost(uint64, tag = "4")]
    pub end: u64,
    /// The holder's process. 0 in a conflict with another client.
    #[prost(uint32, tag = "5")]
    pub pid: u32,
    /// Locks of flock(2) and of fcntl(2) do not affect each other.
    #[prost(bool, tag = "6")]
    pub is_flock: bool,
}

impl Lock {
    /// Whether this is the lock that SQLite holds on `DATABASE-shm` for as long as it uses that file as shared memory.
    /// Guests share no memory, so only one client at a time can have it.
    pub fn claims_shared_memory(&self) -> bool {
        const SQLITE_DEAD_MAN_SWITCH: u64 = 128;
        !self.is_flock
            && self.kind() != LockKind::Unlock
            && (self.start, self.end) == (SQLITE_DEAD_MAN_SWITCH, SQLITE_DEAD_MAN_SWITCH)
    }
}
