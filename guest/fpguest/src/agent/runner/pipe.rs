//! The agent's ends of a program's input and outputs. Each is a pipe or the program's terminal.

use std::{
    io,
    os::fd::OwnedFd,
    sync::{Arc, LazyLock},
    time::Duration,
};

use rustix::buffer::spare_capacity;
use tokio::{
    io::{AsyncWrite, Interest, unix::AsyncFd},
    sync::watch,
};

/// How long to wait at least for more output after a program has ended, if other processes hold its output open.
pub const DRAIN: Duration = Duration::from_millis(100);

/// Has a receiver for each output that is a pipe, and is still being read.
static PIPES: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Returns when no program would get SIGPIPE from the agent's end.
pub async fn outputs_closed() {
    PIPES.closed().await;
}

/// A program's standard input. Dropping a pipe closes it.
pub type InputPipe = Box<dyn AsyncWrite + Send + Unpin>;

/// One of a program's outputs.
pub struct OutputPipe {
    reader: Arc<AsyncFd<OwnedFd>>,
    buffer: Vec<u8>,
    _counted: Option<watch::Receiver<()>>,
}

impl OutputPipe {
    /// The most bytes that one read returns.
    pub const READ: usize = 32 << 10;
    /// The size of a read in bytes for output that is discarded.
    const DISCARD: usize = 4 << 10;
    /// The most bytes that a pipe holds, unless root raises that limit.
    const CAPACITY: usize = 1 << 20;

    /// `reader` must not block.
    pub(super) fn new(reader: Arc<AsyncFd<OwnedFd>>) -> Self {
        Self {
            reader,
            buffer: Vec::with_capacity(Self::READ),
            _counted: None,
        }
    }

    /// Makes [`outputs_closed`] wait for this output.
    pub(super) fn counted(self) -> Self {
        Self {
            _counted: Some(PIPES.subscribe()),
            ..self
        }
    }

    /// Returns the next bytes, or `None` once all writers have closed the output. Dropping the future loses nothing.
    pub async fn read(&mut self) -> Option<&[u8]> {
        let read = self
            .reader
            .async_io(Interest::READABLE, |fd| refill(fd, &mut self.buffer));
        match read.await {
            // A terminal reports its end as an error.
            Ok(0) | Err(_) => None,
            Ok(_) => Some(&self.buffer),
        }
    }

    /// Returns all bytes that were written before this call, without waiting.
    pub fn read_pending(&mut self) -> Vec<u8> {
        let mut pending = Vec::new();
        while pending.len() < Self::CAPACITY
            && let Ok(1..) = refill(self.reader.get_ref(), &mut self.buffer)
        {
            pending.extend(&self.buffer);
        }
        pending
    }

    /// Reads to the end, so that background processes neither block nor get a broken pipe.
    pub async fn discard(mut self) {
        self.buffer = Vec::with_capacity(Self::DISCARD);
        while self.read().await.is_some() {}
    }
}

fn refill(fd: &OwnedFd, buffer: &mut Vec<u8>) -> io::Result<usize> {
    buffer.clear();
    Ok(rustix::io::read(fd, spare_capacity(buffer))?)
}
