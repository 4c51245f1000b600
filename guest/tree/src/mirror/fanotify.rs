//! Asks the kernel which processes read and write certain files: see fanotify(7). All unsafe code of this crate is here.

use std::{
    ffi::{CString, c_int},
    fs::File,
    io::{self, Read as _},
    os::fd::{AsFd as _, AsRawFd as _, BorrowedFd, FromRawFd as _},
};

/// The last two report a file that is deleted, moved, or replaced by a rename.
const WRITES: u64 = libc::FAN_MODIFY | libc::FAN_DELETE_SELF | libc::FAN_MOVE_SELF;
/// A `struct file_handle` has its length, its type, and then this many bytes at most.
const MAX_HANDLE: usize = 128;
const HANDLE_HEADER: usize = 8;

/// The bytes of a `struct file_handle`.
pub type FileId = Vec<u8>;

/// What one process has done to one file. The kernel merges such events.
pub struct Access {
    pub reads: bool,
    pub writes: bool,
}

pub struct Fanotify(File);

impl Fanotify {
    pub fn new() -> io::Result<Self> {
        let flags = libc::FAN_CLOEXEC
            | libc::FAN_NONBLOCK
            | libc::FAN_REPORT_FID
            | libc::FAN_UNLIMITED_MARKS
            | libc::FAN_UNLIMITED_QUEUE;
        // SAFETY: the call takes only numbers.
        let fd = check(unsafe { libc::fanotify_init(flags, 0) })?;
        // SAFETY: the descriptor is new, so nothing else owns it.
        Ok(Self(unsafe { File::from_raw_fd(fd) }))
    }

    pub fn fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }

    /// Watches the file that has `name` now, whatever its later names are.
    pub fn watch(&self, directory: &File, name: &[u8]) -> io::Result<FileId> {
        let name = CString::new(name)?;
        let directory = directory.as_raw_fd();
        let flags = libc::FAN_MARK_ADD | libc::FAN_MARK_DONT_FOLLOW;
        let events = libc::FAN_ACCESS | WRITES;
        // SAFETY: the name ends with NUL.
        check(unsafe {
            libc::fanotify_mark(self.0.as_raw_fd(), flags, events, directory, name.as_ptr())
        })?;

        let mut handle = [0; HANDLE_HEADER + MAX_HANDLE];
        handle[..4].copy_from_slice(&(MAX_HANDLE as u32).to_ne_bytes());
        let mut mount: c_int = 0;
        // SAFETY: the name ends with NUL, and the handle has as much room as its first field says.
        check(unsafe {
            let call = libc::SYS_name_to_handle_at;
            libc::syscall(
                call,
                directory,
                name.as_ptr(),
                handle.as_mut_ptr(),
                &raw mut mount,
                0,
            ) as c_int
        })?;
        Ok(file_id(&handle).ok_or(io::ErrorKind::InvalidData)?.to_vec())
    }

    /// Empties the kernel's queue, and passes on the file, the process and the access of each event.
    pub fn read(&self, mut note: impl FnMut(&[u8], u32, Access)) -> io::Result<()> {
        // An event has its length, its mask at byte 8, its process at 20, and the file's handle at 36.
        let mut parse = |event: &[u8]| {
            let mask = u64::from_ne_bytes(*event.get(8..)?.first_chunk()?);
            let access = Access {
                reads: mask & libc::FAN_ACCESS != 0,
                writes: mask & WRITES != 0,
            };
            note(
                file_id(event.get(36..)?)?,
                number(event.get(20..)?)?,
                access,
            );
            number(event)
        };

        let mut buffer = [0; 16 << 10];
        loop {
            let mut rest = match (&self.0).read(&mut buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Ok(()),
                length => &buffer[..length?],
            };
            while !rest.is_empty() {
                let next = parse(rest).and_then(|length| rest.get(length as usize..));
                rest = next.ok_or(io::ErrorKind::InvalidData)?;
            }
        }
    }
}

fn file_id(handle: &[u8]) -> Option<&[u8]> {
    handle.get(..HANDLE_HEADER + number(handle)? as usize)
}

fn number(bytes: &[u8]) -> Option<u32> {
    bytes.first_chunk().copied().map(u32::from_ne_bytes)
}

fn check(result: c_int) -> io::Result<c_int> {
    if result < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(result)
}
