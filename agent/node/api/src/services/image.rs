//! Images: imports, commits, lists, changes and deletes them.

pub(crate) mod commit;
mod guest_files;
mod known;
pub(crate) mod replicate;
pub(crate) mod upload;

use std::{collections::BTreeSet, sync::Arc};

use common::host::Host;
use control::node::Settings;
use domain::{
    Actor, DeleteImage, ImageId, ImportImage, ObjectId, RequestKey, Response as Outcome,
    SetBootTimeout, State, names,
};
use futures::StreamExt as _;
use os::failpoint;
use prost::Message as _;
use proto::{
    rpc::Answers,
    v1::{
        CommitImageRequest, DeleteImageRequest, DeleteImageResponse, FindImageFilesRequest,
        FindImageFilesResponse, GetImageRequest, Image, ImportImageHeader, ImportImageRequest,
        ListImagesRequest, ListImagesResponse, ReadGuestFilesRequest, ReadGuestFilesResponse,
        ReadOutlineRequest, ReadOutlineResponse, ReplicateImageRequest, UpdateImageRequest,
        image_service_server::ImageService, import_image_request::Part,
    },
};
use sha2::{Digest as _, Sha256};
use storage::Storage;
use tokio::time::Instant;
use tokio_util::io::ReaderStream;
use tonic::{Request, Status, Streaming};
use trust::audit;
use ulid::Ulid;

use self::{
    commit::Committer,
    known::KnownFiles,
    replicate::Replicator,
    upload::{UploadedFiles, Uploads},
};
use crate::{
    calls::{
        call::{DEFAULT_TIMEOUT, asked, for_owner, request_key, unexpected},
        cluster_access::ClusterAccess,
        completion::wait_until_purged,
        disk_space::has_room,
        subjects::made,
    },
    convert,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Default boot timeout of an image, milliseconds.
const BOOT_TIMEOUT_MS: u64 = 60_000;
/// Default boot timeout of an image that boots a distribution from its disk. Without KVM this takes minutes.
const DISTRIBUTION_BOOT_TIMEOUT_MS: u64 = 15 * 60_000;

/// Bytes of an outline in one message.
const OUTLINE_CHUNK: usize = 256 << 10;

from_node! {
    /// Implements `ImageService`.
    ImageApi {
        cluster: ClusterAccess,
        host: Arc<Host>,
        storage: Arc<Storage>,
        uploads: Uploads,
        committer: Committer,
        known: KnownFiles,
        replicator: Replicator,
        settings: Arc<Settings>,
    }
}

impl ImageService for ImageApi {
    async fn import_image(
        &self,
        request: Request<Streaming<ImportImageRequest>>,
    ) -> Result<Image, Status> {
        let (by, deadline) = asked(&request)?;
        let mut parts = request.into_inner();
        has_room(&self.host)?;
        let header = match parts.message().await?.and_then(|first| first.part) {
            Some(Part::Header(header)) => header,
            _ => return Err(invalid("part", "the first message must be the header").into()),
        };
        let by = for_owner(by, &header.owner)?;
        audit::about(|| made(&by, format!("image {}", header.name)));
        names::check_name("name", &header.name).map_err(ApiError::from)?;

        let cleanup = CollectOnDrop(&self.storage);
        let pin = self.storage.pins.pin();
        let state = self.cluster.read(deadline).await?;
        let known = self.known.take(&state, &by.owner, &header, &pin).await?;
        failpoint::reached("image.known-files-here");
        let files = self.uploads.take_files(&mut parts, known, &pin).await?;
        failpoint::reached("image.files-kept");

        // The upload may have taken longer than a request usually may.
        let deadline = deadline.max(Instant::now() + DEFAULT_TIMEOUT);
        Self::check_files(&header, &files)?;
        let key = import_key(&header, &files);
        let command = self.import_command(header, files)?.into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;
        std::mem::forget(cleanup);
        Ok(self.changed_image(&by, outcome)?)
    }

    async fn find_image_files(
        &self,
        request: Request<FindImageFilesRequest>,
    ) -> Result<FindImageFilesResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;

        let state = self.cluster.read(deadline).await?;
        Ok(self.known.find(&state, &by.owner, &request).await?)
    }

    async fn read_outline(
        &self,
        request: Request<ReadOutlineRequest>,
    ) -> Result<Answers<ReadOutlineResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;

        let state = self.cluster.read(deadline).await?;
        let file = self
            .known
            .open_outline(&state, &by.owner, &request.sha256)
            .await?;
        let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), OUTLINE_CHUNK);
        Ok(chunks
            .map(|chunk| Ok(ReadOutlineResponse { chunk: chunk? }))
            .boxed())
    }

    async fn read_guest_files(
        &self,
        request: Request<ReadGuestFilesRequest>,
    ) -> Result<Answers<ReadGuestFilesResponse>, Status> {
        guest_files::read(&self.settings.guest, &request.get_ref().known).await
    }

    async fn commit_image(&self, request: Request<CommitImageRequest>) -> Result<Image, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let by = for_owner(by, &request.owner)?;
        let (outcome, warning) = self.committer.commit(&by, &request, deadline).await?;
        Ok(Image {
            warnings: warning.into_iter().collect(),
            ..self.changed_image(&by, outcome)?
        })
    }

    async fn list_images(
        &self,
        request: Request<ListImagesRequest>,
    ) -> Result<ListImagesResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let state = self.cluster.read(deadline).await?;
        let listed = if request.get_ref().unused_bases {
            unused_bases(&state)
        } else {
            state.images.values().collect()
        };
        let mut images: Vec<_> = listed
            .into_iter()
            .filter(|image| image.ownership.is_seen_by(&by))
            .filter(|image| image.is_layer == request.get_ref().layers)
            .map(|image| convert::image(&state, &by, image))
            .collect();
        images.sort_by(|a, b| (&a.name, &a.owner).cmp(&(&b.name, &b.owner)));
        Ok(ListImagesResponse { images })
    }

    async fn get_image(&self, request: Request<GetImageRequest>) -> Result<Image, Status> {
        let (by, deadline) = asked(&request)?;
        let GetImageRequest { image: name, layer } = request.into_inner();
        let find = if layer { names::layer } else { names::image };
        audit::about(|| format!("image {name}"));
        let state = self.cluster.read(deadline).await?;
        let image = find(&state, &by, &name).map_err(ApiError::from)?;
        Ok(convert::image(&state, &by, image))
    }

    async fn update_image(&self, request: Request<UpdateImageRequest>) -> Result<Image, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        audit::about(|| format!("image {}", request.image));
        let state = self.cluster.read(deadline).await?;
        names::image(&state, &by, &request.image).map_err(ApiError::from)?;

        let key = request_key(&request, |request| &mut request.request_id);
        let command = SetBootTimeout {
            image: request.image,
            boot_timeout_ms: request.boot_timeout_ms,
        }
        .into();
        let outcome = self.cluster.change(&by, key, command, deadline).await?;
        Ok(self.changed_image(&by, outcome)?)
    }

    async fn replicate_image(
        &self,
        request: Request<ReplicateImageRequest>,
    ) -> Result<Image, Status> {
        let (by, deadline) = asked(&request)?;
        let replicated = self
            .replicator
            .replicate(&by, request.into_inner(), deadline);
        replicated.await.map_err(Status::from)
    }

    async fn delete_image(
        &self,
        request: Request<DeleteImageRequest>,
    ) -> Result<DeleteImageResponse, Status> {
        let (by, deadline) = asked(&request)?;
        let request = request.into_inner();
        let state = self.cluster.read(deadline).await?;
        let id = names::image(&state, &by, &request.image).map(|image| image.id);

        let key = request_key(&request, |request| &mut request.request_id);
        self.cluster
            .change(
                &by,
                key,
                DeleteImage {
                    image: request.image,
                }
                .into(),
                deadline,
            )
            .await?;

        if let Ok(id) = id {
            // Nodes that are offline delete their copy when they return.
            wait_until_purged(&self.cluster, ObjectId::Image(id), deadline).await;
        }
        Ok(DeleteImageResponse {})
    }
}

/// Asks for a collection of unused files when an import fails or is abandoned.
struct CollectOnDrop<'a>(&'a Storage);

impl Drop for CollectOnDrop<'_> {
    fn drop(&mut self) {
        self.0.left_over.notify_one();
    }
}

impl ImageApi {
    /// Refuses files that do not fit together.
    fn check_files(header: &ImportImageHeader, files: &UploadedFiles) -> Result<(), ApiError> {
        if files.kernel.is_none() && (!header.cmdline.is_empty() || files.initrd.is_some()) {
            return Err(invalid(
                "kernel",
                "an initrd or a command line needs a kernel",
            ));
        }
        if !files.disk_layers.is_empty() && (files.disk.is_none() || files.kernel.is_none()) {
            return Err(invalid(
                "beginDiskLayer",
                "an image with disk layers needs a kernel, and a disk on top of them",
            ));
        }

        Ok(())
    }

    fn import_command(
        &self,
        header: ImportImageHeader,
        files: UploadedFiles,
    ) -> Result<ImportImage, ApiError> {
        let mut hardware = convert::screen::hardware(&header.hardware)?;
        hardware.extend(files.is_cdrom.then_some(domain::PlainHardware::Cdrom));
        let guest_agent = convert::spec::guest_agent(header.guest_agent());
        let firmware = files.boot_firmware();

        Ok(ImportImage {
            id: ImageId(Ulid::generate().0),
            name: header.name,
            kernel: files.kernel,
            initrd: files.initrd,
            disk: files.disk,
            cmdline: header.cmdline,
            ready_line: Some(header.ready_line).filter(|line| !line.is_empty()),
            boot_timeout_ms: match header.boot_timeout_ms {
                0 if firmware.is_some() => DISTRIBUTION_BOOT_TIMEOUT_MS,
                0 => BOOT_TIMEOUT_MS,
                chosen => chosen,
            },
            guest_agent,
            firmware,
            is_layer: files.is_layer,
            hardware,
            node: self.cluster.here(),
        })
    }

    /// Builds the message for the image that a command has created or changed.
    fn changed_image(&self, by: &Actor, outcome: Outcome) -> Result<Image, ApiError> {
        let Outcome::Image(id) = outcome else {
            return Err(unexpected(outcome));
        };
        let state = self.cluster.state();
        let image = names::image(&state, by, &id.to_string())?;
        Ok(convert::image(&state, by, image))
    }
}

/// The images that builds have imported for themselves, and on which nothing depends.
fn unused_bases(state: &State) -> Vec<&Arc<domain::Image>> {
    let mut used: BTreeSet<_> = state.vms.values().map(|vm| vm.spec.image).collect();
    used.extend(state.snapshots.values().map(|snapshot| snapshot.spec.image));

    let images = state.images.values();
    images
        .filter(|image| image.is_build_cache() && !used.contains(&image.id))
        .collect()
}

/// Returns the request key of an import: a hash of the header and of all files. A repeated import has the same key.
fn import_key(header: &ImportImageHeader, files: &UploadedFiles) -> RequestKey {
    // A repeated import finds files that the first one has sent.
    let header = &ImportImageHeader {
        known_kernel: String::new(),
        known_initrd: String::new(),
        known_disk_layers: Vec::new(),
        ..header.clone()
    };

    let mut key = request_key(header, |header| &mut header.request_id);
    let mut hash = Sha256::new()
        .chain_update(key.body)
        .chain_update(header.encoded_len().to_be_bytes());
    for blob in [&files.kernel, &files.initrd] {
        hash.update(blob.as_ref().map_or([0; 32], |blob| blob.sha256));
    }
    // Not the hash of the stored disk: another node may convert the same file in another way.
    hash.update(files.received_disk.unwrap_or_default());
    for layer in &files.disk_layers {
        hash.update(layer.blob.sha256);
    }
    key.body = hash.finalize().into();
    key
}
