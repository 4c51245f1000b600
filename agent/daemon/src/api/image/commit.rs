//! Creates an image from the disk of a snapshot.

use std::{error::Error, fs::File, io, sync::Arc};

use client::failure::chain;
use domain::{
    Actor, Blob, Content, DiskBlob, Image, ImageId, ImportImage, ObjectKind, Owned as _, Problem,
    Rejection, Response as Outcome, Snapshot, names,
};
use proto::v1::CommitImageRequest;
use tokio::time::Instant;
use trust::audit;
use ulid::Ulid;

use super::upload::Uploads;
use crate::{
    api::{
        call::{DEFAULT_TIMEOUT, request_key},
        cluster_access::ClusterAccess,
        disk_space::has_room,
        subjects::made,
    },
    errors::ApiError,
    host::Host,
    node::from_node,
    storage::{
        Storage,
        blobs::{Incoming, hex},
        errors::StorageError,
        names::layer_name,
    },
    vms::Vms,
};

from_node! {
    /// Makes images of snapshots.
    Committer {
        cluster: ClusterAccess,
        host: Arc<Host>,
        storage: Arc<Storage>,
        vms: Arc<Vms>,
        uploads: Uploads,
    }
}

impl Committer {
    /// Stores the disk of a snapshot as one file on this node, and proposes an image with that disk.
    pub async fn commit(
        &self,
        by: &Actor,
        request: &CommitImageRequest,
        deadline: Instant,
    ) -> Result<Outcome, ApiError> {
        let CommitImageRequest { name, snapshot, .. } = request;
        audit::about(|| made(by, format!("image {name} of snapshot {snapshot}")));
        names::check_name("name", name)?;
        let key = request_key(request, |request| &mut request.request_id);

        // Also protects the kernel and initrd, whose image may be deleted before the new image refers to them.
        let importing = self.storage.begin_import();
        let state = self.cluster.read(deadline).await?;
        // A repeated request gets the first answer, even if its snapshot was deleted since.
        if let Some(known) = state.requests.get(&by.owner, &key.id) {
            if known.body != key.body {
                return Err(Rejection::RequestIdReused { id: key.id }.into());
            }
            return Ok(known.outcome.clone()?);
        }

        let snapshot = names::snapshot(&state, by, snapshot)?;
        let content = content_of(snapshot)?;
        let image = state.images.get(&snapshot.spec.image);
        let image =
            image.ok_or_else(|| failed(&StorageError::UnknownImage(snapshot.spec.image)))?;
        let stand_in = Blob {
            sha256: [0; 32],
            size_bytes: 0,
        };
        let trial = self.import_command(name, snapshot, image, stand_in);
        self.cluster.try_out(by, Some(key.clone()), trial.into())?;

        let disk = self.flatten(snapshot, content, image).await?;
        // The snapshot may have been deleted, or may not be shared with the caller any more.
        names::snapshot(&self.cluster.state(), by, &snapshot.id.to_string())?;
        let blob = self.uploads.keep(disk).await?;

        let command = self.import_command(name, snapshot, image, blob).into();
        // The copy may have taken longer than a request usually may.
        let deadline = deadline.max(Instant::now() + DEFAULT_TIMEOUT);
        let proposed = self.cluster.propose_for(by, Some(key), command, deadline);
        let outcome = proposed.await?;

        // Removes the disk of a refused image, and the files of images that were deleted meanwhile.
        drop(importing);
        self.storage.left_over.notify_one();
        Ok(outcome?)
    }

    /// The command for an image that boots like `image`, and has the snapshot's disk in `blob`.
    fn import_command(
        &self,
        name: &str,
        snapshot: &Snapshot,
        image: &Image,
        blob: Blob,
    ) -> ImportImage {
        ImportImage {
            is_layer: false,
            id: ImageId(Ulid::new().0),
            name: name.to_owned(),
            kernel: image.kernel.clone(),
            initrd: image.initrd.clone(),
            disk: Some(DiskBlob {
                blob,
                virtual_bytes: snapshot.spec.disk_bytes,
            }),
            cmdline: image.cmdline.clone(),
            ready_line: image.ready_line.clone(),
            boot_timeout_ms: image.boot_timeout_ms,
            guest_agent: image.guest_agent,
            firmware: image.firmware,
            node: self.cluster.here(),
        }
    }

    /// Fetches a snapshot's layers and its image, and writes the snapshot's disk into one new file.
    pub async fn flatten(
        &self,
        snapshot: &Snapshot,
        content: &Content,
        image: &Image,
    ) -> Result<Incoming, ApiError> {
        has_room(&self.host)?;
        let storage = &self.storage;
        let fetch = async {
            let layers = storage.borrow_layers(snapshot, content).await?;
            storage.complete_image(image).await?;
            Ok(layers)
        };
        let fetched = self.uploads.while_there_is_room(fetch).await?;
        let _layers = fetched.map_err(|error| match error {
            // Leaves out the name of the image, which may not be shared with the caller.
            StorageError::Image { source, .. } => failed(&source),
            other => failed(&other),
        })?;

        let layout = &self.vms.engine().layout;
        let layers = content
            .layers
            .iter()
            .map(|id| layout.layer(&layer_name(*id)));
        let below = image
            .disk
            .iter()
            .map(|disk| layout.image(&hex(&disk.blob.sha256)));
        let files: io::Result<Vec<File>> = layers.chain(below).map(File::open).collect();
        let files = files.map_err(|error| failed(&error))?;
        self.merge(files, snapshot.spec.disk_bytes).await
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
        None => "is not ready: wait for the end of its capture",
        Some(_) if snapshot.nodes.is_empty() => "is lost: create a new snapshot",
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
