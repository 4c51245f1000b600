//! Reads and writes the objects of one cluster. Their names are relative to `PREFIX/CLUSTER`, so no call reaches the
//! objects of another cluster.

use std::{fmt, ops::Range};

use bytes::Bytes;
use domain::{BucketSettings, ClusterId};

use crate::{
    backend::{Backend, Listed},
    errors::BucketError,
    key::Key,
    owner::{self, OwnerRecord},
    secrets::Secrets,
};

pub struct Objects {
    backend: Backend,
    cluster: ClusterId,
    key: Key,
    owner: u128,
    is_read_only: bool,
}

impl Objects {
    /// Sends no request.
    pub fn open(
        cluster: ClusterId,
        settings: &BucketSettings,
        secrets: &Secrets,
    ) -> Result<Self, BucketError> {
        Ok(Self {
            backend: Backend::open(
                &settings.location,
                &secrets.credentials,
                &cluster.to_string(),
            )?,
            cluster,
            key: secrets.key.clone(),
            owner: settings.owner,
            is_read_only: settings.is_read_only,
        })
    }

    /// Encrypts a piece that will be at `offset` in the object `name`.
    pub fn encrypt(&self, name: &str, offset: u64, content: &[u8]) -> Result<Vec<u8>, BucketError> {
        self.key
            .encrypt(&self.full_name(name), offset, content)
            .map_err(|_| BucketError::NoRandomness)
    }

    /// Checks and decrypts a piece that was read at `offset` in the object `name`.
    pub fn decrypt(
        &self,
        name: &str,
        offset: u64,
        encrypted: &[u8],
    ) -> Result<Vec<u8>, BucketError> {
        self.key
            .open(&self.full_name(name), offset, encrypted)
            .map_err(|_| BucketError::Damaged(name.to_owned()))
    }

    /// Writes an object of one piece.
    pub async fn put(&self, name: &str, content: &[u8]) -> Result<(), BucketError> {
        self.put_encrypted(name, self.encrypt(name, 0, content)?.into())
            .await
    }

    /// Reads an object of one piece.
    pub async fn get(&self, name: &str) -> Result<Vec<u8>, BucketError> {
        self.decrypt(name, 0, &self.backend.get(name, None).await?)
    }

    /// Writes an object of encrypted pieces. It appears whole or not at all, and is durable when this returns.
    pub async fn put_encrypted(&self, name: &str, pieces: Bytes) -> Result<(), BucketError> {
        self.check_writable()?;
        self.backend.put(name, pieces).await
    }

    /// Reads exactly `range` of an object, without decrypting it.
    pub async fn get_encrypted(&self, name: &str, range: Range<u64>) -> Result<Bytes, BucketError> {
        let length = range.end - range.start;
        let pieces = self.backend.get(name, Some(range)).await?;

        if pieces.len() as u64 != length {
            return Err(BucketError::Damaged(name.to_owned()));
        }
        Ok(pieces)
    }

    /// All objects below `folder`, in any order. Their names include `folder`.
    pub async fn list(&self, folder: &str) -> Result<Vec<Listed>, BucketError> {
        self.backend.list(folder).await
    }

    /// The last parts of the names of the folders in `folder`, including those with only remains of broken writes.
    pub async fn folders(&self, folder: &str) -> Result<Vec<String>, BucketError> {
        self.backend.folders(folder).await
    }

    /// Whether the service has given an object a version, whose data stays when the object is deleted.
    pub async fn has_version(&self, name: &str) -> Result<bool, BucketError> {
        self.backend.has_version(name).await
    }

    /// Deletes all below `folder`, which need not exist.
    pub async fn delete_folder(&self, folder: &str) -> Result<(), BucketError> {
        self.check_writable()?;
        self.backend.delete_folder(folder).await
    }

    /// Returns the number of the cluster that owns the objects. `None` if there is no such record.
    pub async fn owner(&self) -> Result<Option<u128>, BucketError> {
        match self.backend.get(owner::NAME, None).await {
            Ok(record) => OwnerRecord::parse(&record)?.owner(&self.key).map(Some),
            Err(BucketError::Missing(_)) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Makes this cluster the owner, in place of any other.
    pub async fn claim(&self) -> Result<(), BucketError> {
        self.check_writable()?;
        self.backend
            .put(
                owner::NAME,
                OwnerRecord::new(self.owner, &self.key).to_string().into(),
            )
            .await
    }

    /// Checks that the bucket is there, and that this cluster may change it. A folder that is not mounted accepts
    /// writes and lacks all objects, so call this before relying on a write or on a missing object.
    pub async fn check_owner(&self) -> Result<(), BucketError> {
        self.check_writable()?;

        match self.owner().await? {
            None => Err(BucketError::Unclaimed),
            Some(owner) if owner != self.owner => Err(BucketError::TakenOver),
            Some(_) => Ok(()),
        }
    }

    /// Writes, reads, lists and deletes an object in `folder`, which must be new.
    pub async fn probe(&self, folder: &str) -> Result<(), BucketError> {
        let name = format!("{folder}/probe");
        self.put(&name, b"probe").await?;
        self.get(&name).await?;
        if self.list(folder).await?.is_empty() {
            return Err(BucketError::Missing(name));
        }

        self.delete_folder(folder).await
    }

    fn check_writable(&self) -> Result<(), BucketError> {
        if self.is_read_only {
            return Err(BucketError::ReadOnly);
        }
        Ok(())
    }

    fn full_name(&self, name: &str) -> String {
        format!("{}/{name}", self.cluster)
    }
}

impl fmt::Debug for Objects {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Objects")
            .field("cluster", &self.cluster)
            .finish_non_exhaustive()
    }
}
