//! The side that has the files: [`send`].

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read, Seek as _, SeekFrom},
    path::PathBuf,
    sync::atomic::Ordering::Relaxed,
};

use bytes::BytesMut;

use super::{
    AHEAD, CHUNK, Content, CopyError, Ends, Have, Meter, Piece, PieceKind, Reply, SenderMessage,
    TreeEnd, Wanted,
    holes::Extents,
    part::{checksum, read},
    walk::{FoundFile, Walk},
};

/// The source of a copy.
pub enum From {
    /// A file, or a folder with its content.
    Path(PathBuf),
    /// A reader whose content is sent as one file.
    Reader(Box<dyn Read + Send>),
}

/// An entry that was announced and is not complete.
enum Ahead {
    File(Box<Offered>),
    /// An entry without content. It only counts towards [`AHEAD`].
    Other,
}

struct Offered {
    /// The path for display.
    path: Vec<u8>,
    bytes: Option<u64>,
    content: Origin,
}

enum Origin {
    File(FoundFile),
    Reader(Box<dyn Read + Send>),
}

/// Sends files. Returns after the receiver has confirmed that all of them are in place.
///
/// The content sent for a file has exactly the announced length.
///
/// # Errors
/// Fails if the conversation is interrupted, or if a file cannot be read or became shorter. The
/// caller must report a local failure to the receiver.
pub fn send(
    from: From,
    ends: &mut Ends<SenderMessage, Reply>,
    meter: &Meter,
) -> Result<(), CopyError> {
    let mut pieces = match from {
        From::Path(path) => Pieces::Tree(Walk::new(&path)?),
        From::Reader(reader) => Pieces::Reader(Some(reader)),
    };

    let mut ahead: VecDeque<Ahead> = VecDeque::new();
    let mut more = true;
    loop {
        while more && ahead.len() < AHEAD {
            match pieces.next()? {
                Some((piece, next)) => {
                    ends.say(SenderMessage::Piece(piece))?;
                    ahead.push_back(next);
                }
                None => more = false,
            }
            while let Some(Ahead::Other) = ahead.front() {
                ahead.pop_front();
            }
        }

        match ahead.pop_front() {
            Some(Ahead::File(offered)) => {
                let Reply::Wanted(wanted) = ends.hear()? else {
                    return Err(CopyError::unsound(
                        "it reported the end before all files were sent",
                    ));
                };
                send_file(*offered, wanted, ends, meter)?;
            }
            Some(Ahead::Other) => {}
            None if more => {}
            None => break,
        }
        while let Some(Ahead::Other) = ahead.front() {
            ahead.pop_front();
        }
    }

    finish(pieces.left_out(), ends, meter)
}

/// Announces the end, and waits for the receiver's confirmation.
fn finish(
    left_out: TreeEnd,
    ends: &mut Ends<SenderMessage, Reply>,
    meter: &Meter,
) -> Result<(), CopyError> {
    Meter::add(&meter.left_out, left_out.left_out);
    meter.name(left_out.paths.clone());
    ends.say(SenderMessage::End(left_out))?;
    match ends.hear()? {
        Reply::Done(done) => {
            Meter::add(&meter.links_left_out, done.links_left_out);
            Ok(())
        }
        Reply::Wanted(_) => Err(CopyError::unsound("it asked for a file after the last one")),
    }
}

enum Pieces {
    Tree(Walk),
    Reader(Option<Box<dyn Read + Send>>),
}

impl Pieces {
    fn next(&mut self) -> Result<Option<(Piece, Ahead)>, CopyError> {
        match self {
            Self::Tree(walk) => Ok(walk.next()?.map(|(piece, source)| {
                let ahead = match source {
                    Some(source) => Ahead::File(Box::new(Offered {
                        path: walk.shown(&piece.path),
                        bytes: piece.bytes,
                        content: Origin::File(source),
                    })),
                    None => Ahead::Other,
                };
                (piece, ahead)
            })),
            Self::Reader(reader) => Ok(reader.take().map(|reader| {
                let piece = Piece {
                    kind: PieceKind::File.into(),
                    mode: 0o644,
                    modified_ns: now_ns(),
                    ..Piece::default()
                };
                let offered = Offered {
                    path: b"standard input".to_vec(),
                    bytes: None,
                    content: Origin::Reader(reader),
                };
                (piece, Ahead::File(Box::new(offered)))
            })),
        }
    }

    fn left_out(&mut self) -> TreeEnd {
        match self {
            Self::Tree(walk) => std::mem::take(&mut walk.left_out),
            Self::Reader(_) => TreeEnd::default(),
        }
    }
}

fn now_ns() -> i64 {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    i64::try_from(now.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX)
}

/// Sends the needed part of a file.
fn send_file(
    offered: Offered,
    wanted: Wanted,
    ends: &mut Ends<SenderMessage, Reply>,
    meter: &Meter,
) -> Result<(), CopyError> {
    let Offered {
        path,
        bytes,
        content,
    } = offered;
    Meter::add(&meter.total, bytes.unwrap_or_default());
    if wanted.same {
        Meter::add(&meter.same, 1);
        Meter::add(&meter.spared, bytes.unwrap_or_default());
        return Ok(());
    }

    let failed = |error: io::Error| CopyError::io(&path, error);
    let mut offset = 0;
    let mut extents = None;
    let reader: Box<dyn Read> = match content {
        Origin::Reader(reader) => reader,
        Origin::File(source) => {
            let file = source.open().map_err(|error| failed(error.into()))?;
            let Some(mut file) = file else {
                Meter::add(&meter.gone, 1);
                return ends.say(SenderMessage::Content(Content {
                    last: true,
                    gone: true,
                    ..Content::empty(0)
                }));
            };
            if let (Some(have), Some(bytes)) = (wanted.have, bytes)
                && begins_so(&mut file, have, bytes).map_err(failed)?
            {
                offset = have.bytes;
            }
            file.seek(SeekFrom::Start(offset)).map_err(failed)?;
            if wanted.holes {
                extents = Some(Extents::of(&file).map_err(failed)?);
            }
            Box::new(file)
        }
    };
    Meter::add(&meter.spared, offset);

    send_content(reader, extents, &path, offset, bytes, ends, meter)
}

/// Sends a file of size `bytes` in chunks, from `offset` on, where `reader` stands. With `extents`, skips its holes.
fn send_content(
    mut reader: Box<dyn Read>,
    mut extents: Option<Extents>,
    path: &[u8],
    mut offset: u64,
    bytes: Option<u64>,
    ends: &mut Ends<SenderMessage, Reply>,
    meter: &Meter,
) -> Result<(), CopyError> {
    let failed = |error: io::Error| CopyError::io(path, error);
    let mut has_begun = false;
    loop {
        if let (Some(extents), Some(bytes)) = (&mut extents, bytes) {
            let data = extents.next(offset, bytes).map_err(failed)?;
            if data > offset && !has_begun {
                // The first offset tells the receiver how much of its partial file is kept.
                ends.say(SenderMessage::Content(Content::empty(offset)))?;
            }
            Meter::add(&meter.holes, data - offset);
            offset = data;
        }
        has_begun = true;

        let left = bytes.map_or(u64::MAX, |bytes| bytes.saturating_sub(offset));
        let mut chunk = BytesMut::zeroed(left.min(CHUNK as u64) as usize);
        let count = if left == 0 {
            0
        } else {
            read(&mut reader, &mut chunk).map_err(failed)?
        };
        chunk.truncate(count);
        if count == 0 && left > 0 && bytes.is_some() {
            return Err(CopyError::at(
                path,
                "the file became shorter while it was read",
            ));
        }

        let last = count == 0 || count as u64 == left;
        let content = Content {
            offset,
            bytes: chunk.freeze(),
            last,
            gone: false,
        };
        ends.say(SenderMessage::Content(content))?;
        offset += count as u64;
        meter.bytes.fetch_add(count as u64, Relaxed);
        if last {
            Meter::add(&meter.files, 1);
            return Ok(());
        }
    }
}

/// Returns whether the file begins with the bytes that the receiver already has.
fn begins_so(file: &mut File, have: Have, bytes: u64) -> io::Result<bool> {
    Ok(have.bytes <= bytes && checksum(file, have.bytes)? == Some(have.crc32))
}
