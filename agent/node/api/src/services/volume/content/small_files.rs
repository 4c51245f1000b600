//! Writes the small files of a copy into a volume, several at a time.
//!
//! Each file is synced before it gets its name, and a server answers one request of a connection after the other. With
//! several connections, the syncs overlap, and the file system commits them together.

use bytes::Bytes;
use futures::future::BoxFuture;
use guest::volume::SetAttributes;
use rustix::fs::{FileType, RenameFlags};
use tokio::task::JoinSet;

use super::{entry::Place, part::Part, session::Session};
use crate::errors::ApiError;

/// Limit for the connections of one copy. A volume has 512 for all calls.
const CONNECTIONS: usize = 16;

/// Opens another session with the volume.
type Connect = dyn Fn() -> BoxFuture<'static, Result<Session, ApiError>> + Send + Sync;

pub struct SmallFiles {
    connect: Box<Connect>,
    idle: Vec<Session>,
    writing: JoinSet<Result<Session, ApiError>>,
}

impl SmallFiles {
    pub fn new(connect: Box<Connect>) -> Self {
        Self {
            connect,
            idle: Vec::new(),
            writing: JoinSet::new(),
        }
    }

    /// Begins to write a whole file. May return the error of an earlier one.
    pub async fn write(
        &mut self,
        place: Place,
        content: Bytes,
        attributes: SetAttributes,
    ) -> Result<(), ApiError> {
        if self.writing.len() == CONNECTIONS {
            self.join_one().await?;
        }

        let idle = self.idle.pop();
        let connecting = (self.connect)();
        self.writing.spawn(async move {
            let session = match idle {
                Some(session) => session,
                None => connecting.await?,
            };
            write(&session, &place, &content, attributes).await?;
            Ok(session)
        });
        Ok(())
    }

    /// Waits for all files, also after an error, so that none is left partial.
    pub async fn finish(&mut self) -> Result<(), ApiError> {
        let mut outcome = Ok(());
        while !self.writing.is_empty() {
            outcome = outcome.and(self.join_one().await);
        }
        outcome
    }

    async fn join_one(&mut self) -> Result<(), ApiError> {
        let joined = self.writing.join_next().await.transpose();
        let written = joined.map_err(|error| ApiError::Internal(error.to_string()))?;
        self.idle.extend(written.transpose()?);
        Ok(())
    }
}

async fn write(
    session: &Session,
    place: &Place,
    content: &[u8],
    attributes: SetAttributes,
) -> Result<(), ApiError> {
    let mut part = Part::private(session, place, FileType::RegularFile, Vec::new()).await?;
    let written = async {
        part.write(session, 0, content).await?;
        part.complete(session, attributes).await?;
        part.install(session, RenameFlags::empty()).await
    };
    let written = written.await;
    if written.is_err() {
        part.discard(session).await;
    }
    written
}
