//! The image service of the fake agent.

use proto::{
    rpc::Answers,
    v1::{import_image_request::Part, *},
};
use tonic::{Request, Status, Streaming};

use super::{
    Shared,
    services::{Answer, unused},
};

impl image_service_server::ImageService for Shared {
    async fn import_image(&self, request: Request<Streaming<ImportImageRequest>>) -> Answer<Image> {
        let mut parts = request.into_inner();
        let mut image = Image::default();
        while let Some(part) = parts.message().await? {
            match part.part {
                Some(Part::Header(header)) => {
                    image.guest_agent = header.guest_agent;
                    (image.name, image.cmdline) = (header.name, header.cmdline);
                }
                Some(Part::BeginFile(kind)) => image.files.push(ImageFile {
                    kind,
                    ..Default::default()
                }),
                Some(Part::Chunk(chunk)) => {
                    let file = image
                        .files
                        .last_mut()
                        .ok_or_else(|| Status::invalid_argument("no file was begun"))?;
                    file.size_bytes += chunk.len() as u64;
                }
                Some(Part::Zeros(count)) => {
                    let file = image.files.last_mut();
                    file.ok_or_else(|| Status::invalid_argument("no file was begun"))?
                        .size_bytes += count;
                }
                Some(Part::BeginDiskLayer(_)) => return unused(),
                None => return Err(Status::invalid_argument("an empty part")),
            }
        }
        Ok(image)
    }

    async fn find_image_files(
        &self,
        _request: Request<FindImageFilesRequest>,
    ) -> Answer<FindImageFilesResponse> {
        unused()
    }

    async fn read_outline(
        &self,
        _request: Request<ReadOutlineRequest>,
    ) -> Answer<Answers<ReadOutlineResponse>> {
        unused()
    }

    async fn read_guest_files(
        &self,
        _request: Request<ReadGuestFilesRequest>,
    ) -> Answer<Answers<ReadGuestFilesResponse>> {
        unused()
    }

    async fn list_images(
        &self,
        _request: Request<ListImagesRequest>,
    ) -> Answer<ListImagesResponse> {
        unused()
    }

    async fn get_image(&self, _request: Request<GetImageRequest>) -> Answer<Image> {
        unused()
    }

    async fn commit_image(&self, _request: Request<CommitImageRequest>) -> Answer<Image> {
        unused()
    }

    async fn update_image(&self, _request: Request<UpdateImageRequest>) -> Answer<Image> {
        unused()
    }

    async fn replicate_image(&self, _request: Request<ReplicateImageRequest>) -> Answer<Image> {
        unused()
    }

    async fn delete_image(
        &self,
        _request: Request<DeleteImageRequest>,
    ) -> Answer<DeleteImageResponse> {
        unused()
    }
}
