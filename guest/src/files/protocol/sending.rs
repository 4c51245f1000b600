//! The sender's side of the protocol.

use std::collections::VecDeque;

use bytes::Bytes;

use super::{Peer, Violation};
use crate::files::{AHEAD, Content, Meter, Piece, Reply, SenderMessage, TreeEnd, Wanted};

/// A tree that is sent.
pub trait Source {
    type Error: From<Violation>;
    /// A file that was announced.
    type Found;
    type Open;

    /// Returns the next entry: first the root, and each folder before its content. A file comes with its handle.
    async fn next_entry(&mut self) -> Result<Option<(Piece, Option<Self::Found>)>, Self::Error>;

    /// The entries that cannot be copied, such as devices.
    fn left_out(&mut self) -> TreeEnd;

    /// Opens a file, and returns how many of its first bytes the receiver has: all of them if the file has the
    /// receiver's digest. `None` if the file is gone.
    async fn open(
        &mut self,
        file: Self::Found,
        wanted: &Wanted,
    ) -> Result<Option<(Self::Open, u64)>, Self::Error>;

    /// Reads the chunk at `offset`, or the one after a hole there if the receiver accepts holes. Returns the chunk
    /// with its offset. The chunk is empty only at the end of the file, which has its announced size.
    async fn read(
        &mut self,
        file: &mut Self::Open,
        offset: u64,
    ) -> Result<(u64, Bytes), Self::Error>;

    async fn close(&mut self, file: Self::Open) -> Result<(), Self::Error>;
}

/// Sends a tree. Returns after the receiver has confirmed that all of it is in place.
///
/// # Errors
/// Fails if the conversation is interrupted, or if a file cannot be read. The caller must report a
/// failure of the source to the receiver.
pub async fn send<S: Source>(
    source: &mut S,
    receiver: &mut impl Peer<SenderMessage, Reply, Error = S::Error>,
    meter: &Meter,
) -> Result<(), S::Error> {
    // Folders and links count, too: the receiver may have to keep them until the files before them are complete.
    let mut announced = VecDeque::new();
    loop {
        while announced.len() < AHEAD
            && let Some((piece, file)) = source.next_entry().await?
        {
            announced.push_back(file.map(|file| (file, piece.clone())));
            receiver.send(SenderMessage::Piece(piece)).await?;
        }

        match announced.pop_front() {
            Some(Some((file, piece))) => send_file(source, file, &piece, receiver, meter).await?,
            Some(None) => {}
            None => break,
        }
    }

    let left_out = source.left_out();
    Meter::add(&meter.left_out, left_out.left_out);
    meter.name(left_out.paths.clone());
    receiver.send(SenderMessage::End(left_out)).await?;

    let Reply::Done(done) = receiver.receive().await? else {
        return Err(Violation::WantedLate.into());
    };
    Meter::add(&meter.links_left_out, done.links_left_out);
    Ok(())
}

/// Waits for the receiver's answer about a file, and sends the part that it needs.
async fn send_file<S: Source>(
    source: &mut S,
    file: S::Found,
    piece: &Piece,
    receiver: &mut impl Peer<SenderMessage, Reply, Error = S::Error>,
    meter: &Meter,
) -> Result<(), S::Error> {
    let Reply::Wanted(wanted) = receiver.receive().await? else {
        return Err(Violation::DoneEarly.into());
    };
    let size = piece.bytes;
    Meter::add(&meter.total, size.unwrap_or_default());
    if wanted.same {
        meter.unchecked().insert(piece.path.join(&b'/'));
        return Ok(());
    }

    let Some((mut file, start)) = source.open(file, &wanted).await? else {
        Meter::add(&meter.gone, 1);
        let gone = Content {
            last: true,
            gone: true,
            ..Content::empty(0)
        };
        return receiver.send(SenderMessage::Content(gone)).await;
    };
    if !wanted.digest.is_empty() && size == Some(start) {
        meter.add_same(start);
        let end = Content {
            last: true,
            ..Content::empty(start)
        };
        receiver.send(SenderMessage::Content(end)).await?;
        return source.close(file).await;
    }
    Meter::add(&meter.spared, start);

    let mut end = start;
    loop {
        let (offset, bytes) = source.read(&mut file, end).await?;
        if end == start && offset > start {
            // The first offset tells the receiver how much of its partial file is kept.
            let first = Content::empty(start);
            receiver.send(SenderMessage::Content(first)).await?;
        }
        Meter::add(&meter.holes, offset - end);
        Meter::add(&meter.bytes, bytes.len() as u64);

        end = offset + bytes.len() as u64;
        let last = bytes.is_empty() || size == Some(end);
        let content = Content {
            offset,
            bytes,
            last,
            gone: false,
        };
        receiver.send(SenderMessage::Content(content)).await?;
        if last {
            Meter::add(&meter.files, 1);
            return source.close(file).await;
        }
    }
}
