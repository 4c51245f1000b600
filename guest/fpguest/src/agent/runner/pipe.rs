//! The agent's ends of a program's input and outputs. Each is a pipe or the program's terminal.

use std::time::Duration;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite};

/// How long to wait for more output after a program has ended. Other processes may still hold its output open.
pub const DRAIN: Duration = Duration::from_millis(100);

/// A program's standard input. Dropping a pipe closes it.
pub type InputPipe = Box<dyn AsyncWrite + Send + Unpin>;

/// One of a program's outputs.
pub struct OutputPipe {
    reader: Box<dyn AsyncRead + Send + Unpin>,
    buffer: Vec<u8>,
}

impl OutputPipe {
    /// The most bytes that one read returns.
    pub const READ: usize = 32 << 10;
    /// The size of a read in bytes for output that is discarded.
    const DISCARD: usize = 4 << 10;

    pub(super) fn new(reader: Box<dyn AsyncRead + Send + Unpin>) -> Self {
        Self {
            reader,
            buffer: Vec::with_capacity(Self::READ),
        }
    }

    /// Returns the next bytes, or `None` once all writers have closed the output. Dropping the future loses nothing.
    pub async fn read(&mut self) -> Option<&[u8]> {
        self.buffer.clear();
        match self.reader.read_buf(&mut self.buffer).await {
            // A terminal reports its end as an error.
            Ok(0) | Err(_) => None,
            Ok(count) => Some(&self.buffer[..count]),
        }
    }

    /// Reads to the end, so that background processes neither block nor get a broken pipe.
    pub async fn discard(mut self) {
        self.buffer = Vec::with_capacity(Self::DISCARD);
        while self.read().await.is_some() {}
    }
}
