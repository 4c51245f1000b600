//! The asynchronous interface of the channel: a [`Link`] opens and accepts streams, and a [`Wire`]
//! belongs to the task that moves the bytes.

use std::{
    future::poll_fn,
    io,
    mem::MaybeUninit,
    pin::Pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    task::{Context, Poll, Waker},
};

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use prost::Message;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::{
    frame::{DELIMITER, Decoder, Frame, Malformed},
    mux::{Broken, FrameOutcome, MESSAGES, Mux, Side, Violation},
};

/// Frames are collected up to this many bytes before a write.
const OUT: usize = 64 << 10;
/// The size of a read in bytes.
const READ: usize = 32 << 10;

/// A handle to the streams of one session.
#[derive(Debug, Clone)]
pub struct Link(Arc<Mutex<Mux>>);

impl Link {
    /// Creates the link of a new session.
    pub fn new(side: Side, session: u64) -> Self {
        Self(Arc::new(Mutex::new(Mux::new(side, session))))
    }

    fn mux(&self) -> MutexGuard<'_, Mux> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the session's number.
    pub fn session(&self) -> u64 {
        self.mux().session()
    }

    /// Opens a stream with a request.
    ///
    /// # Errors
    /// Fails if the session is lost, the request is too long, or too many streams are open.
    pub fn open(&self, request: &impl Message) -> Result<Stream, Broken> {
        let id = self.mux().open(request.encode_to_vec().into())?;
        Ok(self.stream(id))
    }

    /// Returns the handle of a stream that the other side opened, see [`FrameOutcome::Opened`]. Call this
    /// once for each stream.
    pub fn stream(&self, id: u32) -> Stream {
        Stream(Arc::new(Handle {
            link: self.clone(),
            id,
        }))
    }

    /// Sends a note about the session.
    pub fn note(&self, note: &impl Message) {
        self.mux().note(note.encode_to_vec().into());
    }

    /// Processes a received frame of this session.
    ///
    /// # Errors
    /// Returns an error if the other side violated the protocol. The session cannot continue.
    pub fn receive(&self, frame: Frame) -> Result<FrameOutcome, Violation> {
        self.mux().receive(frame)
    }

    /// Aborts all streams: the session is over.
    pub fn lose(&self, why: &Broken) {
        self.mux().lose(why);
    }

    /// Returns whether no stream is open.
    pub fn is_idle(&self) -> bool {
        self.mux().is_idle()
    }

    pub(super) fn next_frame(&self, waker: &Waker) -> Option<Frame> {
        self.mux().next_frame(waker)
    }
}

#[derive(Debug)]
struct Handle {
    link: Link,
    id: u32,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.link.mux().abandon(self.id, Broken::Cancelled);
    }
}

/// A handle to a stream. Dropping the last clone aborts the stream, unless it was closed.
#[derive(Debug, Clone)]
pub struct Stream(Arc<Handle>);

impl Stream {
    /// Sends bytes on a lane. Waits until the queue has room.
    ///
    /// # Errors
    /// Fails if the stream has ended.
    pub async fn send(&self, lane: u8, bytes: impl Into<Bytes>) -> Result<(), Broken> {
        let bytes = bytes.into();
        if bytes.is_empty() && lane != MESSAGES {
            return Ok(());
        }
        poll_fn(|context| {
            let sent = self
                .0
                .link
                .mux()
                .send(self.0.id, lane, &bytes, context.waker());
            sent.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Sends a message. Waits until the queue has room.
    ///
    /// # Errors
    /// Fails if the stream has ended or the message is longer than 32 KiB.
    pub async fn tell(&self, message: &impl Message) -> Result<(), Broken> {
        self.send(MESSAGES, message.encode_to_vec()).await
    }

    /// Returns whether the lane's queue is empty: all data has been sent, and nothing waits for the
    /// other side's credit.
    pub fn is_through(&self, lane: u8) -> bool {
        self.0.link.mux().is_through(self.0.id, lane)
    }

    /// Ends a lane: no more data follows on it.
    pub fn end(&self, lane: u8) {
        self.0.link.mux().end(self.0.id, lane);
    }

    /// Returns the next bytes received on a lane, or `None` at its end. Each lane may have one
    /// reader only.
    ///
    /// # Errors
    /// Fails if the stream was aborted.
    pub async fn take(&self, lane: u8) -> Result<Option<Bytes>, Broken> {
        poll_fn(|context| {
            let taken = self.0.link.mux().take(self.0.id, lane, context.waker());
            taken.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }

    /// Returns the next message, or `None` when the other side has finished.
    ///
    /// # Errors
    /// Fails if the stream was aborted or the message cannot be decoded.
    pub async fn hear<M: Message + Default>(&self) -> Result<Option<M>, Broken> {
        let Some(bytes) = self.take(MESSAGES).await? else {
            return Ok(None);
        };
        M::decode(bytes)
            .map(Some)
            .map_err(|error| Broken::Failed(format!("a message cannot be decoded: {error}")))
    }

    /// Closes the stream after all queued data has been sent.
    pub fn close(&self) {
        self.0.link.mux().close(self.0.id);
    }

    /// Aborts the stream because a connection behind it ended. A program with a key continues, see
    /// [`super::message::Exec::key`].
    pub fn lose(&self, why: impl Into<String>) {
        self.0
            .link
            .mux()
            .abandon(self.0.id, Broken::Lost(why.into()));
    }

    /// Aborts the stream with a reason.
    pub fn fail(&self, why: impl Into<String>) {
        self.0
            .link
            .mux()
            .abandon(self.0.id, Broken::Failed(why.into()));
    }
}

/// A connection that carries frames.
#[derive(Debug)]
pub struct Wire<T> {
    io: T,
    decoder: Decoder,
    out: BytesMut,
    /// True if the other side has said in this session that it decodes [masked frames](Frame::encode_masked).
    pub masks: bool,
}

impl<T: AsyncRead + AsyncWrite + Unpin> Wire<T> {
    /// Creates a wire over a connection in an unknown state. A previous sender's last frame may
    /// have been cut off, so the first byte sent is a delimiter.
    pub fn new(io: T) -> Self {
        let mut wire = Self {
            io,
            decoder: Decoder::default(),
            out: BytesMut::new(),
            masks: false,
        };
        wire.begin_anew();
        wire
    }

    /// Returns the connection. Bytes that were read but not taken are lost.
    pub fn into_inner(self) -> T {
        self.io
    }

    /// Discards unsent frames and sends a delimiter next, so that the other side finds the next
    /// frame even if the previous one was cut off.
    pub fn begin_anew(&mut self) {
        self.out.clear();
        self.out.put_u8(DELIMITER);
    }

    /// Returns whether everything queued here has been written.
    pub fn is_clear(&self) -> bool {
        self.out.is_empty()
    }

    /// Queues a frame ahead of the session's own frames.
    ///
    /// # Errors
    /// Fails if the frame is too long.
    pub fn send(&mut self, frame: &Frame) -> Result<(), Malformed> {
        frame.encode(&mut self.out)
    }

    /// Returns the next frame, or an error in its place; meanwhile sends the frames of the session.
    /// Returns `None` at the end of the connection. Cancel safe: no data is lost if the future is
    /// dropped.
    ///
    /// # Errors
    /// Returns the connection's I/O errors.
    pub async fn next(
        &mut self,
        link: Option<&Link>,
    ) -> io::Result<Option<Result<Frame, Malformed>>> {
        loop {
            if let Some(frame) = self.decoder.next_frame() {
                return Ok(Some(frame));
            }
            if !poll_fn(|context| self.poll(context, link)).await? {
                return Ok(None);
            }
        }
    }

    /// Writes pending frames, then reads. Returns `false` at the end of the connection.
    fn poll(&mut self, context: &mut Context<'_>, link: Option<&Link>) -> Poll<io::Result<bool>> {
        loop {
            while self.out.len() < OUT {
                let Some(frame) = link.and_then(|link| link.next_frame(context.waker())) else {
                    break;
                };
                // Cannot fail: the session makes no frame that is too long.
                let encode = if self.masks {
                    Frame::encode_masked
                } else {
                    Frame::encode
                };
                encode(&frame, &mut self.out)
                    .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))?;
            }
            if self.out.is_empty() {
                break;
            }
            match Pin::new(&mut self.io).poll_write(context, &self.out) {
                Poll::Ready(Ok(0)) => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                Poll::Ready(Ok(written)) => self.out.advance(written),
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Pending => break,
            }
        }
        if self.out.is_empty() && self.out.capacity() > READ {
            // Free the buffer, so that an idle connection uses no memory.
            self.out = BytesMut::new();
        }
        let mut buffer = [MaybeUninit::uninit(); READ];
        let mut read = ReadBuf::uninit(&mut buffer);
        match Pin::new(&mut self.io).poll_read(context, &mut read) {
            Poll::Pending => Poll::Pending,
            Poll::Ready(Err(error)) => Poll::Ready(Err(error)),
            Poll::Ready(Ok(())) => {
                let bytes = read.filled();
                self.decoder.push(bytes);
                Poll::Ready(Ok(!bytes.is_empty()))
            }
        }
    }
}

#[cfg(test)]
mod tests;
