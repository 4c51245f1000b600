//! The socket on which the agent tells the client which volumes to mount.

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
};

use fp_guest::{channel::message::VolumeMount, volume::frame};
use prost::Message;

/// The name of the socket in the state directory.
pub const SOCKET: &str = "volumes.sock";

/// All volumes of the guest. The client sends one [`Applied`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Desired {
    #[prost(message, repeated, tag = "1")]
    pub all: Vec<VolumeMount>,
    /// As in the greeting on the port, which may arrive only after a fork's first command.
    #[prost(fixed64, tag = "2")]
    pub incarnation: u64,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Applied {
    /// The first error; empty on success.
    #[prost(string, tag = "1")]
    pub error: String,
    /// A sentence for each path at which running programs have kept the earlier folder.
    #[prost(string, repeated, tag = "2")]
    pub warnings: Vec<String>,
}

pub fn send(socket: &mut UnixStream, message: &impl Message) -> io::Result<()> {
    let mut bytes = Vec::new();
    frame::put_head(&mut bytes, message, 0);
    socket.write_all(&bytes)
}

pub fn receive<M: Message + Default>(socket: &mut UnixStream) -> io::Result<M> {
    let mut header = [0; frame::HEADER_BYTES];
    socket.read_exact(&mut header)?;

    let mut message = vec![0; frame::lengths(&header)?.0];
    socket.read_exact(&mut message)?;
    Ok(M::decode(&*message)?)
}
