//! Imports container images: downloads the layers, makes a disk of them, and sends it with our kernel.

use std::{error::Error, fmt::Display, path::Path, sync::Arc, time::Duration};

use client::{
    failure::{Failure, FailureKind, chain},
    reach::Reach,
};
use container::{
    image::{Image, ImageError, Location, Pull},
    root::Root,
    scratch::Scratch,
};
use guest::container::Config;
use proto::v1::{ImageFileKind, ImportImageHeader};
use tokio::{runtime::Handle, task::spawn_blocking};

use super::upload::{self, LocalFile};
use crate::{progress::Progress, signals::Ending, tiny::Tiny, views::image::ImageView};

/// Free space on the disk of an imported image, in bytes. `vm create --disk` adds more.
pub(super) const FREE_BYTES: u64 = 2 << 30;

/// Reads the folder with the kernel and the initrd.
pub(super) fn kernel(folder: &Path) -> Result<Tiny, Failure> {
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
pub(super) fn pull(mirrors: &[String], refreshes: bool) -> Pull {
    let of_docker = || {
        let text = std::fs::read("/etc/docker/daemon.json").ok()?;
        let mut settings: serde_json::Value = serde_json::from_slice(&text).ok()?;
        serde_json::from_value(settings.get_mut("registry-mirrors")?.take()).ok()
    };
    Pull {
        refreshes,
        mirrors: match mirrors {
            [] => of_docker().unwrap_or_default(),
            given => given.to_vec(),
        },
        warn: |what, error| eprintln!("warning: {what}: {}", chain(error)),
    }
}

/// Drops `work` at SIGINT or SIGTERM, so that its temporary files are deleted.
pub(super) async fn interruptible<T>(
    work: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    let mut ending = Ending::new()?;
    tokio::select! {
        biased;
        signal = ending.next() => {
            let code = u8::try_from(client::exec::BY_SIGNAL + signal).unwrap_or(u8::MAX);
            Err(Failure::new(FailureKind::Guest(code), "interrupted", ""))
        }
        done = work => done,
    }
}

/// Turns an error with its causes into a failure.
pub(super) fn refused(error: impl Error) -> Failure {
    Failure::refused(chain(&error), "")
}

/// Says what a failure is about.
pub(super) fn about(what: impl Display, failure: &Failure) -> Failure {
    Failure::new(failure.kind, format!("{what}: {}", failure.message()), "")
}

/// A temporary folder. Dropping it stops the threads that work in it.
pub(super) struct Work(Arc<Scratch>);

impl Work {
    pub fn new() -> Result<Self, Failure> {
        let scratch = Scratch::new().map_err(|error| {
            Failure::refused(
                format!("cannot create a temporary folder: {error}"),
                "set TMPDIR to a folder of yours",
            )
        })?;
        Ok(Self(Arc::new(scratch)))
    }

    pub fn scratch(&self) -> &Scratch {
        &self.0
    }

    /// Shows the bytes that `work` processes. `total` is 0 if it is unknown.
    pub async fn shown<T>(&self, what: &str, total: u64, work: impl Future<Output = T>) -> T {
        let progress = match total {
            0 => Progress::spinner(what),
            _ => Progress::bytes(what, total),
        };
        let (before, mut work) = (self.0.done(), std::pin::pin!(work));
        loop {
            if let Ok(done) = tokio::time::timeout(Duration::from_millis(100), &mut work).await {
                return done;
            }
            let bytes = self.0.done() - before;
            match total {
                0 => progress.say(format!("{what}: {}", units::show_size(bytes))),
                _ => progress.at(bytes),
            }
        }
    }

    /// Like [`Work::aside`], for work whose errors need no advice.
    pub async fn run<T: Send + 'static, E: Error + Send + 'static>(
        &self,
        what: &str,
        work: impl FnOnce(&Scratch) -> Result<T, E> + Send + 'static,
    ) -> Result<T, Failure> {
        self.aside(what, work).await?.map_err(refused)
    }

    /// Runs `work` in another thread, and shows its progress.
    async fn aside<T: Send + 'static>(
        &self,
        what: &str,
        work: impl FnOnce(&Scratch) -> T + Send + 'static,
    ) -> Result<T, Failure> {
        let scratch = Arc::clone(&self.0);
        let done = self
            .shown(what, 0, spawn_blocking(move || work(&scratch)))
            .await;
        done.map_err(refused)
    }
}

impl Drop for Work {
    fn drop(&mut self) {
        self.0.stop();
    }
}

/// A container image that can be imported.
pub(super) struct Container {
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
        let (work, location) = (Work::new()?, location.clone());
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
    ) -> Result<ImageView, Failure> {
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

fn advised(error: ImageError) -> Failure {
    Failure::refused(chain(&error), error.advice())
}

/// Tells the user the ports of `EXPOSE`.
pub(super) fn name_ports(config: &Config) {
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
