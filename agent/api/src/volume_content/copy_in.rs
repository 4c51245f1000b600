//! The receiver of the [copy protocol](guest::files), for files in a volume. It follows no link inside the tree.

use std::collections::VecDeque;

use guest::{
    files::{AHEAD, Content, Done, Piece, PieceKind, Reply, Wanted, api, check},
    volume::SetAttributes,
};
use proto::v1::{
    CopyInRequest, CopyInResponse, CopyInStart, FilePermissions, copy_in_request::Part as Message,
};
use rustix::{
    fs::{FileType, RenameFlags},
    io::Errno,
};
use tonic::Streaming;

use super::{
    answers::AnswerSender,
    entry::{Entry, Place, modified_at, permissions},
    incoming::Incoming,
    part::Part,
    path::{self, LastLink, Resolved},
    session::Session,
};
use crate::errors::{ApiError, invalid};

pub async fn receive(
    session: Session,
    start: CopyInStart,
    inputs: Streaming<CopyInRequest>,
    answers: AnswerSender<CopyInResponse>,
) -> Result<(), ApiError> {
    let owner = permissions(Some(FilePermissions {
        mode: None,
        uid: start.uid,
        gid: start.gid,
    }))?;
    let mut receiver = Receiver {
        session,
        answers,
        owner,
        start: Some(start),
        root: None,
        folders: Vec::new(),
        waiting: VecDeque::new(),
    };
    let outcome = receiver.run(inputs).await;

    if let Some(Waiting::File(incoming)) = receiver.waiting.front()
        && let Some(part) = &incoming.part
    {
        match &outcome {
            Err(ApiError::Cancelled | ApiError::VolumeUnavailable(_)) => {
                part.abandon(&receiver.session).await
            }
            _ => part.discard(&receiver.session).await,
        }
    }
    outcome
}

struct Folder {
    entry: Entry,
    /// The time to set once the content is complete. Absent for a destination that only gets the source's content.
    modified_ns: Option<i64>,
}

/// Work that must wait until all earlier entries are complete.
enum Waiting {
    File(Box<Incoming>),
    Folder(Box<Folder>),
}

struct Receiver {
    session: Session,
    answers: AnswerSender<CopyInResponse>,
    /// The user and the group that the call has named, if any.
    owner: SetAttributes,
    /// Present until the tree's root is announced.
    start: Option<CopyInStart>,
    /// The place of the tree's root. Absent for a destination that only gets the source's content.
    root: Option<Place>,
    /// The folders that contain the last entry, from the tree's root down.
    folders: Vec<Folder>,
    waiting: VecDeque<Waiting>,
}

impl Receiver {
    async fn run(&mut self, mut inputs: Streaming<CopyInRequest>) -> Result<(), ApiError> {
        while let Ok(Some(request)) = inputs.message().await {
            match request.part {
                Some(Message::Piece(piece)) => self.handle_piece(api::piece(piece)).await?,
                Some(Message::Content(content)) => {
                    self.handle_content(api::content(content)).await?
                }
                Some(Message::End(_)) => return self.finish().await,
                Some(Message::Failed(reason)) => return Err(ApiError::WorkFailed(reason)),
                Some(Message::Start(_)) => {
                    return Err(invalid("start", "a call can start only one copy"));
                }
                // Only newer clients know this message.
                None => {}
            }
        }
        Err(ApiError::Cancelled)
    }

    async fn handle_piece(&mut self, piece: Piece) -> Result<(), ApiError> {
        let kind =
            check::piece(&piece).map_err(|malformed| invalid("piece", &malformed.to_string()))?;
        if self.waiting.len() > AHEAD + check::MAX_DEPTH + 1 {
            return Err(invalid(
                "piece",
                "too many entries were announced before their content",
            ));
        }
        let Some((name, above)) = piece.path.split_last() else {
            return self.handle_root(piece, kind).await;
        };

        self.leave_folders(piece.path.len()).await?;
        let is_in_order = self
            .folders
            .iter()
            .skip(1)
            .map(|folder| &folder.entry.place.name)
            .eq(above);
        let parent = match self.folders.last() {
            Some(parent) if is_in_order => parent,
            _ => return Err(invalid("piece", "an entry was announced before its folder")),
        };

        let place = parent.entry.child(name);
        self.create(place, piece, kind).await
    }

    /// Finds the destination as `cp` does.
    async fn handle_root(&mut self, piece: Piece, kind: PieceKind) -> Result<(), ApiError> {
        let start = self
            .start
            .take()
            .ok_or_else(|| invalid("piece", "the tree has two roots"))?;
        let is_file = kind == PieceKind::File;

        let place = match path::resolve(&self.session, &start.path, LastLink::Target, None).await? {
            Resolved::Free(place) if is_file && start.path.ends_with(b"/") => {
                return Err(place.error(Errno::NOENT));
            }
            Resolved::Free(place) => place,
            Resolved::Existing(entry) if !entry.kind().is_dir() => entry.place,
            Resolved::Existing(entry) if !start.name.is_empty() => entry.child(&start.name),
            Resolved::Existing(entry) if is_file => return Err(entry.place.error(Errno::ISDIR)),
            Resolved::Existing(entry) => {
                self.folders.push(Folder {
                    entry,
                    modified_ns: None,
                });
                return Ok(());
            }
        };
        self.root = Some(place.clone());
        self.create(place, piece, kind).await
    }

    async fn create(
        &mut self,
        place: Place,
        piece: Piece,
        kind: PieceKind,
    ) -> Result<(), ApiError> {
        match kind {
            PieceKind::File => self.request_content(place, piece).await,
            PieceKind::Link => self.create_link(&place, piece).await,
            PieceKind::Folder => {
                let permissions = self.permissions_for(&piece, None);
                let entry = self.session.ensure_folder(&place, permissions).await?;
                self.folders.push(Folder {
                    entry,
                    modified_ns: Some(piece.modified_ns),
                });
                Ok(())
            }
        }
    }

    /// Returns the file or link that a new one would replace. Fails for other types.
    async fn replaced(&self, place: &Place) -> Result<Option<Entry>, ApiError> {
        let existing = self.session.look_up(place).await?;
        if let Some(entry) = existing.as_ref().filter(|entry| !entry.kind().is_symlink()) {
            entry.check_file()?;
        }
        Ok(existing)
    }

    /// The owner and mode of an entry. What the call does not state is taken from the file that it replaces.
    fn permissions_for(&self, piece: &Piece, replaced: Option<&Entry>) -> SetAttributes {
        // A stream has neither a size nor a mode of its own.
        let keeps_mode = |old: &&Entry| piece.bytes.is_none() && old.kind().is_file();
        SetAttributes {
            mode: Some(replaced.filter(keeps_mode).map_or(piece.mode, Entry::mode)),
            uid: self.owner.uid.or(replaced.map(|old| old.attributes.uid)),
            gid: self.owner.gid.or(replaced.map(|old| old.attributes.gid)),
            ..SetAttributes::default()
        }
    }

    async fn create_link(&self, place: &Place, piece: Piece) -> Result<(), ApiError> {
        let replaced = self.replaced(place).await?;
        let change = SetAttributes {
            mode: None,
            mtime: modified_at(piece.modified_ns).mtime,
            ..self.permissions_for(&piece, replaced.as_ref())
        };

        let mut link = Part::private(&self.session, place, FileType::Symlink, piece.target).await?;
        link.complete(&self.session, change).await?;
        link.install(&self.session, RenameFlags::empty()).await
    }

    async fn request_content(&mut self, place: Place, piece: Piece) -> Result<(), ApiError> {
        let replaced = self.replaced(&place).await?;
        let permissions = self.permissions_for(&piece, replaced.as_ref());
        if let Some(old) = replaced
            && old.kind().is_file()
            && piece.bytes == Some(old.attributes.size)
            && piece.modified_ns == old.modified_ns()
        {
            if old.permissions() != permissions {
                self.session.change(&old, permissions).await?;
                self.session.sync(&old).await?;
            }
            return self
                .reply(Reply::Wanted(Wanted {
                    same: true,
                    ..Wanted::default()
                }))
                .await;
        }

        let incoming = self
            .answers
            .while_open(Incoming::new(&self.session, place, piece, permissions))
            .await?;
        let wanted = incoming.wanted;
        self.waiting.push_back(Waiting::File(Box::new(incoming)));
        self.reply(Reply::Wanted(wanted)).await
    }

    async fn handle_content(&mut self, content: Content) -> Result<(), ApiError> {
        let Some(Waiting::File(incoming)) = self.waiting.front_mut() else {
            return Err(invalid("content", "no file needs it"));
        };
        incoming.write(&self.session, &content).await?;

        if content.last || content.gone {
            self.waiting.pop_front();
            self.close_folders().await?;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<(), ApiError> {
        self.leave_folders(0).await?;
        if self.start.is_some() || !self.waiting.is_empty() {
            return Err(invalid("end", "the tree ends before all content was sent"));
        }

        if let Some(root) = &self.root {
            self.session.sync_name(root).await?;
        }
        self.reply(Reply::Done(Done::default())).await
    }

    /// Leaves all but the outermost `depth` folders.
    async fn leave_folders(&mut self, depth: usize) -> Result<(), ApiError> {
        let left = self.folders.split_off(depth.min(self.folders.len()));
        self.waiting
            .extend(left.into_iter().rev().map(Box::new).map(Waiting::Folder));
        self.close_folders().await
    }

    /// Sets the times and owners of the folders whose content is complete, and syncs them.
    async fn close_folders(&mut self) -> Result<(), ApiError> {
        while let Some(Waiting::Folder(folder)) = self.waiting.front() {
            if let Some(time) = folder.modified_ns {
                let change = SetAttributes {
                    mtime: modified_at(time).mtime,
                    ..self.owner
                };
                self.session.change(&folder.entry, change).await?;
            }
            self.session.sync(&folder.entry).await?;
            self.waiting.pop_front();
        }
        Ok(())
    }

    async fn reply(&self, reply: Reply) -> Result<(), ApiError> {
        self.answers
            .send(CopyInResponse {
                part: Some(api::copy_in_reply(reply)),
            })
            .await
    }
}
