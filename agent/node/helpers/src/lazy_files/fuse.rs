//! The FUSE file system that shows files while they are being downloaded: one folder of read-only files. Both sides of
//! the page server share this state.

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs::File,
    io,
    ops::Range,
    os::unix::fs::FileExt as _,
    sync::{Arc, mpsc::Sender},
    time::{Duration, Instant, SystemTime},
};

use fuser::{
    Errno, FileAttr, FileHandle, FileType, Filesystem, FopenFlags, Generation, INodeNo,
    KernelConfig, LockOwner, OpenFlags, ReplyAttr, ReplyData, ReplyEmpty, ReplyEntry, ReplyOpen,
    Request,
};
use parking_lot::{Mutex, MutexGuard};

use super::{
    pages::{Pages, Stage, Turn},
    wire::{PartialFile, ToAgent},
};
use crate::log::say;

/// First inode number of a file. The folder has inode 1. Inode numbers are never reused.
const FIRST: u64 = 2;
/// How long the kernel may cache a file's name: not at all. A file that was removed and is downloaded again has the
/// same name but another inode.
const NAME_TTL: Duration = Duration::ZERO;
/// How long the kernel may cache a file's size and permissions, which never change.
const ATTRIBUTES_TTL: Duration = Duration::from_secs(24 * 60 * 60);
/// How long a finished file stays visible: a process that followed the link here may be about to open the file.
const LINGERS: Duration = Duration::from_secs(10);

/// Maximum number of reads that the kernel sends at once. With the default of 16, a few guests that wait for a slow
/// source would block all others, even those whose pages are here.
const MAX_READS: u16 = 8192;

/// A file in the FUSE folder.
#[derive(Debug)]
struct Shown {
    name: String,
    part: Arc<File>,
    attributes: FileAttr,
    pages: Pages<ReplyData>,
    opens: u64,
    ended: Option<Instant>,
}

/// All files in the folder, and the channel to the agent.
#[derive(Debug, Default)]
pub struct FuseFiles {
    shown: BTreeMap<u64, Shown>,
    last: u64,
    agent: Option<Sender<ToAgent>>,
    closed: bool,
}

/// The files, shared by the side that answers the kernel and the side that talks to the agent.
#[derive(Debug, Clone, Default)]
pub struct Shared(Arc<Mutex<FuseFiles>>);

impl Shared {
    /// Locks the files.
    pub fn files(&self) -> MutexGuard<'_, FuseFiles> {
        self.0.lock()
    }
}

impl FuseFiles {
    /// Adds a file of which no page has arrived yet. Only `group` may read it, or only root if `group` is `None`.
    pub fn show(&mut self, name: String, part: File, size: u64, group: Option<u32>) {
        let ino = self.last.max(FIRST - 1) + 1;
        self.last = ino;
        let shown = Shown {
            name,
            part: Arc::new(part),
            attributes: attributes(ino, FileType::RegularFile, size, group),
            pages: Pages::none(size),
            opens: 0,
            ended: None,
        };
        self.shown.insert(ino, shown);
    }

    /// The newest file with this name.
    fn named(&mut self, name: &str) -> Option<&mut Shown> {
        let mut shown = self.shown.values_mut().rev();
        shown.find(|shown| shown.name == name)
    }

    /// Records that `bytes` of the file have arrived, and answers readers that waited for them.
    pub fn came(&mut self, name: &str, bytes: Range<u64>) {
        if let Some(shown) = self.named(name) {
            let turns = shown.pages.came(bytes);
            answer(&shown.part, turns);
        }
    }

    /// Ends the download of a file, which is complete or given up, and answers the remaining readers.
    pub fn end(&mut self, name: &str, stage: Stage) {
        if let Some(shown) = self.named(name) {
            shown.ended = Some(Instant::now());
            let turns = shown.pages.end(stage);
            answer(&shown.part, turns);
        }
    }

    /// Connects to an agent, and first sends it the state of all unfinished files. Returns `false` if the server is
    /// ending.
    pub fn connect(&mut self, agent: Sender<ToAgent>) -> bool {
        if self.closed {
            return false;
        }
        self.agent = Some(agent);

        let coming = self.shown.values();
        let coming = coming.filter(|shown| shown.pages.stage() == Stage::Coming);
        let files = coming
            .map(|shown| PartialFile {
                file: shown.name.clone(),
                size: shown.attributes.size,
                lacking: pairs(shown.pages.lacking()),
                wanted: pairs(shown.pages.wanted()),
            })
            .collect();
        self.say(ToAgent::Shows { files });
        true
    }

    /// Accepts no more agents, because the server is ending.
    pub fn close(&mut self) {
        self.closed = true;
    }

    /// Disconnects the agent.
    pub fn disconnect(&mut self) {
        self.agent = None;
    }

    /// Sends a message to the agent, if one is connected. A later agent gets the state of all files when it connects.
    pub fn say(&mut self, message: ToAgent) {
        if let Some(agent) = &self.agent
            && agent.send(message).is_err()
        {
            self.agent = None;
        }
    }

    /// Removes finished files that no process uses any more. Returns `true` if the server can end: no agent is
    /// connected and no file is open. Without an agent, no process starts to use a file, and no pages arrive.
    pub fn tidy(&mut self) -> bool {
        self.shown.retain(|_, shown| {
            shown.opens > 0 || shown.ended.is_none_or(|at| at.elapsed() <= LINGERS)
        });
        self.agent.is_none() && self.shown.values().all(|shown| shown.opens == 0)
    }
}

/// Answers the readers whose wait is over.
fn answer(part: &File, turns: Vec<Turn<ReplyData>>) {
    for turn in turns {
        match turn {
            Turn::Read(bytes, reply) => read(part, bytes, reply),
            Turn::Fail(reply) => reply.error(Errno::EIO),
            // These readers keep waiting.
            Turn::Wait(_) => {}
        }
    }
}

fn pairs(ranges: Vec<Range<u64>>) -> Vec<(u64, u64)> {
    ranges
        .into_iter()
        .map(|range| (range.start, range.end))
        .collect()
}

fn read(part: &File, bytes: Range<u64>, reply: ReplyData) {
    let mut buffer = vec![0; (bytes.end - bytes.start) as usize];
    match part.read_exact_at(&mut buffer, bytes.start) {
        Ok(()) => reply.data(&buffer),
        Err(error) => {
            say(format_args!("cannot read a partial file: {error}"));
            reply.error(Errno::EIO);
        }
    }
}

fn attributes(ino: u64, kind: FileType, size: u64, group: Option<u32>) -> FileAttr {
    let then = SystemTime::UNIX_EPOCH;
    FileAttr {
        ino: INodeNo(ino),
        size,
        blocks: size.div_ceil(512),
        atime: then,
        mtime: then,
        ctime: then,
        crtime: then,
        kind,
        perm: match (kind, group) {
            (FileType::Directory, _) => 0o711,
            (_, Some(_)) => 0o440,
            (_, None) => 0o400,
        },
        nlink: 1,
        uid: 0,
        gid: group.unwrap_or(0),
        rdev: 0,
        blksize: 4096,
        flags: 0,
    }
}

/// The side that answers the kernel's FUSE requests.
#[derive(Debug)]
pub struct Folder(pub Shared);

impl Filesystem for Folder {
    fn init(&mut self, _req: &Request, config: &mut KernelConfig) -> io::Result<()> {
        config
            .set_max_background(MAX_READS)
            .map_err(|_| io::ErrorKind::InvalidInput)?;
        Ok(())
    }

    fn lookup(&self, _req: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let mut files = self.0.files();
        let named = if parent == INodeNo::ROOT {
            name.to_str()
        } else {
            None
        };
        match named.and_then(|name| files.named(name)) {
            Some(shown) => {
                reply.entry_with_ttls(&ATTRIBUTES_TTL, &NAME_TTL, &shown.attributes, Generation(0))
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn getattr(&self, _req: &Request, ino: INodeNo, _fh: Option<FileHandle>, reply: ReplyAttr) {
        if ino == INodeNo::ROOT {
            let folder = attributes(ino.0, FileType::Directory, 0, None);
            return reply.attr(&ATTRIBUTES_TTL, &folder);
        }
        match self.0.files().shown.get(&ino.0) {
            Some(shown) => reply.attr(&ATTRIBUTES_TTL, &shown.attributes),
            None => reply.error(Errno::ENOENT),
        }
    }

    fn open(
        &self,
        _req: &Request,
        ino: INodeNo,
        _flags: OpenFlags,
        _kill_suid_gid: bool,
        reply: ReplyOpen,
    ) {
        match self.0.files().shown.get_mut(&ino.0) {
            Some(shown) => {
                shown.opens += 1;
                // Pages that one process has read stay in the page cache for later readers.
                reply.opened(FileHandle(ino.0), FopenFlags::FOPEN_KEEP_CACHE);
            }
            None => reply.error(Errno::ENOENT),
        }
    }

    fn read(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        offset: u64,
        size: u32,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let mut files = self.0.files();
        let Some(shown) = files.shown.get_mut(&ino.0) else {
            return reply.error(Errno::ENOENT);
        };
        let part = Arc::clone(&shown.part);
        match shown.pages.read(offset..offset + u64::from(size), reply) {
            Turn::Wait(lacking) => {
                let file = shown.name.clone();
                for range in lacking {
                    files.say(ToAgent::Wanted {
                        file: file.clone(),
                        from: range.start,
                        to: range.end,
                    });
                }
            }
            turn => {
                drop(files);
                answer(&part, vec![turn]);
            }
        }
    }

    fn flush(
        &self,
        _req: &Request,
        _ino: INodeNo,
        _fh: FileHandle,
        _lock_owner: LockOwner,
        reply: ReplyEmpty,
    ) {
        reply.ok();
    }

    fn release(
        &self,
        _req: &Request,
        ino: INodeNo,
        _fh: FileHandle,
        _flags: OpenFlags,
        _lock_owner: Option<LockOwner>,
        _flush: bool,
        reply: ReplyEmpty,
    ) {
        if let Some(shown) = self.0.files().shown.get_mut(&ino.0) {
            shown.opens -= 1;
        }
        reply.ok();
    }
}

/// Unmounts everything at `folder`: a page server that was killed leaves its mount behind.
pub fn detach(folder: &std::path::Path) -> io::Result<()> {
    use rustix::{
        io::Errno,
        mount::{UnmountFlags, unmount},
    };
    loop {
        match unmount(folder, UnmountFlags::DETACH) {
            Ok(()) => {}
            // Nothing is mounted there.
            Err(Errno::INVAL | Errno::NOENT) => return Ok(()),
            // Nothing can have been mounted.
            Err(Errno::PERM) if !os::privileges::Privilege::SysAdmin.is_held() => return Ok(()),
            Err(error) => return Err(error.into()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{process::Command, sync::mpsc::channel, thread::sleep};

    use fuser::{Config, Session};
    use os::process::{ThreadState, threads};

    use super::*;

    const PAGE: u64 = 4096;
    const TIMEOUT: Duration = Duration::from_secs(60);

    /// Returns the state of a process with one thread, as soon as that has left the run queue.
    fn state_at_rest(pid: u32) -> ThreadState {
        let deadline = Instant::now() + TIMEOUT;
        loop {
            let state = threads(pid).unwrap()[&pid].state;
            let is_queued = matches!(state, ThreadState::Runnable | ThreadState::Unknown);
            if !is_queued || Instant::now() > deadline {
                return state;
            }
            sleep(Duration::from_millis(1));
        }
    }

    #[test]
    fn a_reader_of_a_missing_page_does_not_look_idle() {
        let part = tempfile::tempfile().unwrap();
        part.set_len(PAGE).unwrap();
        let (agent, messages) = channel();
        let shared = Shared::default();
        shared.files().connect(agent);
        shared.files().show("base".to_owned(), part, PAGE, None);

        let folder = tempfile::tempdir().unwrap();
        let session = Session::new(Folder(shared.clone()), folder.path(), &Config::default());
        let _mount = session.unwrap().spawn().unwrap();

        // A direct read waits as a page fault does once Linux has given up reading ahead.
        let mut reader = Command::new("dd")
            .arg(format!("if={}/base", folder.path().display()))
            .arg(format!("bs={PAGE}"))
            .args(["of=/dev/null", "iflag=direct", "count=1", "status=none"])
            .spawn()
            .unwrap();
        let next_message = || messages.recv_timeout(TIMEOUT).unwrap();
        assert!(matches!(next_message(), ToAgent::Shows { .. }));
        assert!(matches!(next_message(), ToAgent::Wanted { .. }));
        let state = state_at_rest(reader.id());

        shared.files().came("base", 0..PAGE);
        assert!(reader.wait().unwrap().success());
        assert_eq!(state, ThreadState::WaitsForFile);
    }
}
