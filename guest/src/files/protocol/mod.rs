//! The two sides of the [copy protocol](super), for any place that has files: this machine's file system, a stream,
//! or a volume. They keep the order of the messages and check it. A [`Source`] or a [`Destination`] touches the files.
//!
//! The functions are asynchronous, because a volume is reached over a connection. Local files and [`Ends`](super::Ends) block
//! instead, so that [`run_blocking`] needs no runtime.
#![expect(
    async_fn_in_trait,
    reason = "callers name the implementation, so they know whether its futures are `Send`"
)]

mod receiving;
mod sending;

use std::{
    pin::pin,
    task::{Context, Poll, Waker},
};

pub use self::{
    receiving::{Destination, Limits, Root, receive},
    sending::{Source, send},
};
use super::check::Malformed;

/// The other side of a copy.
pub trait Peer<Out, In> {
    type Error;

    async fn send(&mut self, message: Out) -> Result<(), Self::Error>;

    async fn receive(&mut self) -> Result<In, Self::Error>;
}

/// The other side does not keep to the protocol.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum Violation {
    #[error(transparent)]
    Malformed(#[from] Malformed),
    #[error("the name of the source is invalid")]
    SourceName,
    #[error("the tree has no entries")]
    NoEntries,
    #[error("the tree has too many entries")]
    TooManyEntries,
    #[error("the tree has two roots")]
    TwoRoots,
    #[error("too many entries were announced before their content")]
    TooFarAhead,
    #[error("an entry was announced before its directory")]
    BeforeFolder,
    #[error("the tree ends before all content was sent")]
    ContentMissing,
    #[error("content was sent, but no file needs it")]
    ContentUnwanted,
    #[error("the content of a file begins at a wrong offset")]
    WrongStart,
    #[error("the content of a file is out of order")]
    OutOfOrder,
    #[error("a chunk of content is empty")]
    EmptyChunk,
    #[error("a file is longer than announced")]
    TooLong,
    #[error("a file is shorter than announced")]
    TooShort,
    #[error("a file was reported as deleted after its content had begun")]
    GoneLate,
    #[error("it reported the end before all files were sent")]
    DoneEarly,
    #[error("it asked for a file after the last one")]
    WantedLate,
}

/// Runs a side of the protocol whose files and peer block the thread.
pub(super) fn run_blocking<T>(side: impl Future<Output = T>) -> T {
    match pin!(side).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(outcome) => outcome,
        Poll::Pending => unreachable!("blocking code never yields"),
    }
}
