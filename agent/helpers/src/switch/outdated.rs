//! Ends the switch of an earlier version, which has no message for that. Only frames in flight are lost.

use std::{
    io::{self, IoSliceMut},
    mem::MaybeUninit,
};

use rustix::{
    net::{
        RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, recvmsg, sockopt::set_socket_passcred,
    },
    process::{Pid, Signal, kill_process},
};
use tokio::{
    io::{AsyncWriteExt as _, Interest, copy, sink},
    net::UnixStream,
};

/// Kills the switch at the other end of the connection, and waits until it has closed the connection.
pub async fn kill(switch: &mut UnixStream) -> io::Result<()> {
    // `SO_PEERCRED` would name the agent that created the listener. So the kernel is asked who sends an answer.
    set_socket_passcred(&*switch, true)?;
    switch.write_all(b"\n").await?;
    let pid = switch
        .async_io(Interest::READABLE, || sender(switch))
        .await?;

    kill_process(pid, Signal::KILL)?;
    copy(switch, &mut sink()).await.map(drop)
}

/// Reads one byte, and returns the process that has sent it.
fn sender(socket: &UnixStream) -> io::Result<Pid> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmCredentials(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    let buffers = &mut [IoSliceMut::new(&mut byte)];
    if recvmsg(socket, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }

    match control.drain().next() {
        Some(RecvAncillaryMessage::ScmCredentials(sender)) => Ok(sender.pid),
        _ => Err(io::Error::other(
            "the kernel does not name the switch's process",
        )),
    }
}
