//! Receives the content of one file of a copy, and continues an interrupted one.

use std::time::Duration;

use guest::{
    files::{CHUNK, Content, Have, Piece, Wanted, check},
    volume::SetAttributes,
};
use rustix::fs::{FileType, RenameFlags};

use super::{
    entry::{Place, modified_at},
    part::Part,
    session::Session,
};
use crate::errors::{ApiError, invalid};

/// Time that the call of an interrupted copy may need to notice.
const LOCK_TIMEOUT: Duration = Duration::from_secs(3);

pub struct Incoming {
    place: Place,
    piece: Piece,
    permissions: SetAttributes,
    pub wanted: Wanted,
    /// What an earlier copy has left.
    adopted: Option<Part>,
    /// Present once content has arrived.
    pub part: Option<Part>,
}

impl Incoming {
    pub async fn new(
        session: &Session,
        place: Place,
        piece: Piece,
        permissions: SetAttributes,
    ) -> Result<Self, ApiError> {
        let size = piece.bytes.unwrap_or(0);
        let adopted = if size > CHUNK as u64 {
            Part::adopt(session, &place, LOCK_TIMEOUT).await?
        } else {
            None
        };

        let mut wanted = Wanted {
            holes: piece.bytes.is_some(),
            ..Wanted::default()
        };
        if let Some(Part { file, .. }) = &adopted {
            let bytes = file.attributes.size.min(size);
            wanted.have = Some(Have {
                bytes,
                crc32: session.checksum(file, bytes).await?,
            });
        }
        Ok(Self {
            place,
            piece,
            permissions,
            wanted,
            adopted,
            part: None,
        })
    }

    pub async fn write(&mut self, session: &Session, content: &Content) -> Result<(), ApiError> {
        if content.gone {
            if let Some(part) = self.part.take().or(self.adopted.take()) {
                part.discard(session).await;
            }
            return Ok(());
        }
        self.check(content)?;

        let part = match self.part.take() {
            Some(part) => part,
            None => self.begin(session, content).await?,
        };
        let part = self.part.insert(part);
        part.write(session, content.offset, &content.bytes).await?;

        if content.last {
            let change = SetAttributes {
                mtime: modified_at(self.piece.modified_ns).mtime,
                // No write follows a hole at the end.
                size: content.bytes.is_empty().then_some(content.offset),
                ..self.permissions
            };
            part.complete(session, change).await?;
            part.install(session, RenameFlags::empty()).await?;
        }
        Ok(())
    }

    fn check(&self, content: &Content) -> Result<(), ApiError> {
        check::content(content).map_err(|malformed| invalid("content", &malformed.to_string()))?;

        let offset = content.offset;
        let is_in_order = match &self.part {
            Some(part) => offset == part.end() || (self.wanted.holes && offset > part.end()),
            None => offset == 0 || self.wanted.have.is_some_and(|have| have.bytes == offset),
        };
        if !is_in_order {
            return Err(invalid("content", "is out of order"));
        }

        let end = offset + content.bytes.len() as u64;
        if self
            .piece
            .bytes
            .is_some_and(|size| end > size || (content.last && end < size))
        {
            return Err(invalid("content", "differs from the announced length"));
        }
        Ok(())
    }

    async fn begin(&mut self, session: &Session, first: &Content) -> Result<Part, ApiError> {
        match self.adopted.take() {
            Some(mut part) => {
                part.truncate(session, first.offset).await?;
                Ok(part)
            }
            None if first.last => {
                Part::private(session, &self.place, FileType::RegularFile, Vec::new()).await
            }
            None => Part::resumable(session, &self.place).await,
        }
    }
}
