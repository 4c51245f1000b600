//! Creates an image from the disk of a snapshot.

use std::{error::Error, fs::File, io, sync::Arc};

use client::failure::chain;
use common::{blocking::blocking, host::Host};
use domain::{
    Actor, Blob, Content, DiskBlob, DiskLayer, Image, ImageId, ImportImage, MAX_DISK_LAYERS,
    ObjectKind, Owned as _, Problem, Rejection, Response as Outcome, Snapshot, names,
};
use proto::v1::CommitImageRequest;
use qemu::sparse;
use rustix::io::Errno;
use storage::{
    Storage,
    blobs::{Incoming, hex},
    errors::StorageError,
    names::layer_name,
    pins::FilePin,
};
use tokio::time::Instant;
use trust::audit;
use ulid::Ulid;
use vms::{
    Vms,
    launcher::{Launcher, Saving},
};

use super::upload::{Uploads, write_failed};
use crate::{
    calls::{
        call::{DEFAULT_TIMEOUT, request_key},
        cluster_access::ClusterAccess,
        disk_space::has_room,
        subjects::made,
    },
    errors::ApiError,
    parts::from_node,
};

from_node! {
    /// Makes images of snapshots.
    Committer {
        cluster: ClusterAccess,
        host: Arc<Host>,
        storage: Arc<Storage>,
        vms: Arc<Vms>,
        launcher: Arc<Launcher>,
        uploads: Uploads,
    }
}

impl Committer {
    /// Stores the disk of a snapshot on this node, and proposes an image with that disk. Also returns the disk's warning.
    pub async fn commit(
        &self,
        by: &Actor,
        request: &CommitImageRequest,
        deadline: Instant,
    ) -> Result<(Outcome, Option<String>), ApiError> {
        let CommitImageRequest { name, snapshot, .. } = request;
        audit::about(|| made(by, format!("image {name} of snapshot {snapshot}")));
        names::check_name("name", name)?;
        let key = request_key(request, |request| &mut request.request_id);

        let state = self.cluster.read_history(by, snapshot, deadline).await?;
        // A repeated request gets the first answer, even if its snapshot was deleted since.
        if let Some(known) = state.requests.get(&by.owner, &key.id) {
            if known.body != key.body {
                return Err(Rejection::RequestIdReused { id: key.id }.into());
            }
            return Ok((known.outcome.clone()?, None));
        }

        let snapshot = names::snapshot(&state, by, snapshot)?;
        content_of(snapshot)?;
        let image = state.images.get(&snapshot.spec.image);
        let image =
            image.ok_or_else(|| failed(&StorageError::UnknownImage(snapshot.spec.image)))?;
        // The snapshot's image may be deleted before the new image refers to its files.
        let pin = self.storage.pin_blobs(image.blobs());

        let stand_in = Blob {
            sha256: [0; 32],
            size_bytes: 0,
        };
        let trial = self.import_command(name, snapshot, image, vec![stand_in]);
        self.cluster.try_out(by, Some(key.clone()), trial.into())?;

        let (chain, warning) = self.open_chain(by, snapshot, image).await?;
        let files = self.store_disk(snapshot, chain, image, &pin).await?;
        // The snapshot may have been deleted, or may not be shared with the caller any more.
        names::snapshot(&self.cluster.state(), by, &snapshot.id.to_string())?;
        let command = self.import_command(name, snapshot, image, files).into();
        // The copy may have taken longer than a request usually may.
        let deadline = deadline.max(Instant::now() + DEFAULT_TIMEOUT);
        let proposed = self.cluster.propose_for(by, Some(key), command, deadline);
        let outcome = proposed.await?;

        // Removes the disk of a refused image, and the files of images that were deleted meanwhile.
        drop(pin);
        self.storage.left_over.notify_one();
        Ok((outcome?, warning))
    }

    /// Stores the disk of a snapshot among the images. Returns its files, lowest first.
    ///
    /// The snapshot's layers go on top of a layered image as they are, so that builds with common steps share them. Any
    /// other disk becomes one file, as does a chain that would be too long.
    async fn store_disk(
        &self,
        snapshot: &Snapshot,
        chain: Vec<File>,
        image: &Image,
        pin: &FilePin,
    ) -> Result<Vec<Blob>, ApiError> {
        let own_layers = chain.len()
            - image
                .root_disk()
                .into_iter()
                .flat_map(DiskBlob::files)
                .count();
        if !image.is_layered() || image.disk_layers().len() + own_layers > MAX_DISK_LAYERS {
            let disk = self.merge(chain, snapshot.spec.disk_bytes).await?;
            return Ok(vec![self.uploads.keep(disk, pin).await?]);
        }

        let mut files: Vec<Blob> = image
            .disk
            .iter()
            .flat_map(DiskBlob::files)
            .cloned()
            .collect();
        files.reverse();

        for layer in chain.into_iter().take(own_layers).rev() {
            let bytes = sparse::allocated_bytes(&layer.metadata().map_err(write_failed)?);
            if self.host.free_bytes().map_err(write_failed)?
                < self.host.reserves.disk.saturating_add(bytes)
            {
                return Err(write_failed(Errno::NOSPC.into()));
            }

            let mut copy = self.uploads.new_file()?;
            let copy = blocking(move || copy.copy_from(&layer).map(|()| copy))
                .await
                .map_err(write_failed)?;
            files.push(self.uploads.keep_disk_layer(copy, pin).await?.blob);
        }
        Ok(files)
    }

    /// The command for an image that boots like `image`, and has the snapshot's disk in `files`, lowest first.
    fn import_command(
        &self,
        name: &str,
        snapshot: &Snapshot,
        image: &Image,
        mut files: Vec<Blob>,
    ) -> ImportImage {
        // Without origins: they are claims of the owner of `image`, who may be another.
        let disk = files.pop().map(|blob| DiskBlob {
            blob,
            virtual_bytes: snapshot.spec.disk_bytes,
            lower: files
                .into_iter()
                .map(|blob| DiskLayer { blob, origin: None })
                .collect(),
        });

        let mut hardware = image.hardware.clone();
        hardware.remove(&domain::PlainHardware::Cdrom);

        ImportImage {
            is_layer: false,
            hardware,
            id: ImageId(Ulid::generate().0),
            name: name.to_owned(),
            kernel: image.kernel.clone(),
            initrd: image.initrd.clone(),
            disk,
            cmdline: image.cmdline.clone(),
            ready_line: image.ready_line.clone(),
            boot_timeout_ms: image.boot_timeout_ms,
            guest_agent: image.guest_agent,
            firmware: image.firmware,
            node: self.cluster.here(),
        }
    }

    /// Fetches a snapshot's layers and its image, and opens the files of its disk, topmost first. Also returns the
    /// disk's [warning](vms::launcher::SnapshotDisk::warning).
    pub async fn open_chain(
        &self,
        by: &Actor,
        snapshot: &Snapshot,
        image: &Image,
    ) -> Result<(Vec<File>, Option<String>), ApiError> {
        let content = content_of(snapshot)?;
        has_room(&self.host)?;
        let _until_opened = self.storage.pin_blobs(image.blobs());
        let storage = &self.storage;
        let fetch = async {
            let layers = storage.borrow_layers(snapshot, content).await?;
            storage.fetch_image(image.id).await?;
            Ok(layers)
        };
        let fetched = self.uploads.while_there_is_room(fetch).await?;
        let _layers = fetched.map_err(|error| match error {
            // Leaves out the name of the image, which may not be shared with the caller.
            StorageError::Image { source, .. } => failed(&source),
            other => failed(&other),
        })?;

        let disk = self
            .launcher
            .disk_of(&self.host, snapshot, content, &by.owner, Saving::Cache);
        let disk = Box::pin(disk).await.map_err(|error| failed(&error))?;

        let layout = &self.vms.engine().layout;
        let layers = disk.layers.iter().map(|id| layout.layer(&layer_name(*id)));
        let below = image
            .root_disk()
            .into_iter()
            .flat_map(DiskBlob::files)
            .map(|blob| layout.image(&hex(&blob.sha256)));
        let files: io::Result<Vec<File>> = layers.chain(below).map(File::open).collect();
        Ok((files.map_err(|error| failed(&error))?, disk.warning))
    }

    /// Writes a chain of qcow2 files, topmost first, into one new file.
    pub async fn merge(&self, files: Vec<File>, bytes: u64) -> Result<Incoming, ApiError> {
        let scratch = self.uploads.new_file()?;
        let mut disk = self.uploads.new_file()?;
        disk.is_written_by_others();
        let importer = self.uploads.importer();
        let conversion = importer.flatten(files, bytes, scratch.path(), disk.path());
        let converted = self.uploads.while_there_is_room(conversion).await?;
        converted.map_err(|error| failed(&error))?;
        Ok(disk)
    }
}

/// Returns the content of a snapshot whose disk can be read.
pub fn content_of(snapshot: &Snapshot) -> Result<&Content, Rejection> {
    let problem = match &snapshot.content {
        _ if snapshot.spec.disk_bytes == 0 => {
            "has no disk: use a snapshot of a VM that was created with --disk"
        }
        _ if !snapshot.spec.attachments.layers.mounts.is_empty() => {
            "has application layers, whose files are not on its disk: in a fork, copy them to another directory, remove the \
             layers with `fpagent layer unmount`, and take a new snapshot"
        }
        None => "is not ready: wait for the end of its capture",
        Some(_) if snapshot.is_lost() => "is lost: create a new snapshot",
        Some(content) => return Ok(content),
    };
    Err(Rejection::WrongState {
        kind: ObjectKind::Snapshot,
        name: snapshot.shown_name(),
        problem: Problem::text(problem),
    })
}

fn failed(error: &dyn Error) -> ApiError {
    ApiError::WorkFailed(format!("cannot copy the snapshot's disk: {}", chain(error)))
}
