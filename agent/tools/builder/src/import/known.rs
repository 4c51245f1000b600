//! Asks the cluster for the files of the owner's images, on which an import can build.

use std::{fmt::Display, io};

use client::{ask, failure::Failure, reach::Reach};
use container::{
    digest,
    root::{MAX_OUTLINE_BYTES, OutlineHeader},
};
use proto::v1::{
    DiskLayer, FindImageFilesRequest, FindImageFilesResponse, ReadOutlineRequest, Reason,
};
use tonic::Response;

use super::stack::Level;

/// The API's limit for the keys of a request.
const MAX_KEYS: usize = 4096;

/// The files that an import need not send.
#[derive(Default)]
pub(super) struct KnownFiles {
    pub chain: Vec<DiskLayer>,
    /// For each file of `chain`, the number of levels in and below it.
    pub ends: Vec<usize>,
    /// Hashes of the kernel and the initrd.
    pub boot_files: Vec<String>,
}

impl KnownFiles {
    pub fn levels(&self) -> usize {
        self.ends.last().copied().unwrap_or(0)
    }

    /// Returns how many of the image's layers the chain has.
    pub fn layers(&self, levels: &[Level]) -> usize {
        levels[..self.levels()]
            .iter()
            .filter_map(Level::layer)
            .count()
    }
}

/// The images of one owner.
#[derive(Clone, Copy)]
pub(super) struct Catalog<'a> {
    pub reach: &'a Reach,
    /// Empty for the caller's own.
    pub owner: &'a str,
}

impl<'a> Catalog<'a> {
    pub fn own(reach: &'a Reach) -> Self {
        Self { reach, owner: "" }
    }

    /// Finds the chain that has most of `levels`.
    pub async fn find(
        self,
        levels: &[Level],
        boot_files: &[String],
    ) -> Result<KnownFiles, Failure> {
        let keys: Vec<_> = levels.iter().map(|level| level.key.clone()).collect();
        let found = self.find_keys(&keys, boot_files).await?;

        let mut known = KnownFiles {
            boot_files: found.files,
            ..KnownFiles::default()
        };
        for file in found.disk_layers {
            let Some(skipped) = keys[known.levels()..]
                .iter()
                .position(|key| *key == file.key)
            else {
                break;
            };
            known.ends.push(known.levels() + skipped + 1);
            known.chain.push(file);
        }
        Ok(known)
    }

    pub async fn find_keys(
        self,
        keys: &[String],
        files: &[String],
    ) -> Result<FindImageFilesResponse, Failure> {
        let request = FindImageFilesRequest {
            keys: keys[keys.len().saturating_sub(MAX_KEYS)..].to_vec(),
            files: files.to_vec(),
            owner: self.owner.to_owned(),
        };
        ask!(self.reach, images.find_image_files, request.clone())
    }

    /// Fails with `Reason::NotFound` if the outline is gone or damaged.
    pub async fn outline(self, file: &DiskLayer) -> Result<Vec<u8>, Failure> {
        let request = ReadOutlineRequest {
            sha256: file.outline_sha256.clone(),
            owner: self.owner.to_owned(),
        };
        let download = self.reach.call(async |attempt| {
            let mut parts = attempt
                .images()
                .read_outline(attempt.request(request.clone()))
                .await?
                .into_inner();
            let mut outline = Vec::new();
            while outline.len() < MAX_OUTLINE_BYTES
                && let Some(part) = parts.message().await?
            {
                outline.extend_from_slice(&part.chunk);
            }
            Ok(Response::new(outline))
        });

        let outline = download.await?;
        if digest::digits(&digest::of(&outline)) != file.outline_sha256 {
            return Err(not_found(
                "the outline of a known layer does not match its checksum",
            ));
        }
        Ok(outline)
    }

    /// Returns `None` if the outline is gone or damaged.
    pub async fn header(self, file: &DiskLayer) -> Result<Option<OutlineHeader>, Failure> {
        let outline = self.outline(file).await;
        match outline.and_then(|outline| OutlineHeader::read(&outline).map_err(damaged)) {
            Err(failure) if failure.reason == Reason::NotFound => {
                eprintln!("warning: {}", failure.message());
                Ok(None)
            }
            header => header.map(Some),
        }
    }
}

/// A damaged outline counts as a missing one.
pub(super) fn damaged(error: io::Error) -> Failure {
    not_found(format!("the outline of a known layer is damaged: {error}"))
}

pub(super) fn not_found(problem: impl Display) -> Failure {
    let mut failure = Failure::refused(problem, "");
    failure.reason = Reason::NotFound;
    failure
}
