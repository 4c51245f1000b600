//! Lines of text with file descriptors, over a Unix socket. The agent sends its requests to helper processes this way,
//! and waits for each answer before it sends the next line.

use std::{
    io::{self, IoSlice, IoSliceMut},
    mem::MaybeUninit,
    os::fd::{BorrowedFd, OwnedFd},
};

use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::{
    io::{AsyncWriteExt as _, Interest},
    net::UnixStream,
};

/// Room for the descriptors of a line, which has at most two.
const CONTROL_BYTES: usize = rustix::cmsg_space!(ScmRights(2));

/// A line, and the descriptors that came with it. Some are missing if the process has too many open files.
#[derive(Debug, Default)]
pub struct Line {
    pub text: Vec<u8>,
    pub files: Vec<OwnedFd>,
}

/// Sends `text`, which ends with its only newline.
pub async fn send(to: &mut UnixStream, text: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<()> {
    let count = send_start(to, text, files).await?;
    to.write_all(&text[count..]).await
}

/// Sends the descriptors with as much of `text` as fits. Returns the number of bytes that were sent.
pub async fn send_start(
    to: &UnixStream,
    text: &[u8],
    files: &[BorrowedFd<'_>],
) -> io::Result<usize> {
    to.async_io(Interest::WRITABLE, || try_send(to, text, files))
        .await
}

fn try_send(to: &UnixStream, text: &[u8], files: &[BorrowedFd<'_>]) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() && !control.push(SendAncillaryMessage::ScmRights(files)) {
        return Err(io::Error::other("a line has too many descriptors"));
    }

    let text = [IoSlice::new(text)];
    Ok(sendmsg(to, &text, &mut control, SendFlags::NOSIGNAL)?)
}

/// Receives a line of at most about `max_length` bytes. Returns `None` at the end of the stream.
pub async fn receive(from: &UnixStream, max_length: usize) -> io::Result<Option<Line>> {
    let mut line = Line::default();
    while !line.text.ends_with(b"\n") {
        if line.text.len() > max_length {
            return Err(io::Error::other("the message is too long"));
        }

        let receiving = from.async_io(Interest::READABLE, || receive_part(from, &mut line));
        if receiving.await? == 0 {
            return Ok(None);
        }
    }
    Ok(Some(line))
}

fn receive_part(from: &UnixStream, line: &mut Line) -> io::Result<usize> {
    let mut space = [MaybeUninit::uninit(); CONTROL_BYTES];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut bytes = [0; 4096];
    let buffers = &mut [IoSliceMut::new(&mut bytes)];
    let count = recvmsg(from, buffers, &mut control, RecvFlags::CMSG_CLOEXEC)?.bytes;

    for message in control.drain() {
        if let RecvAncillaryMessage::ScmRights(files) = message {
            line.files.extend(files);
        }
    }
    line.text.extend_from_slice(&bytes[..count]);
    Ok(count)
}
