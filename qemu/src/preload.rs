//! Requests to the library that is preloaded into QEMU (`preload/guest_memory.c`): map the files of a snapshot as guest
//! memory, seal shared memory, limit it, report the memory that the guest has freed, and lend files.
//!
//! All functions block. The answers are untrusted, since a guest may control the process. They affect only the VM's own
//! snapshots.

mod protocol;
#[cfg(test)]
mod tests;

use std::{
    fs::{self, File},
    io::{self, IoSlice, IoSliceMut, Read as _, Write as _},
    mem::MaybeUninit,
    ops::Range,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd, RawFd},
        unix::net::UnixStream,
    },
    path::Path,
    time::Duration,
};

use os::{PAGE, privileges::Privilege};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

pub use self::protocol::{BLOCK_PAGES, LATE_HUGE_PAGES_VARIABLE, VARIABLE, VERSION};
use self::protocol::{FREED, MAX_FILES, NEWLY_FREED, NO_FILE, REUSABLE, SINGLE_USE};
use crate::{
    layout::VmDir,
    loan::Loan,
    memory_map::{self, MemoryMap},
    page_set::push,
    stream::PagesInStream,
};

const _: () = assert!(memory_map::MAX_FILES <= MAX_FILES);

/// Name of the library's socket in the VM's folder.
pub const SOCKET: &str = "memory";

/// How long the library may take to answer.
const TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Clone, Copy)]
#[repr(u32)]
enum Operation {
    Status = protocol::STATUS,
    TakeStatus = protocol::TAKE_STATUS,
    Map = protocol::MAP,
    Seal = protocol::SEAL,
    Overlay = protocol::OVERLAY,
    GetVersion = protocol::GET_VERSION,
    PopulateRead = protocol::POPULATE_READ,
    PopulateWrite = protocol::POPULATE_WRITE,
    SetLimit = protocol::SET_LIMIT,
    LoadLimit = protocol::LOAD_LIMIT,
    Lend = protocol::LEND,
    FreezeClock = protocol::FREEZE_CLOCK,
    HandOver = protocol::HAND_OVER,
    ServeForks = protocol::SERVE_FORKS,
    Thaw = protocol::THAW,
}

/// A descriptor that a process can hand over.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Descriptor {
    /// Its `/proc/PID/mem`.
    Memory,
    /// Its `/proc/PID/pagemap`.
    Pagemap,
    Userfaultfd,
    Number(RawFd),
}

/// What a guest will do with a page.
#[derive(Debug, Clone, Copy)]
pub enum Access {
    Read,
    Write,
}

/// Returns the value of [`VARIABLE`]. `socket` and `shared` are numbers of descriptors in the QEMU process.
pub fn settings(memory_bytes: u64, socket: RawFd, shared: Option<RawFd>) -> String {
    format!("{memory_bytes} {socket} {}", shared.unwrap_or(-1))
}

/// Returns the number of the descriptor of a process's shared memory. `None` if it was not started with shared memory.
pub fn shared_descriptor(pid: u32) -> io::Result<Option<RawFd>> {
    // Without this privilege, the agent cannot read a process's environment, and starts no process with shared memory.
    if !Privilege::SysPtrace.is_held() {
        return Ok(None);
    }

    let environment = fs::read(format!("/proc/{pid}/environ"))?;
    let environment = String::from_utf8_lossy(&environment);
    let mut variables = environment.split('\0');
    let settings = variables.find_map(|variable| variable.strip_prefix(VARIABLE));
    let number = settings.and_then(|settings| settings.rsplit(' ').next()?.parse::<RawFd>().ok());
    Ok(number.filter(|number| *number >= 0))
}

/// The state of a guest's memory.
#[derive(Debug)]
pub struct Status {
    /// Whether the guest writes to its shared memory. False once that is sealed.
    pub is_shared: bool,
    blocks: Vec<u8>,
}

impl Status {
    /// Pages that the guest has freed since its memory was mapped or sealed. It may have used them again.
    pub fn freed(&self) -> Vec<Range<u32>> {
        self.pages_with(FREED)
    }

    /// Pages that the guest has freed since the previous [`Library::take_status`].
    pub fn newly_freed(&self) -> Vec<Range<u32>> {
        self.pages_with(NEWLY_FREED)
    }

    fn pages_with(&self, flag: u8) -> Vec<Range<u32>> {
        let mut runs = Vec::new();
        for (block, state) in (0..).zip(&self.blocks) {
            if state & flag != 0 {
                push(&mut runs, block * BLOCK_PAGES..(block + 1) * BLOCK_PAGES);
            }
        }
        runs
    }
}

/// The library in one QEMU process.
#[derive(Debug, Clone)]
pub struct Library {
    dir: VmDir,
    pages: u32,
}

impl Library {
    /// `dir` is the VM's folder, and `memory_bytes` the size of its memory.
    pub fn new(dir: VmDir, memory_bytes: u64) -> Self {
        let pages = (memory_bytes / PAGE as u64) as u32;
        Self { dir, pages }
    }

    /// Returns the version of the library's protocol. It differs from [`VERSION`] if another release has started the
    /// process.
    pub fn version(&self) -> io::Result<u32> {
        let (_, mut socket) = self.call(Operation::GetVersion, Vec::new(), &[])?;
        let mut version = [0; 4];
        socket.read_exact(&mut version)?;
        Ok(u32::from_ne_bytes(version))
    }

    /// Returns the state of the memory.
    pub fn status(&self) -> io::Result<Status> {
        self.read_status(Operation::Status)
    }

    /// Like [`Self::status`], and starts the list of newly freed pages again.
    pub fn take_status(&self) -> io::Result<Status> {
        self.read_status(Operation::TakeStatus)
    }

    /// Replaces the memory by private mappings. `files` are those of `map`, in its order.
    pub fn map(&self, map: &MemoryMap, files: &[File]) -> io::Result<()> {
        let extents = map.extents().iter().filter_map(|extent| {
            let source = extent.source?;
            let pages = &extent.pages;
            Some([
                pages.start,
                pages.end - pages.start,
                source.file,
                source.page,
            ])
        });
        let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
        self.call(Operation::Map, extents.collect(), &files)
            .map(drop)
    }

    /// Replaces runs by private mappings of `file`. Each comes with its first page in the file. The guest must be
    /// paused.
    pub fn overlay(&self, file: &File, runs: &[(Range<u32>, u32)]) -> io::Result<()> {
        self.call(Operation::Overlay, placed_extents(runs), &[file.as_fd()])
            .map(drop)
    }

    /// Takes the page faults for runs ahead, also those of KVM. Each run comes with its first physical page in the
    /// guest. `vcpu` is one of the process's processors. The guest must be paused.
    pub fn populate(
        &self,
        access: Access,
        runs: &[(Range<u32>, u32)],
        vcpu: Option<BorrowedFd<'_>>,
    ) -> io::Result<()> {
        let operation = match access {
            Access::Read => Operation::PopulateRead,
            Access::Write => Operation::PopulateWrite,
        };
        self.call(operation, placed_extents(runs), vcpu.as_slice())
            .map(drop)
    }

    /// Turns shared memory into a private mapping of the same file, which then never changes. The guest must be paused.
    /// `file` is open for reading only. Its `holes` become anonymous memory.
    pub fn seal(&self, file: &File, holes: &[Range<u32>]) -> io::Result<()> {
        let holes = holes
            .iter()
            .map(|hole| [hole.start, hole.end - hole.start, NO_FILE, 0]);
        self.call(Operation::Seal, holes.collect(), &[file.as_fd()])
            .map(drop)
    }

    /// Frees the pages from `limit` on, and protects them against writes, except for those in `window`. Stores `limit`
    /// and `note` in the first page of `window`, which the guest can only read.
    pub fn set_limit(&self, window: Range<u32>, [limit, note]: [u32; 2]) -> io::Result<()> {
        let request = [window.start, window.end - window.start, limit, note];
        self.call(Operation::SetLimit, vec![request], &[]).map(drop)
    }

    /// Enforces the limit that [`Self::set_limit`] has stored, also in the process of a snapshot's VM. Returns the
    /// stored words.
    pub fn load_limit(&self, window: Range<u32>) -> io::Result<[u32; 2]> {
        let request = [window.start, window.end - window.start, 0, 0];
        let (_, mut socket) = self.call(Operation::LoadLimit, vec![request], &[])?;

        let mut words = [[0; 4]; 2];
        socket.read_exact(words.as_flattened_mut())?;
        Ok(words.map(u32::from_ne_bytes))
    }

    /// Makes captures save this kvmclock, until the guest runs. Call this only before it first does.
    pub fn freeze_clock(&self, nanoseconds: u64) -> io::Result<()> {
        let request = [nanoseconds as u32, (nanoseconds >> 32) as u32, 0, 0];
        self.call(Operation::FreezeClock, vec![request], &[])
            .map(drop)
    }

    /// Makes a [fork server](crate::fork_server) that reads its requests from `socket`. The guest must be paused. Returns
    /// false if a thread of QEMU did not come to rest.
    pub(crate) fn serve_forks(&self, socket: OwnedFd) -> io::Result<bool> {
        match self.call(Operation::ServeForks, Vec::new(), &[socket.as_fd()]) {
            Err(error) if error.raw_os_error() == Some(libc::EBUSY) => Ok(false),
            answer => answer.map(|_| true),
        }
    }

    /// Gives a fork server's copy the `pages` of its stream, and lets QEMU continue. The connections that wait at the
    /// sockets with the numbers `continued` replace the parent's.
    pub(crate) fn thaw(
        &self,
        stream: &File,
        pages: PagesInStream,
        continued: Range<RawFd>,
    ) -> io::Result<()> {
        let listeners = continued.map(|number| 1 << number).sum();
        let request = [
            pages.offset as u32,
            (pages.offset >> 32) as u32,
            pages.count,
            listeners,
        ];
        self.call(Operation::Thaw, vec![request], &[stream.as_fd()])
            .map(drop)
    }

    /// Replaces the files that the process can open. `data` is the data directory.
    pub(crate) fn lend(&self, data: &Path, loans: &[Loan]) -> io::Result<()> {
        let socket = self.connect()?;
        send_loans(&socket, data, loans)?;
        receive(socket).map(drop)
    }

    /// Asks for a copy of a descriptor. Returns `None` if the process has no such descriptor, or was not started to hand
    /// any over. The caller must check what it gets.
    pub(crate) fn hand_over(&self, descriptor: Descriptor) -> io::Result<Option<OwnedFd>> {
        let name = match descriptor {
            Descriptor::Memory => protocol::OWN_MEMORY,
            Descriptor::Pagemap => protocol::OWN_PAGEMAP,
            Descriptor::Userfaultfd => protocol::OWN_USERFAULTFD,
            Descriptor::Number(number) => number.cast_unsigned(),
        };

        let socket = self.connect()?;
        send(&socket, Operation::HandOver, &[name, 0, 0, 0], &[])?;
        receive_descriptor(&socket).map_err(explain_silence)
    }

    /// Like [`Self::hand_over`], for a descriptor that the process must have.
    pub(crate) fn demand(&self, descriptor: Descriptor) -> io::Result<OwnedFd> {
        self.hand_over(descriptor)?.ok_or_else(|| {
            io::Error::new(
                io::ErrorKind::PermissionDenied,
                "this QEMU process needs an agent with CAP_SYS_PTRACE; grant that, or restart the VM",
            )
        })
    }

    fn read_status(&self, operation: Operation) -> io::Result<Status> {
        let (is_shared, mut socket) = self.call(operation, Vec::new(), &[])?;
        let mut blocks = vec![0; self.pages.div_ceil(BLOCK_PAGES) as usize];
        socket.read_exact(&mut blocks)?;
        // Only whole blocks are freed.
        blocks.truncate((self.pages / BLOCK_PAGES) as usize);
        Ok(Status { is_shared, blocks })
    }

    /// Sends a request. Returns whether the memory is shared, and the connection with the rest of the answer.
    fn call(
        &self,
        operation: Operation,
        extents: Vec<[u32; 4]>,
        files: &[BorrowedFd<'_>],
    ) -> io::Result<(bool, UnixStream)> {
        let socket = self.connect()?;
        send(&socket, operation, extents.as_flattened(), files)?;
        receive(socket)
    }

    fn connect(&self) -> io::Result<UnixStream> {
        let socket = UnixStream::connect(self.dir.socket(SOCKET)?.path())?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        Ok(socket)
    }
}

/// Opens the files of `loans`, and sends them to a library. `data` is the data directory.
pub(crate) fn send_loans(socket: &UnixStream, data: &Path, loans: &[Loan]) -> io::Result<()> {
    let mut files = Vec::new();
    let mut paths = Vec::new();
    for loan in loans {
        files.push(loan.open(data)?);
        paths.push(if loan.is_reusable {
            REUSABLE
        } else {
            SINGLE_USE
        });
        paths.extend_from_slice(loan.path.as_bytes());
        paths.push(0);
    }

    // The paths take the place of extents.
    paths.resize(paths.len().next_multiple_of(size_of::<[u32; 4]>()), 0);
    let words = paths.as_chunks().0.iter().copied().map(u32::from_ne_bytes);
    let files: Vec<_> = files.iter().map(AsFd::as_fd).collect();
    send(socket, Operation::Lend, &words.collect::<Vec<_>>(), &files)
}

/// Sends a request. `extents` has four words for each extent.
fn send(
    mut socket: &UnixStream,
    operation: Operation,
    extents: &[u32],
    files: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let head = [operation as u32, extents.len() as u32 / 4];
    let words = head.iter().chain(extents);
    let request: Vec<u8> = words.flat_map(|word| word.to_ne_bytes()).collect();

    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_FILES))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::Error::other("a request has too many files"));
    }

    let parts = [IoSlice::new(&request)];
    let sent = sendmsg(socket, &parts, &mut control, SendFlags::NOSIGNAL)?;
    socket.write_all(&request[sent..])
}

/// Reads the start of an answer. Returns whether the memory is shared, and the connection with the rest.
fn receive(mut socket: UnixStream) -> io::Result<(bool, UnixStream)> {
    let mut answer = [[0; 4]; 2];
    socket
        .read_exact(answer.as_flattened_mut())
        .map_err(explain_silence)?;

    match answer.map(i32::from_ne_bytes) {
        [0, is_shared] => Ok((is_shared != 0, socket)),
        [error, _] => Err(io::Error::from_raw_os_error(error)),
    }
}

/// Reads an answer, and returns the descriptor that is attached to it.
fn receive_descriptor(socket: &UnixStream) -> io::Result<Option<OwnedFd>> {
    let mut answer = [0; size_of::<[i32; 2]>()];
    let mut parts = [IoSliceMut::new(&mut answer)];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);

    let received = rustix::io::retry_on_intr(|| {
        recvmsg(socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC)
    })?;
    if received.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    Ok(control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    }))
}

/// Returns extents that refer to a request's only descriptor.
fn placed_extents(runs: &[(Range<u32>, u32)]) -> Vec<[u32; 4]> {
    runs.iter()
        .map(|(run, place)| [run.start, run.end - run.start, 0, *place])
        .collect()
}

fn explain_silence(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::WouldBlock => io::Error::new(
            io::ErrorKind::TimedOut,
            "QEMU did not answer a request to its preloaded library",
        ),
        _ => error,
    }
}
