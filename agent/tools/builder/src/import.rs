//! Imports container images: makes a disk of the layers, and sends it with our kernel. Layers that the owner's other
//! images have are neither downloaded nor converted again.

mod download;
mod importer;
mod known;
mod lock;
mod stack;

use std::{
    ops::Range,
    path::{Path, PathBuf},
};

use client::{
    failure::{Failure, chain},
    reach::Reach,
};
use container::{
    image::{self, Image, Location, Login, Pull},
    root::{self, TopSettings, Touched},
};
use guest::container::Config;
use proto::v1::{self, ImportImageHeader};
use tokio::runtime::Handle;

use self::{importer::Importer, known::Catalog};
use crate::{tiny::Tiny, work::Work};

pub(crate) use self::{download::advised, stack::sha256};
pub use self::{
    lock::Lock,
    stack::{Extra, Stack},
};

/// Free space on the disk of an imported image, in bytes. `vm create --disk` adds more.
pub const FREE_BYTES: u64 = 2 << 30;

/// Reads the folder with the kernel and the initrd.
pub fn kernel(folder: &Path) -> Result<Tiny, Failure> {
    let tiny = Some(Tiny::read(folder)?).filter(|tiny| tiny.container_word.is_some());
    tiny.ok_or_else(|| {
        Failure::refused(
            format!(
                "the initrd in {} cannot start container images",
                folder.display()
            ),
            "build a new one with `deploy/build-image.sh tiny DIR`",
        )
    })
}

/// Returns how to pull images. Without `mirrors`, uses those of Docker's daemon.
pub fn pull(mirrors: &[String], refreshes: bool) -> Pull {
    Pull {
        refreshes,
        login: Login::Stored,
        mirrors: match mirrors {
            [] => docker_mirrors().unwrap_or_default(),
            _ => mirrors.to_vec(),
        },
        saved: Default::default(),
        warn,
    }
}

/// The registry mirrors that Docker uses on this host.
fn docker_mirrors() -> Option<Vec<String>> {
    let text = std::fs::read("/etc/docker/daemon.json").ok()?;
    let mut settings: serde_json::Value = serde_json::from_slice(&text).ok()?;
    serde_json::from_value(settings.get_mut("registry-mirrors")?.take()).ok()
}

pub(crate) fn warn(what: &str, error: &dyn std::error::Error) {
    eprintln!("warning: {what}: {}", chain(error));
}

/// An [`Extra`] that the cluster has on some layers of an image.
pub struct KnownExtra {
    /// Number of the image's layers below it.
    pub after: usize,
    /// Number of the image's layers, below and above it, that the cluster has in one chain with it.
    pub covered: usize,
    pub paths: Vec<Touched>,
}

/// A container image that can be imported.
pub struct Container {
    pub image: Image,
    work: Work,
}

impl Container {
    /// The image `scratch`.
    pub fn empty() -> Result<Self, Failure> {
        Ok(Self {
            image: Image::default(),
            work: Work::new()?,
        })
    }

    pub async fn find(location: &Location, pull: Pull) -> Result<Self, Failure> {
        let mut location = location.clone();
        if let Location::Registry(name) = &location
            && let Some(archive) = pull.saved.get(&image::full_name(name).map_err(advised)?)
        {
            location = Location::Saved(archive.clone(), None);
        }
        Self::find_in(Work::new()?, location, pull).await
    }

    /// Like [`Self::find`], for an image that may be in the folder of `work`.
    pub(crate) async fn find_in(
        work: Work,
        location: Location,
        pull: Pull,
    ) -> Result<Self, Failure> {
        let what = "reading the image";
        let found = match location {
            Location::Registry(_) => {
                work.shown(what, 0, Image::find(&location, &pull, work.scratch()))
                    .await
            }
            // This blocks while it decompresses an archive.
            _ => {
                work.aside(what, move |scratch| {
                    Handle::current().block_on(Image::find(&location, &pull, scratch))
                })
                .await?
            }
        };
        let image = found.map_err(advised)?;
        Ok(Self { image, work })
    }

    /// Imports the image. Its VMs run `config`, and have `free` bytes of free disk space.
    pub async fn import(
        &self,
        reach: &Reach,
        tiny: &Tiny,
        header: ImportImageHeader,
        config: &Config,
        free: u64,
    ) -> Result<v1::Image, Failure> {
        self.import_stack(reach, tiny, header, &Stack::of(&self.image), config, free)
            .await
    }

    /// Like [`Self::import`], with other layers than exactly those of the image.
    pub(crate) async fn import_stack(
        &self,
        reach: &Reach,
        tiny: &Tiny,
        mut header: ImportImageHeader,
        stack: &Stack,
        config: &Config,
        free: u64,
    ) -> Result<v1::Image, Failure> {
        header.cmdline = [
            &tiny.cmdline,
            tiny.container_word.unwrap_or_default(),
            &header.cmdline,
        ]
        .join(" ")
        .trim()
        .to_owned();
        if header.ready_line.is_empty() {
            header.ready_line.clone_from(&tiny.ready_line);
        }

        let importer = Importer {
            reach,
            image: &self.image,
            tiny,
            header,
            levels: stack::levels(&self.image, stack, tiny)?,
            top: TopSettings {
                config: config.clone(),
                free_bytes: free,
                open_folders: stack.open_folders.clone(),
            },
            boot_files: [sha256(&tiny.kernel)?, sha256(&tiny.initrd)?],
        };
        Box::pin(importer.run()).await
    }

    /// Writes an archive for `docker load`, in which the image is called `name`. The file is deleted with `self`.
    pub async fn save(&self, name: String) -> Result<PathBuf, Failure> {
        let all = 0..self.image.digests().len();
        let layers = download::layers(&self.image, all, &self.work).await?;
        let blobs: Vec<_> = layers.into_iter().map(|layer| layer.blob).collect();

        let config = self.image.document.clone();
        let saving = self.work.run("packing the image", move |scratch| {
            image::save(&name, &config, &blobs, scratch)
        });
        saving.await
    }

    /// Returns how many of the lowest layers the owner has.
    pub async fn known_layers(&self, reach: &Reach, tiny: &Tiny) -> Result<usize, Failure> {
        self.known_of(&Stack::of(&self.image), reach, tiny).await
    }

    async fn known_of(&self, stack: &Stack, reach: &Reach, tiny: &Tiny) -> Result<usize, Failure> {
        let levels = stack::levels(&self.image, stack, tiny)?;
        let known = Catalog::own(reach).find(&levels, &[]).await?;
        Ok(known.layers(&levels))
    }

    /// Returns the number of the last known layer that may change the system, or 0: see [`root::system`].
    pub async fn known_system_layers(&self, reach: &Reach, tiny: &Tiny) -> Result<usize, Failure> {
        let catalog = Catalog::own(reach);
        let levels = stack::levels(&self.image, &Stack::of(&self.image), tiny)?;
        let known = catalog.find(&levels, &[]).await?;
        let Some(top) = known.chain.last() else {
            return Ok(0);
        };

        let layers = known.layers(&levels);
        Ok(catalog
            .header(top)
            .await?
            .map_or(layers, |header| header.system_layers.min(layers)))
    }

    /// Finds the highest place in the image at which the owner has the extra layer `id`. Downloads no layer.
    pub async fn find_extra(
        &self,
        reach: &Reach,
        tiny: &Tiny,
        id: &str,
    ) -> Result<Option<KnownExtra>, Failure> {
        let catalog = Catalog::own(reach);
        let mut stack = Stack::of(&self.image);
        let levels = stack::levels(&self.image, &stack, tiny)?;
        let places = levels.len() - stack.layers..=levels.len();
        let keys: Vec<_> = places
            .map(|place| stack::extra_key(&levels[..place], id))
            .collect();

        let mut found = catalog.find_keys(&keys, &[]).await?;
        let file = found.disk_layers.pop().unwrap_or_default();
        let Some(after) = keys.iter().position(|key| *key == file.key) else {
            return Ok(None);
        };

        stack.extra = Some(Extra {
            id: id.to_owned(),
            after,
            archive: None,
        });
        let covered = self.known_of(&stack, reach, tiny).await?.max(after);
        Ok(catalog.header(&file).await?.map(|header| KnownExtra {
            after,
            covered,
            paths: header.extra_paths,
        }))
    }

    /// Lists the entries of each of these layers. A later import does not download them again.
    pub async fn touched(&self, layers: Range<usize>) -> Result<Vec<Vec<Touched>>, Failure> {
        let mut all = Vec::new();
        for layer in download::layers(&self.image, layers, &self.work).await? {
            let listing = self.work.run("reading the layers", move |scratch| {
                root::touched(&layer.blob, scratch)
                    .map_err(|error| root::DiskError::Layer(layer.number, error))
            });
            all.push(listing.await?);
        }
        Ok(all)
    }
}

/// Tells the user the ports of `EXPOSE`.
pub fn name_ports(config: &Config) {
    let ports: Vec<_> = config
        .exposed_ports
        .keys()
        .map(|port| port.escape_debug().to_string())
        .collect();
    if !ports.is_empty() {
        eprintln!(
            "the image exposes {}; reach TCP ports with --publish or `fpagent forward`",
            ports.join(", ")
        );
    }
}
