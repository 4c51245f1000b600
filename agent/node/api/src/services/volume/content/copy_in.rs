//! A volume as the destination of a [copy](guest::files).

use std::{collections::BTreeSet, time::Duration};

use guest::{
    files::{
        CHUNK, Content, Have, Limits, Meter, Piece, PieceKind, Reply, SenderMessage, Wanted, api,
        protocol::{self, Destination, Peer, Root},
    },
    volume::{FileId, SetAttributes},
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
    part::Part,
    path::{self, LastLink, Resolved},
    session::{Session, unless},
    small_files::SmallFiles,
};
use crate::errors::{ApiError, invalid};

/// Time that the call of an interrupted copy may need to notice.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

pub async fn receive(
    session: Session,
    small_files: SmallFiles,
    start: CopyInStart,
    inputs: Streaming<CopyInRequest>,
    answers: AnswerSender<CopyInResponse>,
) -> Result<(), ApiError> {
    let owner = permissions(Some(FilePermissions {
        mode: None,
        uid: start.uid,
        gid: start.gid,
    }))?;
    let mut tree = VolumeTree {
        session,
        small_files,
        answers: &answers,
        owner,
        start,
        root: None,
        new_folders: BTreeSet::new(),
    };
    let mut caller = Caller {
        inputs,
        answers: &answers,
    };

    let meter = Meter::default();
    let done = protocol::receive(&mut tree, Limits::OF_HOSTS, &mut caller, &meter).await;
    let written = tree.small_files.finish().await;
    let done = done.and_then(|done| written.map(|()| done))?;
    if let Some(root) = &tree.root {
        tree.session.sync_name(root).await?;
    }
    caller.send(Reply::Done(done)).await
}

struct Caller<'a> {
    inputs: Streaming<CopyInRequest>,
    answers: &'a AnswerSender<CopyInResponse>,
}

impl Peer<Reply, SenderMessage> for Caller<'_> {
    type Error = ApiError;

    async fn send(&mut self, reply: Reply) -> Result<(), ApiError> {
        let part = Some(api::copy_in_reply(reply));
        self.answers.send(CopyInResponse { part }).await
    }

    async fn receive(&mut self) -> Result<SenderMessage, ApiError> {
        while let Ok(Some(request)) = self.inputs.message().await {
            return match request.part {
                Some(Message::Piece(piece)) => Ok(SenderMessage::Piece(api::piece(piece))),
                Some(Message::Content(chunk)) => Ok(SenderMessage::Content(api::content(chunk))),
                Some(Message::End(end)) => Ok(SenderMessage::End(api::end(end))),
                Some(Message::Failed(reason)) => Err(ApiError::WorkFailed(reason)),
                Some(Message::Start(_)) => Err(invalid("start", "a call can start only one copy")),
                // Only newer clients know this message.
                None => continue,
            };
        }
        Err(ApiError::Cancelled)
    }
}

struct VolumeTree<'a> {
    session: Session,
    small_files: SmallFiles,
    answers: &'a AnswerSender<CopyInResponse>,
    /// The user and the group that the call has named, if any.
    owner: SetAttributes,
    start: CopyInStart,
    /// The place of the tree's root. Absent for a destination that only gets the source's content.
    root: Option<Place>,
    /// The open folders that this copy has created. Their names need no lookup.
    new_folders: BTreeSet<FileId>,
}

struct Folder {
    entry: Entry,
    /// The time to set once the content is complete. Absent for a destination that only gets the source's content.
    modified_ns: Option<i64>,
}

struct Incoming {
    place: Place,
    /// The attributes of the complete file.
    attributes: SetAttributes,
    /// What an earlier copy has left.
    adopted: Option<Part>,
    /// Present once content has arrived.
    part: Option<Part>,
}

impl Destination for VolumeTree<'_> {
    type Error = ApiError;
    type Place = Place;
    type Folder = Folder;
    type File = Incoming;

    /// Finds the destination as `cp` does.
    async fn root(&mut self, kind: PieceKind) -> Result<Root<Place, Folder>, ApiError> {
        let CopyInStart { path, name, .. } = &self.start;
        let is_file = kind == PieceKind::File;

        let place = match path::resolve(&self.session, path, LastLink::Target, None).await? {
            Resolved::Free(place) if is_file && path.ends_with(b"/") => {
                return Err(place.error(Errno::NOENT));
            }
            Resolved::Free(place) => place,
            Resolved::Existing(entry) if !entry.kind().is_dir() => entry.place,
            Resolved::Existing(entry) if !name.is_empty() => entry.child(name),
            Resolved::Existing(entry) if is_file => return Err(entry.place.error(Errno::ISDIR)),
            Resolved::Existing(entry) => {
                let modified_ns = None;
                return Ok(Root::Into(Folder { entry, modified_ns }));
            }
        };
        self.root = Some(place.clone());
        Ok(Root::At(place))
    }

    fn place_in(folder: &Folder, name: &[u8]) -> Place {
        folder.entry.child(name)
    }

    async fn enter_folder(&mut self, place: Place, piece: &Piece) -> Result<Folder, ApiError> {
        let permissions = self.permissions_for(piece, None);
        let entry = match unless(
            Errno::EXIST,
            self.session.create_folder(&place, permissions).await,
        )? {
            Some(created) => {
                self.new_folders.insert(created.attributes.id);
                created
            }
            None => self.session.ensure_folder(&place, permissions).await?,
        };
        Ok(Folder {
            entry,
            modified_ns: Some(piece.modified_ns),
        })
    }

    async fn close_folder(&mut self, folder: Folder) -> Result<(), ApiError> {
        self.small_files.finish().await?;
        self.new_folders.remove(&folder.entry.attributes.id);
        if let Some(time) = folder.modified_ns {
            let change = SetAttributes {
                mtime: modified_at(time).mtime,
                ..self.owner
            };
            self.session.change(&folder.entry, change).await?;
        }
        self.session.sync(&folder.entry).await
    }

    async fn create_link(&mut self, place: Place, piece: &Piece) -> Result<(), ApiError> {
        let replaced = self.replaced(&place).await?;
        let change = SetAttributes {
            mode: None,
            mtime: modified_at(piece.modified_ns).mtime,
            ..self.permissions_for(piece, replaced.as_ref())
        };

        let target = piece.target.clone();
        let mut link = Part::private(&self.session, &place, FileType::Symlink, target).await?;
        link.complete(&self.session, change).await?;
        link.install(&self.session, RenameFlags::empty()).await
    }

    async fn expect_file(
        &mut self,
        place: Place,
        piece: &Piece,
    ) -> Result<(Incoming, Wanted), ApiError> {
        let replaced = self.replaced(&place).await?;
        let permissions = self.permissions_for(piece, replaced.as_ref());

        let adopting = self.adopt(&place, piece.bytes.unwrap_or(0));
        let (adopted, have) = self.answers.while_open(adopting).await?.unzip();

        let mut digest = Vec::new();
        if let Some(old) = replaced
            && have.is_none()
            && old.kind().is_file()
            && old.permissions() == permissions
            && piece.may_equal(old.attributes.size, old.modified_ns())
        {
            // A guest may have shortened or removed the file, which is then copied.
            let hashing = async { Ok(self.session.digest(&old).await.unwrap_or_default()) };
            digest = self.answers.while_open(hashing).await?;
        }

        let incoming = Incoming {
            place,
            attributes: SetAttributes {
                mtime: modified_at(piece.modified_ns).mtime,
                ..permissions
            },
            adopted,
            part: None,
        };
        let wanted = Wanted {
            same: false,
            have,
            holes: piece.bytes.is_some(),
            digest,
        };
        Ok((incoming, wanted))
    }

    async fn write(&mut self, file: &mut Incoming, content: &Content) -> Result<(), ApiError> {
        let session = &self.session;
        if content.gone {
            if let Some(part) = file.adopted.take() {
                part.discard(session).await;
            }
            return Ok(());
        }

        let is_whole = content.offset == 0 && content.last;
        if is_whole && file.part.is_none() && file.adopted.is_none() {
            let (place, bytes) = (file.place.clone(), content.bytes.clone());
            return self.small_files.write(place, bytes, file.attributes).await;
        }

        let part = match file.part.take() {
            Some(part) => part,
            None => self.begin(file, content).await?,
        };
        let part = file.part.insert(part);
        part.write(session, content.offset, &content.bytes).await?;

        if content.last {
            let change = SetAttributes {
                // No write follows a hole at the end.
                size: content.bytes.is_empty().then_some(content.offset),
                ..file.attributes
            };
            part.complete(session, change).await?;
            part.install(session, RenameFlags::empty()).await?;
        }
        Ok(())
    }

    async fn abandon(&mut self, file: Incoming, error: &ApiError) {
        match (file.part, error) {
            (Some(part), ApiError::Cancelled | ApiError::VolumeUnavailable(_)) => {
                part.abandon(&self.session).await;
            }
            (Some(part), _) => part.discard(&self.session).await,
            (None, _) => {}
        }
    }
}

impl VolumeTree<'_> {
    /// Returns the file or link that a new one would replace. Fails for other types.
    async fn replaced(&self, place: &Place) -> Result<Option<Entry>, ApiError> {
        if self.new_folders.contains(&place.folder) {
            return Ok(None);
        }
        let existing = self.session.look_up(place).await?;
        if let Some(entry) = existing.as_ref().filter(|entry| !entry.kind().is_symlink()) {
            entry.check_file()?;
        }
        Ok(existing)
    }

    /// The owner and mode of an entry. What the call does not state is taken from the file that it replaces.
    fn permissions_for(&self, piece: &Piece, replaced: Option<&Entry>) -> SetAttributes {
        let keeps_mode = |old: &&Entry| piece.is_stream() && old.kind().is_file();
        SetAttributes {
            mode: Some(replaced.filter(keeps_mode).map_or(piece.mode, Entry::mode)),
            uid: self.owner.uid.or(replaced.map(|old| old.attributes.uid)),
            gid: self.owner.gid.or(replaced.map(|old| old.attributes.gid)),
            ..SetAttributes::default()
        }
    }

    /// Takes over what an earlier copy has left of a file with `size` bytes. A single chunk leaves nothing.
    async fn adopt(&self, place: &Place, size: u64) -> Result<Option<(Part, Have)>, ApiError> {
        if size <= CHUNK as u64 {
            return Ok(None);
        }
        let Some(part) = Part::adopt(&self.session, place, LOCK_TIMEOUT).await? else {
            return Ok(None);
        };

        let bytes = part.file.attributes.size.min(size);
        let crc32 = self.session.checksum(&part.file, bytes).await?;
        Ok(Some((part, Have { bytes, crc32 })))
    }

    /// Returns the partial file for content that begins with the chunk `first`.
    async fn begin(&self, file: &mut Incoming, first: &Content) -> Result<Part, ApiError> {
        let session = &self.session;
        match file.adopted.take() {
            Some(mut part) => {
                part.truncate(session, first.offset).await?;
                Ok(part)
            }
            None => Part::resumable(session, &file.place).await,
        }
    }
}
