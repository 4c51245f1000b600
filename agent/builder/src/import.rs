//! Imports container images: downloads the layers, makes a disk of them, and sends it with our kernel.

use std::path::Path;

use client::{
    failure::{Failure, chain},
    reach::Reach,
};
use container::{
    image::{Image, ImageError, Location, Login, Pull},
    root::Root,
};
use guest::container::Config;
use proto::v1::{self, ImageFileKind, ImportImageHeader};
use tokio::runtime::Handle;

use crate::{
    tiny::Tiny,
    upload::{self, LocalFile},
    work::{Work, about, refused},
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
        let work = Work::new()?;
        let location = location.clone();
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
        mut header: ImportImageHeader,
        config: &Config,
        free: u64,
    ) -> Result<v1::Image, Failure> {
        let Self { image, work } = self;
        let kernel = LocalFile::check(ImageFileKind::Kernel, &tiny.kernel).await?;
        let initrd = LocalFile::check(ImageFileKind::Initrd, &tiny.initrd).await?;

        let layers = work.shown(
            "downloading",
            image.download_bytes(),
            image.layers(work.scratch()),
        );
        let layers = layers.await.map_err(advised)?;

        let mut root = work
            .run("unpacking", move |scratch| Root::unpack(&layers, scratch))
            .await?;
        if let Some(modules) = &tiny.modules {
            root.add(modules, work.scratch())
                .map_err(|error| about(modules.display(), &refused(error)))?;
        }
        root.make_bootable(config, work.scratch())
            .map_err(refused)?;

        let disk = work
            .run("writing the disk", move |scratch| {
                root.write_disk(free, scratch)
            })
            .await?;
        let disk = LocalFile::check(ImageFileKind::Disk, &disk).await?;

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
        upload::send(reach, &header, &[kernel, initrd, disk]).await
    }
}

pub(crate) fn advised(error: ImageError) -> Failure {
    Failure::refused(chain(&error), error.advice())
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
