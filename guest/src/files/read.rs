//! Sends files of this machine: [`send`].

use std::{
    collections::BTreeSet,
    io::{self, Read, Seek as _, SeekFrom},
    path::PathBuf,
};

use bytes::{Bytes, BytesMut};

use super::{
    CHUNK, CopyError, Ends, Meter, Piece, PieceKind, Reply, SenderMessage, TreeEnd, Wanted,
    holes::Extents,
    part::{checksum, digest, read},
    protocol::{self, Source, run_blocking},
    walk::{FoundFile, Walk},
};

/// The source of a copy.
pub enum From {
    /// A file, or a folder with its content.
    Path(PathBuf),
    /// The [unchecked](Meter::take_unchecked) files of an earlier copy of this path. They are announced
    /// without a size, so no receiver takes them for files that it has. They keep the mode that the
    /// earlier copy has set.
    Again(PathBuf, BTreeSet<Vec<u8>>),
    /// A reader whose content is sent as one file.
    Reader(Box<dyn Read + Send>),
}

/// Sends files. Returns after the receiver has confirmed that all of them are in place.
///
/// # Errors
/// Fails if the conversation is interrupted, or if a file cannot be read or became shorter. The
/// caller must report a local failure to the receiver.
pub fn send(
    from: From,
    ends: &mut Ends<SenderMessage, Reply>,
    meter: &Meter,
) -> Result<(), CopyError> {
    let mut source = match from {
        From::Path(path) => LocalSource::Tree(Walk::new(&path)?),
        From::Again(path, files) => LocalSource::Again(Walk::new(&path)?, files),
        From::Reader(reader) => LocalSource::Reader(Some(reader)),
    };
    run_blocking(protocol::send(&mut source, ends, meter))
}

enum LocalSource {
    Tree(Walk),
    Again(Walk, BTreeSet<Vec<u8>>),
    Reader(Option<Box<dyn Read + Send>>),
}

enum Found {
    File {
        file: FoundFile,
        /// The path for display.
        path: Vec<u8>,
        size: Option<u64>,
    },
    Reader(Box<dyn Read + Send>),
}

struct OpenFile {
    /// Stands where the previous chunk ended.
    reader: Box<dyn Read>,
    /// Present if holes are skipped.
    extents: Option<Extents>,
    /// The path for display.
    path: Vec<u8>,
    size: Option<u64>,
}

impl Source for LocalSource {
    type Error = CopyError;
    type Found = Found;
    type Open = OpenFile;

    async fn next_entry(&mut self) -> Result<Option<(Piece, Option<Found>)>, CopyError> {
        match self {
            Self::Tree(walk) => next_in(walk),
            Self::Again(walk, files) => {
                while let Some((mut piece, file)) = next_in(walk)? {
                    if file.is_none() || files.contains(&piece.path.join(&b'/')) {
                        piece.bytes = None;
                        piece.stored_bytes = None;
                        return Ok(Some((piece, file)));
                    }
                }
                Ok(None)
            }
            Self::Reader(reader) => Ok(reader
                .take()
                .map(|reader| (piece_of_stream(), Some(Found::Reader(reader))))),
        }
    }

    fn left_out(&mut self) -> TreeEnd {
        match self {
            Self::Tree(walk) => std::mem::take(&mut walk.left_out),
            Self::Again(..) | Self::Reader(_) => TreeEnd::default(),
        }
    }

    async fn open(
        &mut self,
        found: Found,
        wanted: &Wanted,
    ) -> Result<Option<(OpenFile, u64)>, CopyError> {
        match found {
            Found::File { file, path, size } => {
                open_file(file, &path, size, wanted).map_err(|error| CopyError::io(&path, error))
            }
            Found::Reader(reader) => {
                let stream = OpenFile {
                    reader,
                    extents: None,
                    path: b"standard input".to_vec(),
                    size: None,
                };
                Ok(Some((stream, 0)))
            }
        }
    }

    async fn read(&mut self, file: &mut OpenFile, offset: u64) -> Result<(u64, Bytes), CopyError> {
        let failed = |error: io::Error| CopyError::io(&file.path, error);
        let offset = match (&mut file.extents, file.size) {
            (Some(extents), Some(size)) => extents.next(offset, size).map_err(failed)?,
            _ => offset,
        };
        let left = file.size.map_or(u64::MAX, |size| size - offset);
        if left == 0 {
            return Ok((offset, Bytes::new()));
        }

        let mut chunk = BytesMut::zeroed(left.min(CHUNK as u64) as usize);
        let count = read(&mut file.reader, &mut chunk).map_err(failed)?;
        if count == 0 && file.size.is_some() {
            let problem = "the file became shorter while it was read";
            return Err(CopyError::at(&file.path, problem));
        }
        chunk.truncate(count);
        Ok((offset, chunk.freeze()))
    }

    async fn close(&mut self, _: OpenFile) -> Result<(), CopyError> {
        Ok(())
    }
}

fn next_in(walk: &mut Walk) -> Result<Option<(Piece, Option<Found>)>, CopyError> {
    Ok(walk.next()?.map(|(piece, file)| {
        let found = file.map(|file| Found::File {
            file,
            path: walk.shown(&piece.path),
            size: piece.bytes,
        });
        (piece, found)
    }))
}

fn piece_of_stream() -> Piece {
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    Piece {
        kind: PieceKind::File.into(),
        mode: 0o644,
        modified_ns: i64::try_from(now.unwrap_or_default().as_nanos()).unwrap_or(i64::MAX),
        ..Piece::default()
    }
}

/// Opens a file behind the bytes that the receiver has, and returns their number.
fn open_file(
    found: FoundFile,
    path: &[u8],
    size: Option<u64>,
    wanted: &Wanted,
) -> io::Result<Option<(OpenFile, u64)>> {
    let Some(mut file) = found.open()? else {
        return Ok(None);
    };

    let mut start = 0;
    if let (Some(have), Some(size)) = (wanted.have, size)
        && have.bytes <= size
        && checksum(&mut file, have.bytes)? == Some(have.crc32)
    {
        start = have.bytes;
    }
    if let Some(size) = size
        && !wanted.digest.is_empty()
        && digest(&file, size)? == wanted.digest
    {
        start = size;
    }
    file.seek(SeekFrom::Start(start))?;

    let open = OpenFile {
        extents: wanted.holes.then(|| Extents::of(&file)).transpose()?,
        reader: Box::new(file),
        path: path.to_vec(),
        size,
    };
    Ok(Some((open, start)))
}
