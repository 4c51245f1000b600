//! The files that the kernel knows, and what it may have cached of them.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    time::{Duration, Instant},
};

use bytes::Bytes;
use fp_guest::volume::{Attributes, FileId, LEASE, ROOT, Time};
use fuse_backend_rs::abi::fuse_abi::{Attr, AttrOut, EntryOut, WriteIn};

use super::{device::Caller, pages::Checksums};

/// For how long names and attributes are used without asking the server. Opening or locking a file always asks.
pub const CACHE_TIME: Duration = Duration::from_millis(250);
/// Tells programs how much to read and write at once.
const IO_BYTES: u32 = 128 << 10;
/// Longer paths are not checked.
const MAX_PATH_BYTES: usize = 4000;

/// Differs after a change of a file's content.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Stamp {
    size: u64,
    ctime: Time,
}

impl Stamp {
    pub fn of(attributes: &Attributes) -> Self {
        Self {
            size: attributes.size,
            ctime: attributes.ctime,
        }
    }

    /// Returns `None` if the next change could have the same stamp.
    pub fn settled(attributes: &Attributes) -> Option<Self> {
        attributes.is_settled.then(|| Self::of(attributes))
    }
}

/// A write that bypasses the kernel's cache, until the kernel has dropped the pages that lack its data.
#[derive(Debug)]
pub struct DirectWrite {
    pub caller: Caller,
    pub args: WriteIn,
    /// The bytes at `args.offset`. Empty until the server has confirmed the place of an append.
    pub data: Bytes,
}

impl DirectWrite {
    /// Returns the content of cached pages that begin at `offset`, with this write's data in it.
    pub fn applied_to(&self, offset: u64, pages: Bytes) -> Bytes {
        let start = offset.max(self.args.offset);
        let end = (offset + pages.len() as u64).min(self.args.offset + self.data.len() as u64);
        if start >= end {
            return pages;
        }

        let length = (end - start) as usize;
        let mut patched = pages.to_vec();
        patched[(start - offset) as usize..][..length]
            .copy_from_slice(&self.data[(start - self.args.offset) as usize..][..length]);
        patched.into()
    }
}

#[derive(Debug, Default)]
pub struct Node {
    /// Includes the effects of buffered requests, but not their times.
    pub attributes: Attributes,
    /// The kernel's pages are not older than this.
    pub content: Option<Stamp>,
    /// The attributes that the kernel has.
    pub shown: Stamp,
    /// The server's latest answer.
    pub reported: Stamp,
    /// Present once the file was opened in a way that allows a writable mapping.
    pub checksums: Option<Checksums>,
    /// The kernel locks a file during a write, so there is at most one.
    pub direct_write: Option<DirectWrite>,
    /// True if the server has confirmed a write since the last sync.
    pub is_unsynced: bool,
    /// True if the next sync must fail.
    pub has_lost_writes: bool,
    pub opens: u32,
    /// Number of open files that use the page cache.
    pub cached_opens: u32,
    /// Number of buffered requests without a reply.
    pub buffered: u32,
    /// True from the creation of the file until it is first closed.
    pub is_new: bool,
    /// Where the file was last found.
    pub folder: FileId,
    name: Vec<u8>,
    named_at: Option<Instant>,
    confirmed_at: Option<Instant>,
    /// The kernel's references.
    lookups: u64,
    /// For a folder that this client has created: the checksums of all names that it has put there.
    pub own_names: Option<BTreeSet<u32>>,
    pub leased_at: Option<Instant>,
}

pub struct Nodes {
    all: BTreeMap<FileId, Box<Node>>,
    /// The files whose attributes the kernel may still use, oldest first.
    recent: VecDeque<(Instant, FileId)>,
    /// Older attributes and leases are not used.
    trusted_since: Instant,
}

impl Nodes {
    pub fn new() -> Self {
        let root = Node {
            folder: ROOT,
            lookups: 1,
            ..Node::default()
        };
        Self {
            all: BTreeMap::from([(ROOT, Box::new(root))]),
            recent: VecDeque::new(),
            trusted_since: Instant::now(),
        }
    }

    /// Returns a file that the kernel refers to.
    pub fn get(&mut self, file: FileId) -> &mut Node {
        self.all.entry(file).or_default()
    }

    /// Returns a file unless the kernel has forgotten it.
    pub fn find(&mut self, file: FileId) -> Option<&mut Node> {
        self.all.get_mut(&file).map(Box::as_mut)
    }

    /// Returns `None` for a file that no mapping can have changed.
    pub fn checksums(&mut self, file: FileId) -> Option<&mut Checksums> {
        self.find(file)?.checksums.as_mut()
    }

    pub fn open_files(&self) -> Vec<FileId> {
        let open = self.all.iter().filter(|(_, node)| node.opens > 0);
        open.map(|(file, _)| *file).collect()
    }

    pub fn forget(&mut self, file: FileId, lookups: u64) {
        let node = self.get(file);
        node.lookups = node.lookups.saturating_sub(lookups);
        if node.lookups == 0 {
            self.all.remove(&file);
        }
    }

    /// Records attributes from the server, unless buffered requests have outdated them.
    pub fn confirm(&mut self, attributes: &Attributes) {
        let Some(node) = self.find(attributes.id) else {
            return;
        };
        node.reported = Stamp::of(attributes);
        if node.buffered == 0 {
            node.attributes = *attributes;
            node.confirmed_at = Some(Instant::now());
        }
    }

    /// Handles a server whose host may have crashed.
    pub fn lose_unsynced(&mut self) {
        for node in self.all.values_mut() {
            node.has_lost_writes |= node.is_unsynced;
        }
    }

    /// For how much longer a file's attributes are valid.
    pub fn time_left(&self, file: FileId) -> Duration {
        let node = self.all.get(&file).filter(|node| node.buffered == 0);
        self.remainder(node.and_then(|node| node.confirmed_at), CACHE_TIME)
    }

    /// Whether the answer to a request from this time may still be used.
    pub fn is_recent(&self, requested_at: Instant) -> bool {
        !self.remainder(Some(requested_at), CACHE_TIME).is_zero()
    }

    fn remainder(&self, since: Option<Instant>, period: Duration) -> Duration {
        let since = since.filter(|since| *since > self.trusted_since);
        since.map_or(Duration::ZERO, |since| {
            period.saturating_sub(since.elapsed())
        })
    }

    /// Makes the kernel's next question about any file reach the server.
    pub fn distrust(&mut self) {
        self.trusted_since = Instant::now();
    }

    /// Records that this client is about to create a name.
    pub fn claim(&mut self, folder: FileId, name: &[u8]) {
        if let Some(names) = &mut self.get(folder).own_names {
            names.insert(crc32fast::hash(name));
        }
    }

    /// Whether a lease proves that a name does not exist.
    pub fn is_absent(&self, folder: FileId, name: &[u8]) -> bool {
        self.all.get(&folder).is_some_and(|node| {
            node.own_names
                .as_ref()
                .is_some_and(|names| !names.contains(&crc32fast::hash(name)))
                && !self.remainder(node.leased_at, LEASE).is_zero()
        })
    }

    /// Returns the path by which the kernel may have found a file in its cache. Empty if there is none.
    pub fn cached_path(&self, mut file: FileId) -> Vec<u8> {
        let named_at = self.all.get(&file).and_then(|node| node.named_at);
        if named_at.is_none_or(|at| at.elapsed() > 2 * CACHE_TIME) {
            return Vec::new();
        }

        let mut names = Vec::new();
        let mut length = 0;
        while file != ROOT {
            // Renames by other guests can make these records form a cycle.
            let Some(node) = self
                .all
                .get(&file)
                .filter(|node| length + node.name.len() < MAX_PATH_BYTES)
            else {
                return Vec::new();
            };
            names.push(&node.name[..]);
            length += node.name.len() + 1;
            file = node.folder;
        }
        names.reverse();
        names.join(&b'/')
    }

    /// Describes a name for the kernel, which gets a reference to the file.
    pub fn show_entry(
        &mut self,
        folder: FileId,
        name: Vec<u8>,
        attributes: &Attributes,
    ) -> EntryOut {
        let node = self.get(attributes.id);
        node.lookups += 1;
        node.folder = folder;
        node.name = name;
        node.named_at = Some(Instant::now());
        self.confirm(attributes);

        let AttrOut {
            attr,
            attr_valid_nsec,
            ..
        } = self.show_attributes(attributes.id);
        EntryOut {
            nodeid: attributes.id,
            entry_valid_nsec: CACHE_TIME.subsec_nanos(),
            attr_valid_nsec,
            attr,
            ..EntryOut::default()
        }
    }

    pub fn show_attributes(&mut self, file: FileId) -> AttrOut {
        let now = Instant::now();
        self.drop_expired(now);
        self.recent.push_back((now, file));

        let attr_valid_nsec = self.time_left(file).subsec_nanos();
        let node = self.get(file);
        node.shown = Stamp::of(&node.attributes);
        AttrOut {
            attr_valid_nsec,
            attr: for_kernel(&node.attributes),
            ..AttrOut::default()
        }
    }

    fn drop_expired(&mut self, now: Instant) {
        while self
            .recent
            .pop_front_if(|(at, _)| now - *at > 2 * CACHE_TIME)
            .is_some()
        {}
    }

    /// Returns the files that were shown since the last call, and may still be cached.
    pub fn take_recent(&mut self) -> BTreeSet<FileId> {
        self.drop_expired(Instant::now());
        self.recent.drain(..).map(|(_, file)| file).collect()
    }

    /// Returns a file's name if no program would notice that the kernel drops it.
    pub fn unused_name(&self, file: FileId) -> Option<(FileId, Vec<u8>)> {
        let node = self.all.get(&file)?;
        let is_folder = node.attributes.mode & libc::S_IFMT == libc::S_IFDIR;
        (node.opens == 0 && !is_folder).then(|| (node.folder, node.name.clone()))
    }
}

fn for_kernel(file: &Attributes) -> Attr {
    Attr {
        ino: file.id,
        size: file.size,
        blocks: file.blocks,
        atime: file.atime.seconds as u64,
        mtime: file.mtime.seconds as u64,
        ctime: file.ctime.seconds as u64,
        atimensec: file.atime.nanoseconds,
        mtimensec: file.mtime.nanoseconds,
        ctimensec: file.ctime.nanoseconds,
        mode: file.mode,
        nlink: file.links,
        uid: file.uid,
        gid: file.gid,
        rdev: file.device,
        blksize: IO_BYTES,
        flags: 0,
    }
}
