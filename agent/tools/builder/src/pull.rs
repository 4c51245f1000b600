//! Finds the owner's image of a container image or of a CD, and imports it if there is none. For `vm create` and for workers.

use std::path::Path;

use client::{ask, failure::Failure, pulled::NamePrefix, reach::Reach};
use container::image::{Location, Pull};
use proto::v1::{
    GetQuotaRequest, Image, ImportImageHeader, ListImagesRequest, ListNodesRequest, NodeState,
};
use ulid::Ulid;

use crate::{
    import::{Container, FREE_BYTES, kernel, name_ports},
    upload::{self, LocalFile},
    work::refused,
};

/// A container image that the cluster should have.
pub struct ImagePull<'a> {
    pub location: Location,
    /// With `refreshes`, the registry is asked also if the cluster has an image. Files are always read.
    pub pull: Pull,
    /// The folder with the kernel and the initrd. Only an import needs it.
    pub guest: &'a Path,
    /// Empty for the caller's own owner.
    pub owner: &'a str,
}

impl ImagePull<'_> {
    /// Returns the image. Pulls that run at the same time return the same one.
    pub async fn run(self, reach: &Reach) -> Result<Image, Failure> {
        let prefix = self.prefix()?;
        let versions = Versions::list(reach, self.owner, &prefix).await?;
        if matches!(self.location, Location::Registry(_))
            && !self.pull.refreshes
            && let Some(image) = versions.current
        {
            return Ok(image);
        }

        // The tag may have moved since this machine cached it.
        let pull = Pull {
            refreshes: true,
            ..self.pull.clone()
        };
        let container = Container::find(&self.location, pull).await?;
        let name = prefix.name(&container.image.id);
        if let Some(image) = versions.current_named(&name) {
            return Ok(image);
        }

        match self
            .import(reach, &container, versions.free_name(&name))
            .await
        {
            Ok(image) => Ok(image),
            // Another pull may have been faster.
            Err(failure) => {
                let versions = Versions::list(reach, self.owner, &prefix).await.ok();
                versions
                    .and_then(|versions| versions.current_named(&name))
                    .ok_or(failure)
            }
        }
    }

    fn prefix(&self) -> Result<NamePrefix, Failure> {
        Ok(match &self.location {
            Location::Registry(reference) => NamePrefix::of_reference(reference),
            Location::Layout(path, tag) | Location::Saved(path, tag) => {
                let path = path.canonicalize().map_err(refused)?;
                NamePrefix::of_file(&path, tag.as_deref())
            }
        })
    }

    async fn import(
        &self,
        reach: &Reach,
        container: &Container,
        name: String,
    ) -> Result<Image, Failure> {
        let tiny = kernel(self.guest)?;
        eprintln!("importing the image {name}");

        let header = ImportImageHeader {
            name,
            owner: self.owner.to_owned(),
            request_id: Ulid::generate().to_string(),
            ..ImportImageHeader::default()
        };
        let config = &container.image.config;
        let image = container
            .import(reach, &tiny, header, config, FREE_BYTES)
            .await?;
        name_ports(config);
        Ok(image)
    }
}

/// Returns the image of the CD in `file`. `header` lacks only the name and the request id.
pub async fn find_or_import_cd(
    reach: &Reach,
    header: ImportImageHeader,
    file: LocalFile,
    sha256: &str,
) -> Result<Image, Failure> {
    let prefix = NamePrefix::of_file(&file.path().canonicalize().map_err(refused)?, None);
    let name = prefix.name(sha256);
    let versions = Versions::list(reach, &header.owner, &prefix).await?;
    if let Some(image) = versions.current_named(&name) {
        return Ok(image);
    }

    let header = ImportImageHeader {
        name: versions.free_name(&name),
        request_id: Ulid::generate().to_string(),
        ..header
    };
    eprintln!("importing the image {}", header.name);
    upload::send(reach, &header, &[file]).await
}

/// The images that an owner has from one source.
struct Versions {
    names: Vec<String>,
    /// The newest one, unless all of its nodes are offline.
    current: Option<Image>,
}

impl Versions {
    async fn list(reach: &Reach, owner: &str, prefix: &NamePrefix) -> Result<Self, Failure> {
        // The quota names the caller's owner. Other owners could share any content under a matching name.
        let owner = ask!(
            reach,
            owners.get_quota,
            GetQuotaRequest {
                owner: owner.to_owned()
            }
        )?
        .owner;
        let mut images = ask!(reach, images.list_images, ListImagesRequest::default())?.images;
        images.retain(|image| image.owner == owner && prefix.matches(&image.name));
        images.sort_by_key(|image| image.created_at.map(|time| (time.seconds, time.nanos)));

        let mut online = ask!(reach, nodes.list_nodes, ListNodesRequest::default())?.nodes;
        online.retain(|node| node.state() != NodeState::Offline);

        Ok(Self {
            names: images.iter().map(|image| image.name.clone()).collect(),
            current: images.pop().filter(|image| {
                image.in_store || online.iter().any(|node| image.nodes.contains(&node.name))
            }),
        })
    }

    fn current_named(&self, name: &str) -> Option<Image> {
        self.current
            .clone()
            .filter(|image| image.name.starts_with(name))
    }

    /// Adds a number to a name that is taken: a tag has moved back, or the image's nodes are offline.
    fn free_name(&self, name: &str) -> String {
        let mut free = name.to_owned();
        let mut number = 1;
        while self.names.contains(&free) {
            number += 1;
            free = format!("{name}-{number}");
        }
        free
    }
}
