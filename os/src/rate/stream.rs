//! Byte streams under a limit. No byte passes before the limit allows it, so many short connections get no more than
//! one long one.

use std::{
    io,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    task::JoinSet,
};

use super::limit::RateLimit;

/// What one direction of a stream has acquired from its limit.
struct Allowance {
    limit: Arc<RateLimit>,
    unused: usize,
    /// Waits for the next turn. It is a task, because a stream that is no longer polled must not block the queue.
    acquiring: Option<JoinSet<usize>>,
}

impl Allowance {
    fn new(limit: &Arc<RateLimit>) -> Self {
        Self {
            limit: Arc::clone(limit),
            unused: 0,
            acquiring: None,
        }
    }

    fn is_unlimited(&self) -> bool {
        self.limit.get().is_none()
    }

    /// Returns how many of `bytes` may pass now. The caller subtracts from `unused` what it has passed on.
    fn poll_acquire(&mut self, context: &mut Context<'_>, bytes: usize) -> Poll<io::Result<usize>> {
        if self.unused == 0 && self.acquiring.is_none() {
            let turn = bytes.min(self.limit.turn_bytes());
            let limit = Arc::clone(&self.limit);
            self.acquiring.insert(JoinSet::new()).spawn(async move {
                limit.acquire(turn).await;
                turn
            });
        }

        if let Some(task) = &mut self.acquiring {
            while let Some(turn) = ready!(task.poll_join_next(context)) {
                self.unused += turn?;
            }
            self.acquiring = None;
        }
        Poll::Ready(Ok(self.unused.min(bytes)))
    }
}

/// A stream, or a half of one, under a [`Bandwidth`](super::Bandwidth).
pub struct Throttled<T> {
    inner: T,
    reads: Allowance,
    writes: Allowance,
    /// Bytes that were read, and wait for their turn.
    buffered: Vec<u8>,
}

impl<T> Throttled<T> {
    pub(super) fn new(inner: T, reads: &Arc<RateLimit>, writes: &Arc<RateLimit>) -> Self {
        Self {
            inner,
            reads: Allowance::new(reads),
            writes: Allowance::new(writes),
            buffered: Vec::new(),
        }
    }

    pub fn get_ref(&self) -> &T {
        &self.inner
    }
}

impl<T: AsyncRead + Unpin> AsyncRead for Throttled<T> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        if this.buffered.is_empty() {
            let start = buffer.filled().len();
            ready!(Pin::new(&mut this.inner).poll_read(context, buffer))?;
            if this.reads.is_unlimited() || buffer.filled().len() == start {
                return Poll::Ready(Ok(()));
            }

            this.buffered = buffer.filled()[start..].to_vec();
            buffer.set_filled(start);
        }

        let allowed = ready!(this.reads.poll_acquire(context, this.buffered.len()))?;
        let count = allowed.min(buffer.remaining());
        buffer.put_slice(&this.buffered[..count]);
        this.buffered = this.buffered.split_off(count);
        this.reads.unused -= count;
        Poll::Ready(Ok(()))
    }
}

impl<T: AsyncWrite + Unpin> AsyncWrite for Throttled<T> {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let this = self.get_mut();
        if this.writes.is_unlimited() || bytes.is_empty() {
            return Pin::new(&mut this.inner).poll_write(context, bytes);
        }

        let allowed = ready!(this.writes.poll_acquire(context, bytes.len()))?;
        let count = ready!(Pin::new(&mut this.inner).poll_write(context, &bytes[..allowed]))?;
        this.writes.unused -= count;
        Poll::Ready(Ok(count))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_flush(context)
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.get_mut().inner).poll_shutdown(context)
    }
}
