//! A volume as the source of a [copy](guest::files).

use bytes::Bytes;
use guest::{
    files::{
        CHUNK, Meter, NAMED, Piece, PieceKind, Reply, SenderMessage, TreeEnd, Wanted, api, check,
        is_part,
        protocol::{self, Peer, Source},
    },
    volume::Operation,
};
use proto::v1::{CopyOutRequest, CopyOutResponse, copy_out_request::Part};
use rustix::{fs::FileType, io::Errno};
use tonic::Streaming;

use super::{
    answers::AnswerSender,
    entry::Entry,
    path::{self, LastLink},
    session::{Session, unless},
    walk::{Walk, WalkEvent},
};
use crate::errors::{ApiError, invalid};

static ZEROS: [u8; CHUNK] = [0; CHUNK];

pub async fn send(
    session: Session,
    path: Bytes,
    inputs: Streaming<CopyOutRequest>,
    answers: AnswerSender<CopyOutResponse>,
) -> Result<(), ApiError> {
    let root = path::find(&session, &path, LastLink::Target).await?;
    if !root.kind().is_dir() {
        root.check_file()?;
    }

    let mut tree = VolumeTree {
        session,
        root_length: root.place.path.len(),
        walk: Walk::new(&root, usize::MAX),
        root: Some(root),
        left_out: TreeEnd::default(),
    };
    let mut caller = Caller {
        inputs,
        answers: &answers,
    };
    answers
        .while_open(protocol::send(&mut tree, &mut caller, &Meter::default()))
        .await
}

struct Caller<'a> {
    inputs: Streaming<CopyOutRequest>,
    answers: &'a AnswerSender<CopyOutResponse>,
}

impl Peer<SenderMessage, Reply> for Caller<'_> {
    type Error = ApiError;

    async fn send(&mut self, message: SenderMessage) -> Result<(), ApiError> {
        let part = Some(api::copy_out(message));
        self.answers.send(CopyOutResponse { part }).await
    }

    async fn receive(&mut self) -> Result<Reply, ApiError> {
        while let Ok(Some(request)) = self.inputs.message().await {
            return match request.part {
                Some(Part::Wanted(wanted)) => Ok(Reply::Wanted(api::wanted(wanted))),
                Some(Part::Done(done)) => Ok(Reply::Done(api::done(done))),
                Some(Part::Start(_)) => Err(invalid("start", "a call can start only one copy")),
                // Only newer clients know this message.
                None => continue,
            };
        }
        Err(ApiError::Cancelled)
    }
}

struct VolumeTree {
    session: Session,
    /// Present until it is announced.
    root: Option<Entry>,
    /// The length of the root's path.
    root_length: usize,
    walk: Walk,
    left_out: TreeEnd,
}

struct OpenFile {
    entry: Entry,
    /// Content that was read and not yet sent.
    block: Bytes,
    /// The server does not report holes, so a chunk of zeros in a sparse file counts as one.
    skips_zeros: bool,
}

impl Source for VolumeTree {
    type Error = ApiError;
    type Found = Entry;
    type Open = OpenFile;

    async fn next_entry(&mut self) -> Result<Option<(Piece, Option<Entry>)>, ApiError> {
        while let Some(entry) = self.next_found().await? {
            // A guest may have removed a link meanwhile.
            if let Some(piece) = unless(Errno::NOENT, self.describe(&entry).await)?.flatten() {
                return Ok(Some((piece, entry.kind().is_file().then_some(entry))));
            }
        }
        Ok(None)
    }

    fn left_out(&mut self) -> TreeEnd {
        std::mem::take(&mut self.left_out)
    }

    async fn open(
        &mut self,
        entry: Entry,
        wanted: &Wanted,
    ) -> Result<Option<(OpenFile, u64)>, ApiError> {
        let opened = self.session.call(&entry, Operation::Open(())).await;
        if unless(Errno::NOENT, opened)?.is_none() {
            return Ok(None);
        }

        let size = entry.attributes.size;
        let mut start = 0;
        if let Some(have) = wanted.have.filter(|have| have.bytes <= size)
            && self.session.checksum(&entry, have.bytes).await? == have.crc32
        {
            start = have.bytes;
        }
        if !wanted.digest.is_empty() && self.session.digest(&entry).await? == wanted.digest {
            start = size;
        }

        let file = OpenFile {
            skips_zeros: wanted.holes && stored_bytes(&entry) < size,
            block: Bytes::new(),
            entry,
        };
        Ok(Some((file, start)))
    }

    async fn read(
        &mut self,
        file: &mut OpenFile,
        mut offset: u64,
    ) -> Result<(u64, Bytes), ApiError> {
        let size = file.entry.attributes.size;
        loop {
            if file.block.is_empty() && offset < size {
                file.block = self.session.read(&file.entry, offset, size).await?;
            }
            let chunk = file.block.split_to(file.block.len().min(CHUNK));
            if !file.skips_zeros || chunk != ZEROS[..] {
                return Ok((offset, chunk));
            }
            offset += CHUNK as u64;
        }
    }

    async fn close(&mut self, file: OpenFile) -> Result<(), ApiError> {
        let closed = self.session.call(&file.entry, Operation::Close(())).await;
        closed.map(drop)
    }
}

impl VolumeTree {
    /// Partial files of other copies do not belong to the tree.
    async fn next_found(&mut self) -> Result<Option<Entry>, ApiError> {
        if let Some(root) = self.root.take() {
            return Ok(Some(root));
        }
        while let Some(event) = self.walk.next(&self.session).await? {
            if let WalkEvent::Found(entry) = event
                && (entry.kind().is_dir() || !is_part(&entry.place.name))
            {
                return Ok(Some(entry));
            }
        }
        Ok(None)
    }

    /// Returns `None` for an entry that cannot be copied.
    async fn describe(&mut self, entry: &Entry) -> Result<Option<Piece>, ApiError> {
        let below_root = &entry.place.path[self.root_length..];
        let path: Vec<_> = path::names(below_root).map(<[u8]>::to_vec).collect();
        let kind = match entry.kind() {
            FileType::RegularFile => PieceKind::File,
            FileType::Directory => PieceKind::Folder,
            FileType::Symlink => PieceKind::Link,
            _ => {
                self.left_out.left_out += 1;
                self.left_out.paths.push(path.join(&b'/'));
                self.left_out.paths.truncate(NAMED);
                return Ok(None);
            }
        };

        let is_file = kind == PieceKind::File;
        let piece = Piece {
            path,
            kind: kind.into(),
            mode: entry.mode(),
            modified_ns: entry.modified_ns(),
            bytes: is_file.then_some(entry.attributes.size),
            target: self.session.target(entry).await?.into(),
            stored_bytes: is_file.then_some(stored_bytes(entry)),
        };
        check::piece(&piece).map_err(|malformed| invalid("path", &malformed.to_string()))?;
        Ok(Some(piece))
    }
}

fn stored_bytes(file: &Entry) -> u64 {
    file.attributes.blocks.saturating_mul(512)
}
