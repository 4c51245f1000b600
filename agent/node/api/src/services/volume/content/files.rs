//! Carries out the calls that name one path.

use std::{mem, ops::Range};

use guest::volume::{Operation, SetAttributes};
use proto::v1::{
    CreateFolderRequest, FilePermissions, ListFolderResponse, ReadFileResponse, RemovePathRequest,
    UpdatePathRequest, VolumeEntry, WriteFileRequest,
};
use rustix::{fs::RenameFlags, io::Errno};
use tonic::Streaming;

use super::{
    answers::AnswerSender,
    entry::{Entry, Place, permissions},
    part::Part,
    path::{self, LastLink, Resolved},
    session::{BLOCK, Session, unless},
    walk::{Walk, WalkEvent},
};
use crate::errors::{ApiError, invalid};

const FILE_MODE: u32 = 0o644;
/// A part of a list is sent once it has this many bytes.
const LIST_BYTES: usize = 64 << 10;

pub async fn list(
    session: Session,
    mut walk: Walk,
    answers: AnswerSender<ListFolderResponse>,
) -> Result<(), ApiError> {
    let mut part = ListFolderResponse::default();
    let mut bytes = 0;
    while let Some(visit) = walk.next(&session).await? {
        if let WalkEvent::Found(entry) = visit
            && let Some(entry) = unless(Errno::NOENT, session.describe(&entry).await)?
        {
            bytes += prost::Message::encoded_len(&entry);
            part.entries.push(entry);
        }

        if bytes >= LIST_BYTES {
            answers.send(mem::take(&mut part)).await?;
            bytes = 0;
        }
    }
    answers.send(part).await
}

/// Opens a file, so that it stays readable if it is replaced.
pub async fn open(session: &Session, path: &str) -> Result<Entry, ApiError> {
    let file = path::find(session, path.as_bytes(), LastLink::Target).await?;
    file.check_file()?;
    session.call(&file, Operation::Open(())).await?;
    Ok(file)
}

pub async fn read(
    session: Session,
    file: Entry,
    range: Range<u64>,
    answers: AnswerSender<ReadFileResponse>,
) -> Result<(), ApiError> {
    let end = range.end.min(file.attributes.size);
    for offset in (range.start..end).step_by(BLOCK) {
        let chunk = session.read(&file, offset, end).await?;
        answers.send(ReadFileResponse { chunk }).await?;
    }
    Ok(())
}

pub async fn write(
    session: Session,
    first: WriteFileRequest,
    rest: Streaming<WriteFileRequest>,
) -> Result<VolumeEntry, ApiError> {
    let (place, change) = destination(&session, &first).await?;
    let mut part = Part::resumable(&session, &place).await?;
    if let Err(error) = store(&session, &mut part, change, first, rest).await {
        part.discard(&session).await;
        return Err(error);
    }

    session.sync_name(&place).await?;
    Ok(part.file.message(&[]))
}

/// Returns the place of a new file, and its permissions.
async fn destination(
    session: &Session,
    request: &WriteFileRequest,
) -> Result<(Place, SetAttributes), ApiError> {
    let mut change = permissions(request.permissions)?;
    let parents = permissions(Some(FilePermissions {
        mode: request.parents_mode,
        ..request.permissions.unwrap_or_default()
    }))?;
    let parents = request.parents.then_some(parents);

    match path::resolve(session, request.path.as_bytes(), LastLink::Target, parents).await? {
        Resolved::Free(place) => {
            let default = permissions(Some(FilePermissions {
                mode: request.default_mode,
                ..FilePermissions::default()
            }))?;
            change.mode = change.mode.or(default.mode).or(Some(FILE_MODE));
            Ok((place, change))
        }
        Resolved::Existing(old) if request.replace => {
            old.check_file()?;
            change.mode.get_or_insert(old.mode());
            change.uid.get_or_insert(old.attributes.uid);
            change.gid.get_or_insert(old.attributes.gid);
            Ok((old.place, change))
        }
        Resolved::Existing(old) => Err(old.place.error(Errno::EXIST)),
    }
}

async fn store(
    session: &Session,
    part: &mut Part,
    change: SetAttributes,
    mut message: WriteFileRequest,
    mut rest: Streaming<WriteFileRequest>,
) -> Result<(), ApiError> {
    let flags = if message.replace {
        RenameFlags::empty()
    } else {
        RenameFlags::NOREPLACE
    };
    loop {
        part.write(session, part.end(), &message.chunk).await?;
        if message.complete {
            break;
        }

        let next = rest
            .message()
            .await
            .map_err(|status| invalid("chunk", status.message()))?;
        message = next.ok_or_else(|| invalid("complete", "must be set in the last message"))?;
    }

    part.complete(session, change).await?;
    part.install(session, flags).await
}

pub async fn create_folder(
    session: &Session,
    request: &CreateFolderRequest,
) -> Result<VolumeEntry, ApiError> {
    let permissions = permissions(request.permissions)?;
    let parents = request.parents.then_some(permissions);
    let folder =
        match path::resolve(session, request.path.as_bytes(), LastLink::Target, parents).await? {
            Resolved::Free(place) if request.parents => {
                session.ensure_folder(&place, permissions).await?
            }
            Resolved::Free(place) => session.create_folder(&place, permissions).await?,
            Resolved::Existing(entry) if request.parents && entry.kind().is_dir() => entry,
            Resolved::Existing(entry) => return Err(entry.place.error(Errno::EXIST)),
        };

    session.sync_name(&folder.place).await?;
    Ok(folder.message(&[]))
}

pub async fn update(
    session: &Session,
    request: &UpdatePathRequest,
) -> Result<VolumeEntry, ApiError> {
    let change = permissions(request.permissions)?;
    let entry = path::find(session, request.path.as_bytes(), LastLink::Target).await?;

    let entry = session.change(&entry, change).await?;
    session.sync(&entry).await?;
    Ok(entry.message(&[]))
}

pub async fn remove(session: &Session, request: &RemovePathRequest) -> Result<(), ApiError> {
    let entry = path::find(session, request.path.as_bytes(), LastLink::Itself).await?;
    if entry.place.name.is_empty() {
        return Err(invalid("path", "the volume's root cannot be removed"));
    }

    if request.recursive && entry.kind().is_dir() {
        remove_tree(session, &entry).await?;
    } else {
        session.remove(&entry).await?;
    }
    session.sync_name(&entry.place).await
}

async fn remove_tree(session: &Session, root: &Entry) -> Result<(), ApiError> {
    let mut walk = Walk::new(root, usize::MAX);
    while let Some(visit) = walk.next(session).await? {
        match visit {
            WalkEvent::Found(entry) if entry.kind().is_dir() => {}
            WalkEvent::Found(entry) | WalkEvent::Left(entry) => {
                unless(Errno::NOENT, session.remove(&entry).await)?;
            }
        }
    }
    Ok(())
}
