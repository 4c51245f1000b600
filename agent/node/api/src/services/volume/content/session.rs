//! A user's connection to the server of a volume, with a method for each request.

use std::time::Duration;

use bytes::Bytes;
use domain::{Actor, ObjectKind, Rejection, VolumeAccess, VolumeId};
use guest::volume::{Create, FileId, Operation, ROOT, Read, Rename, Reply, SetAttributes};
use proto::v1::VolumeEntry;
use rustix::{
    fs::{FileType, RenameFlags},
    io::Errno,
};
use tokio::time::timeout;
use vms::volumes::Connection;
use volume::client::{CallError, Client};

use super::entry::{Entry, Place};
use crate::{
    calls::cluster_access::ClusterAccess,
    errors::{ApiError, PathError},
};

/// Size of reads and writes in bytes. A call holds a few such blocks in memory.
pub const BLOCK: usize = 512 << 10;
/// Time limit for one reply. A sync of a large file needs the longest.
const REPLY_TIMEOUT: Duration = Duration::from_secs(120);
const FOLDER_MODE: u32 = 0o755;

/// What a session may do, for as long as the state agrees.
#[derive(Clone)]
pub struct Grant {
    pub cluster: ClusterAccess,
    pub by: Actor,
    pub volume: VolumeId,
    pub access: VolumeAccess,
}

impl Grant {
    pub fn check(&self) -> Result<(), ApiError> {
        let state = self.cluster.state();
        let volume = state.volumes.get(&self.volume);
        match volume.and_then(|volume| volume.access_of(&self.by)) {
            Some(access) if access >= self.access => Ok(()),
            Some(_) => Err(ApiError::Path(PathError {
                path: "/".to_owned(),
                errno: Errno::ROFS,
            })),
            None => Err(ApiError::Rejected(Rejection::NotFound {
                kind: ObjectKind::Volume,
                name: self.volume.to_string(),
            })),
        }
    }

    fn disk_full(&self, place: &Place) -> ApiError {
        let state = self.cluster.state();
        let disk = match state
            .volumes
            .get(&self.volume)
            .and_then(|volume| volume.node())
        {
            Some(node) => format!("the disk of node {}", state.node_name(node)),
            None => "the file system of the shared directory".to_owned(),
        };
        let path = String::from_utf8_lossy(&place.path);
        ApiError::VolumeDiskFull(format!("{path}: {disk} is full"))
    }
}

pub struct Session {
    client: Client,
    grant: Grant,
}

/// Turns the failure with `errno` into `None`.
pub fn unless<T>(errno: Errno, outcome: Result<T, ApiError>) -> Result<Option<T>, ApiError> {
    match outcome {
        Err(ApiError::Path(error)) if error.errno == errno => Ok(None),
        outcome => outcome.map(Some),
    }
}

impl Session {
    pub async fn start(connection: Connection, grant: Grant) -> Result<Self, ApiError> {
        let started = timeout(REPLY_TIMEOUT, Client::start(connection))
            .await
            .map_err(broken)?;
        Ok(Self {
            client: started.map_err(broken)?,
            grant,
        })
    }

    pub fn grant(&self) -> &Grant {
        &self.grant
    }

    /// Sends a request about `file`. Errors name `place`. A deleted file always gives `ENOENT`.
    pub async fn exchange(
        &self,
        place: &Place,
        file: FileId,
        operation: Operation,
        data: &[u8],
    ) -> Result<(Reply, Bytes), ApiError> {
        self.grant.check()?;
        if self.grant.access.is_read_only() && operation.is_change() {
            return Err(place.error(Errno::ROFS));
        }
        let reply = timeout(REPLY_TIMEOUT, self.client.call(file, operation, data))
            .await
            .map_err(broken)?;
        reply.map_err(|error| match error {
            CallError::Refused(Errno::STALE) => place.error(Errno::NOENT),
            CallError::Refused(errno) => place.error(errno),
            CallError::DiskFull => self.grant.disk_full(place),
            CallError::Broken(error) => broken(error),
        })
    }

    pub async fn call(&self, entry: &Entry, operation: Operation) -> Result<Reply, ApiError> {
        Ok(self
            .exchange(&entry.place, entry.attributes.id, operation, &[])
            .await?
            .0)
    }

    async fn call_folder(&self, place: &Place, operation: Operation) -> Result<Reply, ApiError> {
        Ok(self.exchange(place, place.folder, operation, &[]).await?.0)
    }

    /// Returns the volume's root under the name `path`.
    pub async fn root(&self, path: Bytes) -> Result<Entry, ApiError> {
        let place = Place {
            folder: ROOT,
            name: Vec::new(),
            path,
        };
        entry_of(
            &place,
            self.call_folder(&place, Operation::GetAttributes(()))
                .await?,
        )
    }

    /// Does not follow a link.
    pub async fn look_up(&self, place: &Place) -> Result<Option<Entry>, ApiError> {
        let reply = self
            .call_folder(place, Operation::Lookup(place.name.clone()))
            .await;
        unless(Errno::NOENT, reply)?
            .map(|reply| entry_of(place, reply))
            .transpose()
    }

    pub async fn create(
        &self,
        place: &Place,
        kind: FileType,
        create: Create,
    ) -> Result<Entry, ApiError> {
        let create = Create {
            name: place.name.clone(),
            mode: kind.as_raw_mode() | create.mode,
            ..create
        };
        entry_of(
            place,
            self.call_folder(place, Operation::Create(create)).await?,
        )
    }

    pub async fn create_folder(
        &self,
        place: &Place,
        permissions: SetAttributes,
    ) -> Result<Entry, ApiError> {
        let create = Create {
            mode: permissions.mode.unwrap_or(FOLDER_MODE),
            uid: permissions.uid.unwrap_or(0),
            gid: permissions.gid.unwrap_or(0),
            ..Create::default()
        };
        self.create(place, FileType::Directory, create).await
    }

    /// Creates a folder unless it exists. Fails if something else has its name.
    pub async fn ensure_folder(
        &self,
        place: &Place,
        permissions: SetAttributes,
    ) -> Result<Entry, ApiError> {
        if let Some(created) = unless(Errno::EXIST, self.create_folder(place, permissions).await)? {
            return Ok(created);
        }
        let existing = self.look_up(place).await?;
        existing
            .filter(|entry| entry.kind().is_dir())
            .ok_or_else(|| place.error(Errno::EXIST))
    }

    pub async fn change(&self, entry: &Entry, change: SetAttributes) -> Result<Entry, ApiError> {
        entry_of(
            &entry.place,
            self.call(entry, Operation::SetAttributes(change)).await?,
        )
    }

    pub async fn rename(
        &self,
        from: &Place,
        to: &Place,
        flags: RenameFlags,
    ) -> Result<(), ApiError> {
        let rename = Rename {
            name: from.name.clone(),
            new_folder: to.folder,
            new_name: to.name.clone(),
            flags: flags.bits(),
        };
        self.call_folder(from, Operation::Rename(rename))
            .await
            .map(drop)
    }

    /// A folder must be empty.
    pub async fn remove(&self, entry: &Entry) -> Result<(), ApiError> {
        let name = entry.place.name.clone();
        let operation = match entry.kind() {
            FileType::Directory => Operation::RemoveFolder(name),
            _ => Operation::Unlink(name),
        };
        self.call_folder(&entry.place, operation).await.map(drop)
    }

    /// Writes a file's content or a folder's names to disk, with its attributes.
    pub async fn sync(&self, entry: &Entry) -> Result<(), ApiError> {
        self.call(entry, Operation::Sync(())).await.map(drop)
    }

    /// Writes the creation or the removal of a name to disk.
    pub async fn sync_name(&self, place: &Place) -> Result<(), ApiError> {
        self.call_folder(place, Operation::Sync(())).await.map(drop)
    }

    /// Reads the first block of the bytes `offset..end`.
    pub async fn read(&self, file: &Entry, offset: u64, end: u64) -> Result<Bytes, ApiError> {
        let length = end.saturating_sub(offset).min(BLOCK as u64) as u32;
        let read = Operation::Read(Read { offset, length });
        let (_, block) = self
            .exchange(&file.place, file.attributes.id, read, &[])
            .await?;

        if block.len() != length as usize {
            return Err(file.place.error(Errno::NODATA));
        }
        Ok(block)
    }

    /// Returns the CRC-32 of a file's first `bytes` bytes.
    pub async fn checksum(&self, file: &Entry, bytes: u64) -> Result<u32, ApiError> {
        let mut crc = crc32fast::Hasher::new();
        for offset in (0..bytes).step_by(BLOCK) {
            crc.update(&self.read(file, offset, bytes).await?);
        }
        Ok(crc.finalize())
    }

    /// Returns the [digest](guest::files::Wanted::digest) of a file.
    pub async fn digest(&self, file: &Entry) -> Result<Vec<u8>, ApiError> {
        let bytes = file.attributes.size;
        let mut hasher = blake3::Hasher::new();
        for offset in (0..bytes).step_by(BLOCK) {
            hasher.update(&self.read(file, offset, bytes).await?);
        }
        Ok(hasher.finalize().as_bytes().to_vec())
    }

    /// Returns the target of a link, and nothing for other entries.
    pub async fn target(&self, entry: &Entry) -> Result<Bytes, ApiError> {
        if !entry.kind().is_symlink() {
            return Ok(Bytes::new());
        }

        let (_, target) = self
            .exchange(
                &entry.place,
                entry.attributes.id,
                Operation::ReadLink(()),
                &[],
            )
            .await?;
        if target.len() > guest::files::check::MAX_PATH {
            return Err(entry.place.error(Errno::NAMETOOLONG));
        }
        Ok(target)
    }

    pub async fn describe(&self, entry: &Entry) -> Result<VolumeEntry, ApiError> {
        Ok(entry.message(&self.target(entry).await?))
    }
}

fn entry_of(place: &Place, reply: Reply) -> Result<Entry, ApiError> {
    let attributes = reply.attributes.ok_or_else(|| place.error(Errno::IO))?;
    Ok(Entry {
        place: place.clone(),
        attributes,
    })
}

fn broken(cause: impl std::fmt::Display) -> ApiError {
    ApiError::VolumeUnavailable(format!("the connection to the volume broke: {cause}"))
}
