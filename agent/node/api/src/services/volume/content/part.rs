//! Partial files. A file is written beside its place, and renamed when it is complete.
//!
//! A large one has the name that copies into VMs use, and a lock. The next attempt finds it there, so an interruption
//! leaves at most one partial file for each place.

use std::time::Duration;

use guest::{
    files::part_name,
    volume::{Attributes, Create, END_OF_FILE, Lock, LockKind, Operation, SetAttributes, Write},
};
use rustix::{
    fs::{FileType, RenameFlags},
    io::Errno,
};
use tokio::time::{Instant, sleep};
use ulid::Ulid;

use super::{
    entry::{Entry, Place},
    session::{BLOCK, Session, unless},
};
use crate::errors::ApiError;

const MODE: u32 = 0o600;
const LOCK_PAUSE: Duration = Duration::from_millis(50);

pub struct Part {
    pub file: Entry,
    destination: Place,
    is_locked: bool,
    /// Content that is not written yet. It belongs at `offset`.
    buffer: Vec<u8>,
    offset: u64,
}

impl Part {
    fn new(file: Entry, destination: &Place, is_locked: bool) -> Self {
        Self {
            file,
            destination: destination.clone(),
            is_locked,
            buffer: Vec::new(),
            offset: 0,
        }
    }

    /// Creates a file or a link under a random name, which needs no lock. `target` is that of a link.
    pub async fn private(
        session: &Session,
        destination: &Place,
        kind: FileType,
        target: Vec<u8>,
    ) -> Result<Self, ApiError> {
        let place = beside(destination, Ulid::generate().to_string().as_bytes());
        let mode = if kind.is_symlink() { 0o777 } else { MODE };
        let file = session
            .create(
                &place,
                kind,
                Create {
                    mode,
                    target,
                    ..Create::default()
                },
            )
            .await?;
        Ok(Self::new(file, destination, false))
    }

    /// Returns an empty file that [`Self::adopt`] finds later, or a private one while another call writes that file.
    pub async fn resumable(session: &Session, destination: &Place) -> Result<Self, ApiError> {
        let place = beside(destination, &destination.name);
        let create = Create {
            mode: MODE,
            ..Create::default()
        };
        unless(
            Errno::EXIST,
            session.create(&place, FileType::RegularFile, create).await,
        )?;

        let Some(mut part) = Self::adopt(session, destination, Duration::ZERO).await? else {
            return Self::private(session, destination, FileType::RegularFile, Vec::new()).await;
        };
        part.truncate(session, 0).await?;
        Ok(part)
    }

    /// Takes over what an earlier attempt has left. Waits up to `timeout` for the end of that attempt.
    /// Removes a file that a guest's user could have written.
    pub async fn adopt(
        session: &Session,
        destination: &Place,
        timeout: Duration,
    ) -> Result<Option<Self>, ApiError> {
        let place = beside(destination, &destination.name);
        let found = session.look_up(&place).await?;
        let Some(found) =
            found.filter(|found| found.kind().is_file() && found.attributes.links == 1)
        else {
            return Ok(None);
        };
        if unless(Errno::NOENT, lock(session, &found, timeout).await)? != Some(true) {
            return Ok(None);
        }

        // The previous holder of the lock may have completed the file.
        match session.look_up(&place).await? {
            Some(file) if file.attributes.id == found.attributes.id => {
                let part = Self::new(file, destination, true);
                if is_private_to_root(&part.file.attributes) {
                    return Ok(Some(part));
                }
                // A new owner would not be enough: a guest's user may have the file open.
                part.discard(session).await;
                unlock(session, &found).await.map(|()| None)
            }
            _ => unlock(session, &found).await.map(|()| None),
        }
    }

    /// The position behind the last content.
    pub fn end(&self) -> u64 {
        self.offset + self.buffer.len() as u64
    }

    /// Keeps `size` bytes of an adopted file, and continues there.
    pub async fn truncate(&mut self, session: &Session, size: u64) -> Result<(), ApiError> {
        if self.file.attributes.size != size {
            let change = SetAttributes {
                size: Some(size),
                ..SetAttributes::default()
            };
            self.file = session.change(&self.file, change).await?;
        }
        self.offset = size;
        Ok(())
    }

    /// Leaves a hole if `offset` is behind [`Self::end`].
    pub async fn write(
        &mut self,
        session: &Session,
        offset: u64,
        content: &[u8],
    ) -> Result<(), ApiError> {
        if offset != self.end() {
            self.flush(session).await?;
            self.offset = offset;
        }

        for block in content.chunks(BLOCK) {
            if self.buffer.len() + block.len() > BLOCK {
                self.flush(session).await?;
            }
            self.buffer.extend_from_slice(block);
        }
        Ok(())
    }

    async fn flush(&mut self, session: &Session) -> Result<(), ApiError> {
        if !self.buffer.is_empty() {
            let write = Operation::Write(Write {
                offset: Some(self.offset),
            });
            session
                .exchange(
                    &self.destination,
                    self.file.attributes.id,
                    write,
                    &self.buffer,
                )
                .await?;
            self.offset = self.end();
            self.buffer.clear();
        }
        Ok(())
    }

    /// Writes the remaining content, sets the final attributes, and syncs.
    pub async fn complete(
        &mut self,
        session: &Session,
        change: SetAttributes,
    ) -> Result<(), ApiError> {
        self.flush(session).await?;
        self.file = session.change(&self.file, change).await?;

        // A link cannot be opened. It reaches the disk with its folder.
        if self.file.kind().is_file() {
            session.sync(&self.file).await?;
        }
        Ok(())
    }

    /// Gives the complete file its name.
    pub async fn install(&self, session: &Session, flags: RenameFlags) -> Result<(), ApiError> {
        session
            .rename(&self.file.place, &self.destination, flags)
            .await?;
        if self.is_locked {
            unlock(session, &self.file).await?;
        }
        Ok(())
    }

    /// Removes the file after a failure, which matters more than a failure of the removal.
    pub async fn discard(&self, session: &Session) {
        if let Err(error) = session.remove(&self.file).await {
            tracing::debug!(%error, "a partial file stays in a volume");
        }
    }

    /// Keeps the file after an interruption, if another attempt can find it.
    pub async fn abandon(&self, session: &Session) {
        if !self.is_locked {
            self.discard(session).await;
        }
    }
}

fn is_private_to_root(attributes: &Attributes) -> bool {
    attributes.uid == 0 && attributes.mode & 0o777 == MODE
}

fn beside(destination: &Place, name: &[u8]) -> Place {
    Place {
        name: part_name(name),
        ..destination.clone()
    }
}

fn flock(kind: LockKind) -> Operation {
    Operation::Lock(Lock {
        kind: kind.into(),
        end: END_OF_FILE,
        is_flock: true,
        ..Lock::default()
    })
}

/// Returns `false` if another client keeps the lock for all of `timeout`.
async fn lock(session: &Session, file: &Entry, timeout: Duration) -> Result<bool, ApiError> {
    let begun = Instant::now();
    while unless(
        Errno::AGAIN,
        session.call(file, flock(LockKind::Exclusive)).await,
    )?
    .is_none()
    {
        if begun.elapsed() >= timeout {
            return Ok(false);
        }
        sleep(LOCK_PAUSE).await;
    }
    Ok(true)
}

/// Another call may have replaced the file already.
async fn unlock(session: &Session, file: &Entry) -> Result<(), ApiError> {
    unless(
        Errno::NOENT,
        session.call(file, flock(LockKind::Unlock)).await,
    )
    .map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_file_that_a_user_can_open_is_not_private() {
        for (uid, mode, expected) in [
            (0, 0o100_600, true),
            (1000, 0o100_600, false),
            (0, 0o100_666, false),
        ] {
            let attributes = Attributes {
                uid,
                mode,
                ..Attributes::default()
            };
            assert_eq!(is_private_to_root(&attributes), expected);
        }
    }
}
