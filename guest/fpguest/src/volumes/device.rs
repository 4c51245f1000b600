//! The kernel's end of a mount: reads its requests, answers them, and invalidates its caches.

use std::{
    fs::File,
    io::{self, IoSlice},
    sync::Arc,
};

use bytes::Bytes;
use fp_guest::volume::{FileId, frame::MAX_DATA};
use fuse_backend_rs::abi::fuse_abi::{
    InHeader, Notify_Retrieve_Out, NotifyInvalEntryOut, NotifyInvalInodeOut, NotifyOpcode,
    OutHeader,
};
use rustix::io::{Errno, read, writev};
use vm_memory::ByteValued;

/// Room for the largest write and its headers.
const BUFFER_BYTES: usize = MAX_DATA + 4096;
/// Less data is copied, so that it does not keep a whole buffer.
const MIN_SHARED_BYTES: usize = 64 << 10;
/// Number of buffers that writes may keep.
const MAX_SHARED_BUFFERS: usize = 8;

/// Says who has made a request, and about which file.
pub type Caller = InHeader;

/// An open `/dev/fuse`.
#[derive(Debug)]
pub struct Device(pub File);

impl Device {
    pub fn answer(&self, caller: Caller, message: &impl ByteValued) {
        self.answer_bytes(caller, message.as_slice());
    }

    pub fn answer_bytes(&self, caller: Caller, bytes: &[u8]) {
        self.write(caller.unique, 0, bytes);
    }

    /// Answers with an error number, or with 0 for a success without a result.
    pub fn finish(&self, caller: Caller, errno: i32) {
        self.write(caller.unique, -errno, &[]);
    }

    pub fn expire_attributes(&self, file: FileId) {
        let message = NotifyInvalInodeOut {
            ino: file,
            off: -1,
            len: 0,
        };
        self.write(0, NotifyOpcode::InvalInode as i32, message.as_slice());
    }

    /// Writes dirty pages, and drops all. A `length` of 0 reaches to the end. Waits for other requests.
    pub fn purge_pages(&self, file: FileId, offset: u64, length: u32) {
        let message = NotifyInvalInodeOut {
            ino: file,
            off: offset as i64,
            len: length.into(),
        };
        self.write(0, NotifyOpcode::InvalInode as i32, message.as_slice());
    }

    /// Waits for other requests.
    pub fn purge_name(&self, folder: FileId, name: &[u8]) {
        let message = NotifyInvalEntryOut {
            parent: folder,
            namelen: name.len() as u32,
            padding: 0,
        };
        self.write(
            0,
            NotifyOpcode::InvalEntry as i32,
            &[message.as_slice(), name, &[0]].concat(),
        );
    }

    /// Makes the kernel send the request `NotifyReply` for `file`, behind all that it has queued. Returns `false` if it
    /// will not.
    pub fn request_echo(&self, file: FileId) -> bool {
        let message = Notify_Retrieve_Out {
            nodeid: file,
            ..Default::default()
        };
        self.try_write(0, NotifyOpcode::Retrieve as i32, message.as_slice())
            .is_ok()
    }

    fn write(&self, unique: u64, error: i32, body: &[u8]) {
        match self.try_write(unique, error, body) {
            // The request, the cached object or the mount is gone.
            Ok(_) | Err(Errno::NOENT | Errno::NODEV) => {}
            Err(error) => eprintln!("fpguest volumes: the kernel refuses a message: {error}"),
        }
    }

    fn try_write(&self, unique: u64, error: i32, body: &[u8]) -> Result<usize, Errno> {
        let len = (size_of::<OutHeader>() + body.len()) as u32;
        let header = OutHeader { len, error, unique };
        writev(
            &self.0,
            &[IoSlice::new(header.as_slice()), IoSlice::new(body)],
        )
    }
}

/// Reads requests into buffers that large writes keep until the server has answered.
#[derive(Default)]
pub struct Reader {
    buffers: Vec<Arc<Vec<u8>>>,
}

impl Reader {
    /// Returns `None` after the end of the mount.
    pub fn next(&mut self, device: &Device) -> io::Result<Option<(Caller, Arguments<'_>)>> {
        let free = self
            .buffers
            .iter()
            .position(|buffer| Arc::strong_count(buffer) == 1);
        let index = free.unwrap_or(self.buffers.len());
        if free.is_none() {
            self.buffers.push(Arc::new(vec![0; BUFFER_BYTES]));
        }

        let buffer = &mut self.buffers[index];
        let length = loop {
            match read(&device.0, &mut Arc::make_mut(buffer)[..]) {
                Err(Errno::INTR | Errno::NOENT) => {}
                Err(Errno::NODEV) => return Ok(None),
                length => break length?,
            }
        };

        let mut arguments = Arguments {
            rest: &buffer[..length],
            buffer: (index < MAX_SHARED_BUFFERS).then_some(&*buffer),
        };
        Ok(Some((arguments.take(), arguments)))
    }
}

/// The arguments of a request.
pub struct Arguments<'a> {
    rest: &'a [u8],
    buffer: Option<&'a Arc<Vec<u8>>>,
}

struct SharedBuffer(Arc<Vec<u8>>);

impl AsRef<[u8]> for SharedBuffer {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Arguments<'_> {
    /// Fields that an older kernel does not send are zero.
    pub fn take<T: ByteValued + Default>(&mut self) -> T {
        let (bytes, rest) = self.rest.split_at(size_of::<T>().min(self.rest.len()));
        self.rest = rest;

        let mut value = T::default();
        value.as_mut_slice()[..bytes.len()].copy_from_slice(bytes);
        value
    }

    pub fn name(&mut self) -> Vec<u8> {
        let mut parts = self.rest.splitn(2, |byte| *byte == 0);
        let name = parts.next().unwrap_or_default();
        self.rest = parts.next().unwrap_or_default();
        name.to_vec()
    }

    pub fn data(&self) -> Bytes {
        match self.buffer {
            Some(buffer) if self.rest.len() >= MIN_SHARED_BYTES => {
                Bytes::from_owner(SharedBuffer(Arc::clone(buffer))).slice_ref(self.rest)
            }
            _ => Bytes::copy_from_slice(self.rest),
        }
    }
}
