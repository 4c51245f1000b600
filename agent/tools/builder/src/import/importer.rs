//! One import: finds the files that the cluster has, converts the layers above them, and sends the result.

use std::{ops::Range, path::Path};

use client::{failure::Failure, reach::Reach};
use container::{
    image::{Blob, Image},
    root::{DiskError, Input, Root, TopSettings, plan::ChainPlan},
};
use futures::future::try_join_all;
use proto::v1::{self, DiskLayer, ImageFileKind, ImportImageHeader, Reason};

use super::{
    download,
    known::{Catalog, KnownFiles, damaged, not_found},
    lock::Lock,
    stack::{Level, LevelSource},
};
use crate::{
    tiny::Tiny,
    upload::{self, LocalFile},
    work::{Work, about, refused},
};

/// Number of attempts to build on known files. The next one sends everything, which also replaces damaged files.
const ATTEMPTS: usize = 2;
/// Local layers up to this size are converted without a lock, which would take about as long as the work.
const UNLOCKED_BYTES: u64 = 8 << 20;

pub(super) struct Importer<'a> {
    pub reach: &'a Reach,
    pub image: &'a Image,
    pub tiny: &'a Tiny,
    pub header: ImportImageHeader,
    pub levels: Vec<Level>,
    pub top: TopSettings,
    /// Hashes of the kernel and the initrd.
    pub boot_files: [String; 2],
}

impl Importer<'_> {
    pub async fn run(&self) -> Result<v1::Image, Failure> {
        for _ in 0..ATTEMPTS {
            match self.build_on(self.find_known().await?).await {
                Err(failure) if failure.reason == Reason::NotFound => {
                    eprintln!("warning: the import starts again: {}", failure.message());
                }
                result => return result,
            }
        }

        let nothing = KnownFiles::default();
        self.convert_and_send(&nothing, self.plan(&nothing)).await
    }

    fn catalog(&self) -> Catalog<'_> {
        Catalog {
            reach: self.reach,
            owner: &self.header.owner,
        }
    }

    async fn find_known(&self) -> Result<KnownFiles, Failure> {
        self.catalog().find(&self.levels, &self.boot_files).await
    }

    fn plan(&self, known: &KnownFiles) -> ChainPlan {
        let weights: Vec<_> = self.levels.iter().map(|level| level.weight).collect();
        ChainPlan::new(&weights, &known.ends)
    }

    async fn build_on(&self, known: KnownFiles) -> Result<v1::Image, Failure> {
        let Some(name) = self.lock_name(&known) else {
            return self.convert_and_send(&known, self.plan(&known)).await;
        };

        let lock = Lock::new(self.reach, &self.header.owner).await?;
        lock.while_locked(async {
            let known = self.wait_for_turn(&lock, name).await?;
            self.convert_and_send(&known, self.plan(&known)).await
        })
        .await
    }

    /// Returns the lock for the lowest missing file with layers of the image. `None` if the work is not worth one.
    fn lock_name(&self, known: &KnownFiles) -> Option<String> {
        let first = self
            .plan(known)
            .files
            .into_iter()
            .find(|file| self.levels[file.start].layer().is_some())?;
        let missing = &self.levels[first.start..];
        let needs_lock =
            bytes_of(missing) > UNLOCKED_BYTES || self.image.download_bytes(layers_of(missing)) > 0;
        needs_lock.then(|| format!("layer-{:.32}", self.levels[first.end - 1].key))
    }

    /// Waits until no other import works on the lowest missing file. Returns what is known by then.
    async fn wait_for_turn(
        &self,
        lock: &Lock<'_>,
        mut name: String,
    ) -> Result<KnownFiles, Failure> {
        loop {
            lock.take(&name).await?;
            let known = self.find_known().await?;
            let next = self.lock_name(&known);
            if next.as_ref() == Some(&name) {
                return Ok(known);
            }

            // Others must get past this lock while this import waits for the next one.
            lock.take("").await?;
            match next {
                Some(next) => name = next,
                None => return Ok(known),
            }
        }
    }

    /// Levels that are in no file of the plan go into the top file.
    async fn convert_and_send(
        &self,
        known: &KnownFiles,
        plan: ChainPlan,
    ) -> Result<v1::Image, Failure> {
        let work = Work::new()?;
        let reused = &known.chain[..plan.reused];
        let (lower, missing) = self
            .levels
            .split_at(known.ends[..plan.reused].last().copied().unwrap_or(0));
        let mut header = self.header.clone();
        header.known_disk_layers = reused.iter().map(|file| file.sha256.clone()).collect();
        let mut files = self.missing_boot_files(known, &mut header).await?;

        self.report("reusing", lower);
        let (mut root, mut inputs) =
            tokio::try_join!(self.resume(reused), self.inputs(missing, &work))?;

        for file in plan.files {
            let key = &self.levels[file.end - 1].key;
            let inputs = inputs.drain(..file.len()).collect();
            self.report("converting", &self.levels[file]);
            root = write_lower(root, inputs, key, &work, &mut files).await?;
        }

        let settings = self.top.clone();
        let top = work.run("writing the disk", move |scratch| {
            root.write_top(&inputs, &settings, scratch)
        });
        files.push(LocalFile::check(ImageFileKind::Disk, &top.await?).await?);
        upload::send(self.reach, &header, &files).await
    }

    /// Returns the kernel and the initrd, or names them in `header` if the cluster has them.
    async fn missing_boot_files(
        &self,
        known: &KnownFiles,
        header: &mut ImportImageHeader,
    ) -> Result<Vec<LocalFile>, Failure> {
        let [kernel, initrd] = &self.boot_files;
        let mut files = Vec::new();
        if known.boot_files.contains(kernel) {
            header.known_kernel.clone_from(kernel);
        } else {
            files.push(LocalFile::check(ImageFileKind::Kernel, &self.tiny.kernel).await?);
        }

        if known.boot_files.contains(initrd) {
            header.known_initrd.clone_from(initrd);
        } else {
            files.push(LocalFile::check(ImageFileKind::Initrd, &self.tiny.initrd).await?);
        }
        Ok(files)
    }

    async fn resume(&self, chain: &[DiskLayer]) -> Result<Root, Failure> {
        let outlines = try_join_all(chain.iter().map(|file| self.catalog().outline(file))).await?;
        let resumed = tokio::task::spawn_blocking(move || Root::resume(&outlines)).await;
        resumed.map_err(refused)?.map_err(damaged)
    }

    /// Returns the archive of each level.
    async fn inputs(&self, levels: &[Level], work: &Work) -> Result<Vec<Input>, Failure> {
        let mut local = Vec::new();
        for level in levels {
            local.push(match &level.source {
                LevelSource::Layer(_) => None,
                LevelSource::Modules(path) => Some(Input::Modules(blob(path)?)),
                LevelSource::Extra(Some(path)) => Some(Input::Extra(blob(path)?)),
                LevelSource::Extra(None) => {
                    return Err(not_found(
                        "the cluster no longer has a layer that an earlier build added",
                    ));
                }
            });
        }

        if self.image.download_bytes(layers_of(levels)) > 0 {
            self.report("downloading", levels);
        }
        let mut layers = download::layers(self.image, layers_of(levels), work)
            .await?
            .into_iter()
            .map(Input::Layer);
        Ok(local
            .into_iter()
            .filter_map(|input| input.or_else(|| layers.next()))
            .collect())
    }

    /// Prints a line, also without a terminal: the logs of builds and pulls consist of these.
    fn report(&self, action: &str, levels: &[Level]) {
        let layers = layers_of(levels);
        let numbers = match layers.len() {
            0 => return,
            1 => format!("layer {}", layers.end),
            _ => format!("layers {} to {}", layers.start + 1, layers.end),
        };
        eprintln!(
            "    {action} {numbers} of {} ({})",
            self.image.digests().len(),
            units::show_size(bytes_of(levels))
        );
    }
}

/// Converts `inputs`, and adds their disk layer and its outline to `files`.
async fn write_lower(
    mut root: Root,
    inputs: Vec<Input>,
    key: &str,
    work: &Work,
    files: &mut Vec<LocalFile>,
) -> Result<Root, Failure> {
    let label = key.to_owned();
    let conversion = work.run("converting", move |scratch| {
        let lower = root.write_lower(&inputs, &label, scratch)?;
        Ok::<_, DiskError>((root, lower))
    });
    let (root, lower) = conversion.await?;

    files.push(LocalFile::disk_layer(&lower.qcow2, key).await?);
    files.push(LocalFile::check(ImageFileKind::Outline, &lower.outline).await?);
    Ok(root)
}

/// The indexes of the image's layers among `levels`.
fn layers_of(levels: &[Level]) -> Range<usize> {
    let mut layers = levels.iter().filter_map(Level::layer);
    layers
        .next()
        .map_or(0..0, |first| first..first + 1 + layers.count())
}

fn bytes_of(levels: &[Level]) -> u64 {
    levels
        .iter()
        .map(|level| level.weight.bytes)
        .fold(0, u64::saturating_add)
}

fn blob(path: &Path) -> Result<Blob, Failure> {
    Blob::whole(path.to_owned()).map_err(|error| about(path.display(), &refused(error)))
}
