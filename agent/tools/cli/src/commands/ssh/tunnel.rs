//! Carries one connection of `ssh -L`, `-D` or `-W` into the guest.

use std::{
    io,
    pin::Pin,
    task::{Context, Poll},
};

use client::{failure::Failure, reach::Reach};
use proto::v1::ForwardStart;
use russh::{
    Channel, ChannelOpenFailure,
    server::{ChannelOpenHandle, Msg},
};
use tokio::io::AsyncWrite;
use tokio_util::sync::{CancellationToken, WaitForCancellationFutureOwned};

use crate::commands::forward;

/// A connection that the client has asked for.
pub(super) struct TunnelChannel {
    pub channel: Channel<Msg>,
    pub reply: ChannelOpenHandle,
    pub target: ForwardStart,
    pub closed: CancellationToken,
}

impl TunnelChannel {
    pub async fn attend(self, reach: &Reach) {
        if let Err(failure) = self.carry(reach).await {
            eprint!("{}\r\n", failure.line());
        }
    }

    async fn carry(self, reach: &Reach) -> Result<(), Failure> {
        let opened = match client::forward::open(reach, &self.target, None).await {
            Ok(opened) => opened,
            Err(failure) => {
                self.reply.reject(ChannelOpenFailure::ConnectFailed).await;
                return Err(failure);
            }
        };
        self.reply.accept().await;

        let (from, writer) = tokio::io::split(self.channel.into_stream());
        let closed = Box::pin(self.closed.cancelled_owned());
        forward::carry(opened, from, UntilClosed { writer, closed }).await
    }
}

/// Fails writes to a channel that the client has closed. russh would wait for its window for ever.
struct UntilClosed<W> {
    writer: W,
    closed: Pin<Box<WaitForCancellationFutureOwned>>,
}

impl<W: AsyncWrite + Unpin> AsyncWrite for UntilClosed<W> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.closed.as_mut().poll(context).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into()));
        }
        Pin::new(&mut self.writer).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}
