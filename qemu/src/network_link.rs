//! The connection over which a machine's network card exchanges Ethernet frames with the node's egress proxy.
//!
//! QEMU listens on a socket in the VM's folder, serves one client at a time, and drops frames while it has none. Each
//! frame follows its length, a big-endian `u32`. A new connection begins at a frame's start, so a proxy can be replaced.

use std::{
    io,
    os::fd::OwnedFd,
    sync::{Arc, Weak},
};

use os::process::ProcessId;
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketAddrUnix, SocketFlags, SocketType, connect, socket_with};

use crate::layout::{SocketPath, VmDir};

/// Name of the socket in the VM's folder.
pub(crate) const SOCKET: &str = "network";

/// Leads to the network card of a VM's current process. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct NetworkLink(Arc<Mutex<Weak<Card>>>);

/// The network card of one process. A [`NetworkLink`] leads to it until it is dropped.
#[derive(Debug)]
pub(crate) struct Card {
    process: ProcessId,
    socket: SocketPath,
    /// Made before the guest runs, so that its first frames wait instead of being dropped.
    first_connection: Mutex<Option<OwnedFd>>,
}

impl NetworkLink {
    /// Returns a non-blocking connection to the card, and the card's process. `None` without a process or a card.
    ///
    /// QEMU serves the connection once all earlier ones are closed. The frames are untrusted.
    pub fn connect(&self) -> io::Result<Option<(ProcessId, OwnedFd)>> {
        let Some(card) = self.0.lock().upgrade() else {
            return Ok(None);
        };

        let first = card.first_connection.lock().take();
        let connection = first.map_or_else(|| card.connect(), Ok)?;
        Ok(Some((card.process, connection)))
    }

    /// Leads to the card of `process` from now on.
    pub(crate) fn attach(&self, dir: &VmDir, process: ProcessId) -> io::Result<Arc<Card>> {
        let card = Arc::new(Card {
            process,
            socket: dir.socket(SOCKET)?,
            first_connection: Mutex::default(),
        });
        *self.0.lock() = Arc::downgrade(&card);
        Ok(card)
    }
}

impl Card {
    /// Makes the connection that [`NetworkLink::connect`] returns first.
    pub fn connect_ahead(&self) -> io::Result<()> {
        *self.first_connection.lock() = Some(self.connect()?);
        Ok(())
    }

    fn connect(&self) -> io::Result<OwnedFd> {
        // A blocking call would wait for a process that accepts no connections.
        let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
        let socket = socket_with(AddressFamily::UNIX, SocketType::STREAM, flags, None)?;
        connect(&socket, &SocketAddrUnix::new(self.socket.path())?)?;
        Ok(socket)
    }
}
