//! The process of one fork server, and the requests to it. A guest may control it, so nothing that it says is trusted.

use std::{
    io::{self, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{AsFd, OwnedFd},
    sync::Arc,
    time::Duration,
};

use os::{process::Process, sys::spawn::Spawn};
use rustix::net::{
    AddressFamily, RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SocketFlags, SocketType,
    recvmsg, socketpair,
    sockopt::{Timeout, set_socket_passcred, set_socket_timeout},
};
use tokio_util::sync::DropGuard;

use crate::{
    hardware::Hardware, names::StreamName, spec::DiskNode, stream::PagesInStream, zygote::request,
};

/// How long a fork server, or a new copy, may take to answer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// For whom a capture makes a fork server.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedFor {
    pub owner: String,
    /// The id of the snapshot, with which the fork server ends.
    pub snapshot: String,
    pub purpose: Purpose,
}

/// What a snapshot was captured for. This decides how long its fork server stays.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Purpose {
    /// It may be forked many times.
    Snapshot,
    /// It has its forks already. Only a reset needs it again.
    Fork,
    /// It is resumed once, and was meant to free memory.
    Suspension,
}

/// What a fork server, and so each new copy, has of the captured machine.
#[derive(Debug, Clone)]
pub(crate) struct Captured {
    pub stream: StreamName,
    pub pages: PagesInStream,
    /// See [`crate::record::VmRecord::copyable_as`].
    pub build: String,
    /// The user id of the process, and the group id of its lineage.
    pub user: Option<(u32, u32)>,
    pub hardware: Hardware,
    pub disk_bytes: u64,
    /// The read-only nodes of the disk, newest first.
    pub frozen: Vec<DiskNode>,
    /// The block nodes of the parent's overlays, which are still empty.
    pub overlays: Vec<String>,
    /// Whether the parent may have had files on its disk for layers, or limits on its disks.
    pub has_layer_files: bool,
    pub has_disk_rates: bool,
}

/// The fork server of a snapshot.
#[derive(Debug)]
pub struct ForkServer {
    pub(crate) served_for: ServedFor,
    pub(crate) captured: Captured,
    pub(crate) started: StartedServer,
}

/// The process of a fork server. It ends when this is dropped, or with the agent, which closes its socket.
#[derive(Debug)]
pub(crate) struct StartedServer {
    /// Dropped before the socket, so that the end is not taken for a failure.
    _alive: DropGuard,
    socket: OwnedFd,
    pub process: Arc<Process>,
}

impl StartedServer {
    /// Returns the agent's and the fork server's end of a new connection.
    pub fn connection() -> io::Result<(OwnedFd, OwnedFd)> {
        let (own, far_end) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        set_socket_passcred(&own, true)?;
        set_socket_timeout(&own, Timeout::Recv, Some(TIMEOUT))?;
        set_socket_timeout(&own, Timeout::Send, Some(TIMEOUT))?;
        Ok((own, far_end))
    }

    /// Waits until the copy of process `parent` has let go of the parent's files. Blocks.
    pub fn greet(socket: OwnedFd, parent: u32, alive: DropGuard) -> io::Result<Self> {
        let process = Arc::new(receive_process(&socket, parent)?);
        Ok(Self {
            _alive: alive,
            socket,
            process,
        })
    }

    /// Makes a copy with the arguments, the environment and the descriptors of `spawn`. It has one thread. Blocks.
    pub fn copy(&self, spawn: &Spawn) -> io::Result<Process> {
        let (replies, far_end) = Self::connection()?;
        request::send_spawn(self.socket.as_fd(), far_end, spawn, None).map_err(io::Error::other)?;
        receive_process(&replies, self.process.id().pid)
    }
}

/// Reads a reply, which is 0 or a negative error number, and returns its sender. The kernel names that, so a process cannot
/// make the agent take another one for a VM.
fn receive_process(socket: &OwnedFd, original: u32) -> io::Result<Process> {
    let mut word = [0; 4];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let received = rustix::io::retry_on_intr(|| {
        let mut parts = [IoSliceMut::new(&mut word)];
        recvmsg(socket, &mut parts, &mut control, RecvFlags::CMSG_CLOEXEC)
    });
    let length = match received {
        Err(rustix::io::Errno::AGAIN) => return Err(io::ErrorKind::TimedOut.into()),
        received => received?.bytes,
    };

    let sender = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmCredentials(sender) => Some(sender.pid.as_raw_nonzero().get()),
        _ => None,
    });
    let sender = sender.filter(|_| length == word.len());
    let sender = sender.ok_or_else(|| io::Error::other("its process has ended"))?;
    let process =
        (sender.unsigned_abs() != original).then(|| Process::of_child(sender.unsigned_abs()));

    match (i32::from_ne_bytes(word), process) {
        (0, Some(process)) => process,
        (0, None) => Err(io::Error::other("it has made no copy")),
        (error, process) => {
            if let Some(Ok(process)) = process {
                process.kill()?;
                tokio::spawn(async move { process.wait().await });
            }
            Err(match error.wrapping_neg() {
                libc::EBADFD => {
                    io::Error::other("QEMU has a descriptor or a mapping that copies would share")
                }
                error => io::Error::from_raw_os_error(error),
            })
        }
    }
}
