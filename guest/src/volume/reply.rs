//! The replies of a volume's server.

use std::time::Duration;

use prost::Message;

use super::request::{FileId, Lock, Time};

/// See [`Reply::is_leased`].
pub const LEASE: Duration = Duration::from_millis(50);

/// The reply to a request. [`Operation`](super::Operation) says which fields are set.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Reply {
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// 0 on success.
    #[prost(int32, tag = "2")]
    pub errno: i32,
    /// The file after the operation.
    #[prost(message, optional, tag = "3")]
    pub attributes: Option<Attributes>,
    /// The request's folder after the operation.
    #[prost(message, optional, tag = "4")]
    pub folder: Option<Attributes>,
    /// True if the request has a path that no longer leads to its file.
    #[prost(bool, tag = "5")]
    pub is_moved: bool,
    /// Promises that this client has created the folder and every name in it, and that the server will confirm no other
    /// client's new name in it for [`LEASE`]. The client then need not ask for names that it has not created.
    #[prost(bool, tag = "6")]
    pub is_leased: bool,
    #[prost(message, repeated, tag = "7")]
    pub entries: Vec<Entry>,
    /// True if the folder has no further entries.
    #[prost(bool, tag = "8")]
    pub is_last: bool,
    #[prost(message, optional, tag = "9")]
    pub space: Option<Space>,
    #[prost(message, optional, tag = "10")]
    pub conflict: Option<Lock>,
    /// Stays the same for as long as the server keeps this client's locks.
    #[prost(uint64, tag = "11")]
    pub epoch: u64,
    /// With `ENOSPC`: the disk of the volume's host is full, whatever the size limit.
    #[prost(bool, tag = "12")]
    pub is_disk_full: bool,
    /// True if the guest of another VM has the file open.
    #[prost(bool, tag = "13")]
    pub is_open_elsewhere: bool,
}

/// As stat(2).
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Attributes {
    #[prost(fixed64, tag = "1")]
    pub id: FileId,
    /// The type and the permissions.
    #[prost(uint32, tag = "2")]
    pub mode: u32,
    #[prost(uint32, tag = "3")]
    pub links: u32,
    #[prost(uint32, tag = "4")]
    pub uid: u32,
    #[prost(uint32, tag = "5")]
    pub gid: u32,
    #[prost(uint32, tag = "6")]
    pub device: u32,
    #[prost(uint64, tag = "7")]
    pub size: u64,
    /// In units of 512 bytes.
    #[prost(uint64, tag = "8")]
    pub blocks: u64,
    #[prost(message, required, tag = "9")]
    pub atime: Time,
    #[prost(message, required, tag = "10")]
    pub mtime: Time,
    #[prost(message, required, tag = "11")]
    pub ctime: Time,
    /// True if `ctime` is so old that the next change must give another one. Only then may a client keep the content.
    #[prost(bool, tag = "12")]
    pub is_settled: bool,
}

/// A name in a folder.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Entry {
    #[prost(bytes = "vec", tag = "1")]
    pub name: Vec<u8>,
    #[prost(message, required, tag = "2")]
    pub attributes: Attributes,
}

/// As statfs(2).
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct Space {
    #[prost(uint64, tag = "1")]
    pub total_bytes: u64,
    #[prost(uint64, tag = "2")]
    pub free_bytes: u64,
    #[prost(uint64, tag = "3")]
    pub total_files: u64,
    #[prost(uint64, tag = "4")]
    pub free_files: u64,
}
