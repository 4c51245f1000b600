//! The sender of the [copy protocol](guest::files), for files in a volume.

use std::collections::VecDeque;

use bytes::Bytes;
use guest::{
    files::{
        AHEAD, CHUNK, Content, NAMED, Piece, PieceKind, SenderMessage, TreeEnd, Wanted, api, check,
        is_part,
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

    let sender = Sender {
        session,
        answers: &answers,
        root,
    };
    answers.while_open(sender.run(inputs)).await
}

struct Sender<'a> {
    session: Session,
    answers: &'a AnswerSender<CopyOutResponse>,
    root: Entry,
}

impl Sender<'_> {
    async fn run(&self, mut inputs: Streaming<CopyOutRequest>) -> Result<(), ApiError> {
        let mut left_out = TreeEnd::default();
        self.announce(&self.root, &mut left_out).await?;
        let mut announced = VecDeque::from([self.root.clone()]);
        let mut walk = Walk::new(&self.root, usize::MAX);

        loop {
            while announced.len() < AHEAD
                && let Some(visit) = walk.next(&self.session).await?
            {
                if let WalkEvent::Found(entry) = visit
                    && (entry.kind().is_dir() || !is_part(&entry.place.name))
                {
                    unless(Errno::NOENT, self.announce(&entry, &mut left_out).await)?;
                    announced.push_back(entry);
                }
            }

            let Some(entry) = announced.pop_front() else {
                break;
            };
            if entry.kind().is_file() {
                let Part::Wanted(wanted) = receive(&mut inputs).await? else {
                    return Err(invalid("wanted", "each announced file needs an answer"));
                };
                self.send_file(&entry, api::wanted(wanted)).await?;
            }
        }

        self.say(SenderMessage::End(left_out)).await?;
        receive(&mut inputs).await.map(drop)
    }

    async fn announce(&self, entry: &Entry, left_out: &mut TreeEnd) -> Result<(), ApiError> {
        let below_root = &entry.place.path[self.root.place.path.len()..];
        let path: Vec<_> = path::names(below_root).map(<[u8]>::to_vec).collect();
        let kind = match entry.kind() {
            FileType::RegularFile => PieceKind::File,
            FileType::Directory => PieceKind::Folder,
            FileType::Symlink => PieceKind::Link,
            _ => {
                left_out.left_out += 1;
                left_out.paths.push(path.join(&b'/'));
                left_out.paths.truncate(NAMED);
                return Ok(());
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
        self.say(SenderMessage::Piece(piece)).await
    }

    async fn send_file(&self, file: &Entry, wanted: Wanted) -> Result<(), ApiError> {
        if wanted.same {
            return Ok(());
        }
        if unless(
            Errno::NOENT,
            self.session.call(file, Operation::Open(())).await,
        )?
        .is_none()
        {
            let gone = Content {
                last: true,
                gone: true,
                ..Content::empty(0)
            };
            return self.say(SenderMessage::Content(gone)).await;
        }

        let size = file.attributes.size;
        let mut start = 0;
        if let Some(have) = wanted.have.filter(|have| have.bytes <= size)
            && self.session.checksum(file, have.bytes).await? == have.crc32
        {
            start = have.bytes;
        }

        self.send_content(file, start, wanted.holes && stored_bytes(file) < size)
            .await?;
        self.session
            .call(file, Operation::Close(()))
            .await
            .map(drop)
    }

    async fn send_content(
        &self,
        file: &Entry,
        start: u64,
        skips_zeros: bool,
    ) -> Result<(), ApiError> {
        let size = file.attributes.size;
        let mut offset = start;
        let mut block = Bytes::new();
        loop {
            if block.is_empty() && offset < size {
                block = self.session.read(file, offset, size).await?;
            }
            let bytes = block.split_to(block.len().min(CHUNK));
            let end = offset + bytes.len() as u64;
            let last = end == size;

            // The first and the last chunk tell the receiver where the content begins and ends.
            if !skips_zeros || offset == start || last || bytes != ZEROS[..] {
                self.say(SenderMessage::Content(Content {
                    offset,
                    bytes,
                    last,
                    gone: false,
                }))
                .await?;
            }
            if last {
                return Ok(());
            }
            offset = end;
        }
    }

    async fn say(&self, message: SenderMessage) -> Result<(), ApiError> {
        self.answers
            .send(CopyOutResponse {
                part: Some(api::copy_out(message)),
            })
            .await
    }
}

fn stored_bytes(file: &Entry) -> u64 {
    file.attributes.blocks.saturating_mul(512)
}

/// Skips the messages that only newer clients know.
async fn receive(inputs: &mut Streaming<CopyOutRequest>) -> Result<Part, ApiError> {
    while let Ok(Some(request)) = inputs.message().await {
        if let Some(part) = request.part {
            return Ok(part);
        }
    }
    Err(ApiError::Cancelled)
}
