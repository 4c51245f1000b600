//! Checks and reads the local files of an image. Decompresses disks, and finds the parts that contain only zeros.

use std::{
    fs::{self, File},
    io::{self, Read as _},
    os::unix::fs::{FileExt as _, FileTypeExt as _},
    path::{Path, PathBuf},
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    task::{Context, Poll, ready},
};

use async_compression::tokio::bufread::{BzDecoder, GzipDecoder, XzDecoder, ZstdDecoder};
use bytes::{Bytes, BytesMut};
use client::failure::{Failure, chain};
use formats::disk::format::{BEGINNING, Format, NotADisk};
use portable::compression::Compression;
use proto::v1::ImageFileKind;
use rustix::{fs::SeekFrom, io::Errno};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, BufReader, ReadBuf},
    task::spawn_blocking,
};

/// Largest piece, bytes.
pub(super) const CHUNK: usize = 1 << 20;

/// Largest size to which a compressed disk may expand, bytes. A small damaged or malicious file could otherwise keep
/// the import busy for days.
const EXPANDED_LIMIT: u64 = 1 << 40;

/// How a file is read.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Reading {
    /// Every byte is sent.
    Whole,
    /// Long runs of zeros are only counted.
    Sparse,
    /// The file is decompressed, and long runs of zeros are only counted.
    Packed(Compression),
}

/// A file that was checked and can be sent.
#[derive(Debug, Clone)]
pub struct LocalFile {
    kind: ImageFileKind,
    path: PathBuf,
    reading: Reading,
    /// Set for a file below the top of a disk.
    pub(super) layer_key: Option<String>,
    /// Size in bytes.
    pub size: u64,
}

impl LocalFile {
    /// Checks that a file can be read and, for a disk, that it can be imported.
    pub async fn check(kind: ImageFileKind, path: &Path) -> Result<Self, Failure> {
        let (file, size) = open(kind, path)?;
        let reading = match kind {
            ImageFileKind::Disk => match examine(file).await {
                Ok(reading) => reading,
                Err(problem) => {
                    let message = format!("{}: {}", path.display(), chain(&problem));
                    let hint = match problem {
                        NotADisk::Archive(_) => {
                            "if it is from `docker save`, import docker-archive:FILE"
                        }
                        _ => "",
                    };
                    return Err(Failure::refused(message, hint));
                }
            },
            ImageFileKind::Cdrom => {
                Format::of_cd(&mut &file).map_err(|problem| {
                    Failure::refused(format!("{}: {}", path.display(), chain(&problem)), "")
                })?;
                Reading::Whole
            }
            _ => Reading::Whole,
        };
        Ok(Self {
            kind,
            path: path.to_owned(),
            reading,
            layer_key: None,
            size,
        })
    }

    /// Like [`Self::check`], for a file below the top of a disk.
    pub(crate) async fn disk_layer(path: &Path, key: &str) -> Result<Self, Failure> {
        Ok(Self {
            layer_key: Some(key.to_owned()),
            ..Self::check(ImageFileKind::Disk, path).await?
        })
    }

    /// What the file is for.
    pub fn kind(&self) -> ImageFileKind {
        self.kind
    }

    /// The path that the user gave.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

/// Opens a regular file that is not empty, and returns its size.
fn open(kind: ImageFileKind, path: &Path) -> Result<(File, u64), Failure> {
    let word = kind.word();
    let metadata = fs::metadata(path).map_err(|error| unreadable(kind, path, &error))?;
    let what = match metadata.file_type() {
        kind if kind.is_file() => None,
        kind if kind.is_dir() => Some("a directory"),
        kind if kind.is_block_device() => Some("a block device"),
        _ => Some("something else"),
    };
    if let Some(what) = what {
        let message = format!("the {word} {} is no file but {what}", path.display());
        return Err(Failure::refused(
            message,
            "give a regular file; `qemu-img convert` turns a disk into one",
        ));
    }

    let file = File::open(path).map_err(|error| unreadable(kind, path, &error))?;
    if metadata.len() == 0 {
        return Err(Failure::refused(
            format!("the {word} {} is empty", path.display()),
            "check the path",
        ));
    }
    Ok((file, metadata.len()))
}

fn unreadable(kind: ImageFileKind, path: &Path, error: &io::Error) -> Failure {
    let word = kind.word();
    let hint = if kind == ImageFileKind::Disk && path.to_string_lossy().contains(':') {
        "check the path, or name a container image as docker://NAME:TAG"
    } else {
        "check the path"
    };
    Failure::refused(
        format!("the {word} {} cannot be read: {error}", path.display()),
        hint,
    )
}

/// Finds out how to read a disk. Refuses a file that cannot be imported.
async fn examine(mut file: File) -> Result<Reading, NotADisk> {
    let mut head = [0; 6];
    // A shorter file is no disk, which is found out below.
    let length = file.read(&mut head)?;
    if let Some(compression) = Compression::of_beginning(&head[..length]) {
        let mut beginning = Vec::new();
        let file = Counted::new(file);
        let reader = decompress(compression, file).take(BEGINNING as u64);
        std::pin::pin!(reader).read_to_end(&mut beginning).await?;
        Format::of_beginning(&beginning)?;
        return Ok(Reading::Packed(compression));
    }
    let format = spawn_blocking(move || Format::of_file(&mut file));
    Ok(match format.await.map_err(io::Error::other)?? {
        Format::Qcow2 => Reading::Whole,
        _ => Reading::Sparse,
    })
}

type Decompressed = Pin<Box<dyn AsyncRead + Send>>;

fn decompress(compression: Compression, file: Counted) -> Decompressed {
    macro_rules! decoder {
        ($decoder:ident) => {{
            let mut decoder = $decoder::new(BufReader::with_capacity(1 << 16, file));
            // Parallel compressors write several members.
            decoder.multiple_members(true);
            Box::pin(decoder)
        }};
    }
    match compression {
        Compression::Gzip => decoder!(GzipDecoder),
        Compression::Xz => decoder!(XzDecoder),
        Compression::Zstd => decoder!(ZstdDecoder),
        Compression::Bzip2 => decoder!(BzDecoder),
    }
}

/// Counts the bytes that are read from a file.
struct Counted {
    file: tokio::fs::File,
    count: Arc<AtomicU64>,
}

impl Counted {
    /// Reads from the beginning of the file.
    fn new(file: File) -> Self {
        // A failure shows itself when the file is read.
        let _position = rustix::fs::seek(&file, SeekFrom::Start(0));
        Self {
            file: file.into(),
            count: Arc::default(),
        }
    }
}

impl AsyncRead for Counted {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.file).poll_read(context, buffer))?;
        let read = buffer.filled().len() - before;
        self.count.fetch_add(read as u64, Ordering::Relaxed);
        Poll::Ready(Ok(()))
    }
}

/// A part of a file.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Piece {
    /// The next bytes.
    Data(Bytes),
    /// The next bytes are zeros: their number.
    Zeros(u64),
}

/// A file that is being read.
pub(super) struct UploadSource {
    path: PathBuf,
    content: Content,
    /// Bytes of the file that were read.
    read: u64,
    /// Value of `read` at the last call of [`UploadSource::newly_read`].
    reported: u64,
}

enum Content {
    Plain {
        file: Arc<File>,
        size: u64,
        skips_zeros: bool,
    },
    Packed {
        reader: Decompressed,
        compression: Compression,
        count: Arc<AtomicU64>,
        expanded: u64,
    },
}

impl UploadSource {
    pub(super) async fn open(file: &LocalFile) -> Result<Self, Failure> {
        let (opened, _) = open(file.kind, &file.path)?;
        let content = match file.reading {
            Reading::Packed(compression) => {
                let counted = Counted::new(opened);
                Content::Packed {
                    count: Arc::clone(&counted.count),
                    reader: decompress(compression, counted),
                    compression,
                    expanded: 0,
                }
            }
            reading => Content::Plain {
                file: Arc::new(opened),
                size: file.size,
                skips_zeros: reading == Reading::Sparse,
            },
        };
        Ok(Self {
            path: file.path.clone(),
            content,
            read: 0,
            reported: 0,
        })
    }

    /// Returns the number of bytes that were read from the file since the last call.
    pub(super) fn newly_read(&mut self) -> u64 {
        let newly = self.read - self.reported;
        self.reported = self.read;
        newly
    }

    /// Returns the next part of the file, or `None` at its end.
    pub(super) async fn next(&mut self) -> Result<Option<Piece>, Failure> {
        let path = &self.path;
        match &mut self.content {
            Content::Plain {
                file,
                size,
                skips_zeros,
            } => {
                if self.read == *size {
                    return Ok(None);
                }

                let file = Arc::clone(file);
                let size = *size;
                let skips_zeros = *skips_zeros;
                let place = self.read;
                let piece =
                    spawn_blocking(move || read_piece(&file, place, size, skips_zeros)).await;
                let piece = piece.map_err(io::Error::other).flatten().map_err(|error| {
                    Failure::refused(format!("{} cannot be read: {error}", path.display()), "")
                })?;

                self.read += match &piece {
                    Piece::Data(data) if data.is_empty() => {
                        return Err(Failure::refused(
                            format!("{} became shorter while it was sent", path.display()),
                            "stop the program that writes to it, and import it again",
                        ));
                    }
                    Piece::Data(data) => data.len() as u64,
                    Piece::Zeros(count) => *count,
                };
                Ok(Some(piece))
            }
            Content::Packed {
                reader,
                compression,
                count,
                expanded,
            } => {
                let chunk = read_chunk(reader).await.map_err(|error| {
                    let message = format!(
                        "{} cannot be decompressed with {compression}: {error}",
                        path.display()
                    );
                    Failure::refused(message, "download or copy it again")
                })?;

                self.read = count.load(Ordering::Relaxed);
                *expanded += chunk.len() as u64;
                if *expanded > EXPANDED_LIMIT {
                    return Err(Failure::refused(
                        format!(
                            "{} contains more than {}",
                            path.display(),
                            units::show_size(EXPANDED_LIMIT)
                        ),
                        "decompress it yourself, check it, and import the result",
                    ));
                }

                Ok(match chunk.len() {
                    0 => None,
                    _ => Some(piece(chunk.freeze())),
                })
            }
        }
    }
}

/// Reads a whole chunk, or the rest of the data.
async fn read_chunk(reader: &mut Decompressed) -> io::Result<BytesMut> {
    let mut chunk = BytesMut::with_capacity(CHUNK);
    while chunk.len() < CHUNK {
        if reader.read_buf(&mut chunk).await? == 0 {
            break;
        }
    }
    Ok(chunk)
}

/// Reads a file from `place` on. An empty piece means that the file has become shorter.
fn read_piece(file: &File, place: u64, size: u64, skips_zeros: bool) -> io::Result<Piece> {
    if skips_zeros {
        // Not all file systems know where a file has data. Then all of it is read.
        let data = match rustix::fs::seek(file, SeekFrom::Data(place)) {
            Ok(data) => data.min(size),
            Err(Errno::NXIO) => size,
            Err(_) => place,
        };
        if data > place {
            return Ok(Piece::Zeros(data - place));
        }
    }

    let length = usize::try_from(size - place).unwrap_or(CHUNK).min(CHUNK);
    let mut chunk = vec![0; length];
    let read = file.read_at(&mut chunk, place)?;
    chunk.truncate(read);
    if skips_zeros {
        Ok(piece(chunk.into()))
    } else {
        Ok(Piece::Data(chunk.into()))
    }
}

fn piece(data: Bytes) -> Piece {
    // Comparing the data with itself, moved by one byte, is as fast as `memcmp`.
    let is_zero = data.first() == Some(&0) && data[1..] == data[..data.len() - 1];
    if is_zero {
        Piece::Zeros(data.len() as u64)
    } else {
        Piece::Data(data)
    }
}
