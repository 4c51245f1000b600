//! The frames of one call.

use std::io;

use bytes::{Bytes, BytesMut};
use fp_guest::{
    channel::link::Stream,
    sandbox::{Failure, Frame, PayloadKind},
};
use serde_json::Value;

/// The lane that carries the frames.
const LANE: u8 = 0;

/// The guest's end of a call.
pub struct Talk {
    stream: Stream,
    received: BytesMut,
}

impl Talk {
    pub fn new(stream: Stream) -> Self {
        Self {
            stream,
            received: BytesMut::new(),
        }
    }

    /// Returns a second handle, to send while this one receives.
    pub fn sender(&self) -> Self {
        Self::new(self.stream.clone())
    }

    /// Receives a frame.
    pub async fn next(&mut self) -> io::Result<Frame> {
        loop {
            if let Some(frame) = Frame::take(&mut self.received)? {
                return Ok(frame);
            }
            let more = self.stream.take(LANE).await.map_err(io::Error::other)?;
            self.received
                .extend_from_slice(&more.ok_or(io::ErrorKind::UnexpectedEof)?);
        }
    }

    /// Receives the next part of an upload. `None` at its end.
    pub async fn data(&mut self) -> io::Result<Option<Bytes>> {
        let Frame(kind, bytes) = self.next().await?;
        Ok((kind != PayloadKind::Done).then_some(bytes))
    }

    pub async fn send(&self, frame: &Frame) -> io::Result<()> {
        let mut bytes = BytesMut::new();
        frame.put(&mut bytes);
        self.stream
            .send(LANE, bytes)
            .await
            .map_err(io::Error::other)
    }

    pub async fn tell(&self, message: &Value) -> io::Result<()> {
        self.send(&Frame::json(PayloadKind::Message, message)?)
            .await
    }

    /// Discards all input until the caller has left.
    pub async fn left(&self) {
        while let Ok(Some(_)) = self.stream.take(LANE).await {}
    }

    /// Sends the last frame. The caller ends the stream: if this side did, an upload would break before its error
    /// arrives.
    pub async fn finish(self, outcome: Result<(), Failure>) {
        let last = outcome.map_or_else(
            |failure| Frame::json(PayloadKind::Failed, &failure),
            |()| Ok(Frame::DONE),
        );
        if let Ok(last) = last
            && self.send(&last).await.is_ok()
        {
            self.left().await;
        }
    }
}
