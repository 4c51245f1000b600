//! Imports a container image with the tools of sandboxes as one of its layers. The tools are installed as low in the
//! image as possible, so that all images with the same lower layers share one installation.

mod install;
mod position;

use std::{path::PathBuf, time::SystemTime};

use client::failure::Failure;
use guest::container::Config;
use prost::Message as _;
use proto::v1::{ImportImageHeader, Reason};
use serde_json::json;
use ulid::Ulid;

pub use self::install::{ToolSet, install_as_steps, lacks};
use self::{
    install::{Recording, WARNING},
    position::{KnownPrefix, ToolsLayer},
};
use super::script::SCRIPT;
use crate::{
    base,
    cluster::{Cluster, MARK, cache_name},
    import::{Container, Extra, Lock, Stack},
    steps::VmOptions,
    tiny::Tiny,
    work::Work,
};

pub enum Imported {
    /// The id of the image. It has the tools, as far as they can be installed.
    Image(String),
    /// An agent or the initrd is too old for a layer of tools, or the layer is lost. The caller must install them.
    NoToolsLayer,
}

#[derive(PartialEq)]
enum Attempt {
    Succeeded,
    Failed,
    Unsupported,
}

pub struct ToolsImport<'a> {
    pub cluster: Cluster<'a>,
    pub container: &'a Container,
    pub tiny: &'a Tiny,
    pub vm: &'a VmOptions,
    /// When the build was created, by the cluster's clock.
    pub created_at: SystemTime,
    /// See [`Stack::open_folders`].
    pub open_folders: Vec<PathBuf>,
}

impl ToolsImport<'_> {
    pub async fn run(&self) -> Result<Imported, Failure> {
        let Cluster { reach, lease } = self.cluster;
        if self.layer_count() == 0 {
            return Ok(Imported::NoToolsLayer);
        }

        let downloads = Lock::new(reach, lease.owner()).await?;
        downloads
            .while_locked(Box::pin(self.import(&downloads)))
            .await
    }

    /// Which paths the tools take is known only after their installation. If a higher layer collides with them, a
    /// further round installs them above it.
    async fn import(&self, downloads: &Lock<'_>) -> Result<Imported, Failure> {
        let mut locked = None;
        let mut installed = 0;
        let mut failed = 0;
        loop {
            let known = self.lock_next_layer(downloads, &mut locked).await?;
            let position = known.position_in(self.container).await?;
            let tools = known.tools.filter(|tools| tools.position == position);
            if is_complete(tools) || position <= failed {
                return self.import_whole(tools).await;
            }
            if position <= installed {
                return Ok(unshared("their layer is damaged or gone"));
            }

            // Builds that share only this prefix download their own layers during the installation.
            let prefix = self.import_prefix(position, None).await?;
            self.lock_next_layer(downloads, &mut locked).await?;

            let installation = Lock::new(self.cluster.reach, self.cluster.lease.owner()).await?;
            let attempt = Box::pin(self.install_once(&installation, &prefix, position));
            match installation.while_locked(attempt).await? {
                Attempt::Succeeded => installed = position,
                Attempt::Failed => failed = position,
                Attempt::Unsupported => return Ok(unshared("the node's guest image is too old")),
            }
        }
    }

    /// Locks the lowest layer that the cluster lacks, so that no other build downloads it. `locked` is its index.
    async fn lock_next_layer(
        &self,
        downloads: &Lock<'_>,
        locked: &mut Option<usize>,
    ) -> Result<KnownPrefix, Failure> {
        let mut has_downloads = locked.is_some();
        loop {
            let known = self.look_up().await?;
            let next = known.layers.min(self.layer_count() - 1);
            if *locked == Some(next) {
                return Ok(known);
            }

            // A build that may have the next layer already lets no other overtake it. It keeps its lock while it waits,
            // which is free of deadlocks only on the way up.
            if locked.is_some_and(|locked| locked > next || !has_downloads) {
                downloads.take("").await?;
            }
            downloads.take(&self.name("download", next + 1)).await?;
            *locked = Some(next);
            has_downloads = false;
        }
    }

    async fn look_up(&self) -> Result<KnownPrefix, Failure> {
        let Self {
            container, tiny, ..
        } = self;
        let reach = self.cluster.reach;
        // In this order, a layer that is imported in between cannot pass for one that leaves the system alone.
        let layers = container.known_layers(reach, tiny).await?;
        let plain = KnownPrefix::plain(layers, container.known_system_layers(reach, tiny).await?);

        let mut installations = Vec::new();
        for set in [ToolSet::Essentials, ToolSet::All] {
            let extra = container
                .find_extra(reach, tiny, &self.layer_id(set))
                .await?;
            installations.extend(extra.map(|extra| (set, extra)));
        }

        Ok(
            match installations
                .iter()
                .max_by_key(|(set, extra)| (extra.after, *set))
            {
                Some((set, extra)) => plain.with_tools(*set, extra),
                None => plain,
            },
        )
    }

    /// Installs the tools on the image `prefix`, unless another build has tried that since this one was created.
    async fn install_once(
        &self,
        lock: &Lock<'_>,
        prefix: &str,
        position: usize,
    ) -> Result<Attempt, Failure> {
        lock.take(&self.name("install", position)).await?;
        let tools = self
            .look_up()
            .await?
            .tools
            .filter(|tools| tools.position == position);
        if is_complete(tools) {
            return Ok(Attempt::Succeeded);
        }
        if self.has_just_failed(position).await? {
            eprintln!(
                "    another build has just failed to install packages on these layers; its log has the cause"
            );
            return Ok(Attempt::Failed);
        }

        eprintln!(
            "==> adding the programs of sandboxes above layer {position} of {}",
            self.layer_count()
        );
        let attempt = self.install(prefix, position, tools).await?;
        if attempt == Attempt::Failed {
            self.note_failure(position).await?;
        }
        Ok(attempt)
    }

    async fn install(
        &self,
        prefix: &str,
        position: usize,
        essentials: Option<ToolsLayer>,
    ) -> Result<Attempt, Failure> {
        // A distribution may lack a package for good. Its builds must not install the essentials again and again.
        if essentials.is_some() {
            let image = self
                .import_prefix(position, self.known_extra(essentials))
                .await?;
            if !install::can_complete(self.cluster, self.vm, &image).await? {
                return Ok(Attempt::Failed);
            }
        }

        let work = Work::new()?;
        for (set, attempt) in [
            (ToolSet::All, Attempt::Succeeded),
            (ToolSet::Essentials, Attempt::Failed),
        ] {
            match install::record(self.cluster, self.vm, prefix, set, &work).await? {
                Recording::Layer(archive) => {
                    let extra = Extra {
                        id: self.layer_id(set),
                        after: position,
                        archive: Some(archive),
                    };
                    self.import_prefix(position, Some(extra)).await?;
                    return Ok(attempt);
                }
                Recording::Incomplete if essentials.is_none() => {}
                Recording::Incomplete | Recording::Failed => break,
                Recording::Unsupported => return Ok(Attempt::Unsupported),
            }
        }
        Ok(Attempt::Failed)
    }

    /// Keeps the waiting builds from running into the same timeouts, one after the other. The note is an empty image.
    async fn note_failure(&self, position: usize) -> Result<(), Failure> {
        let name = self.name("failure", position);
        if let Some(earlier) = self.cluster.image(&name).await? {
            self.cluster.remove_image(earlier).await?;
        }

        let header = ImportImageHeader {
            name,
            cmdline: MARK.to_owned(),
            request_id: Ulid::generate().to_string(),
            ..ImportImageHeader::default()
        };
        Container::empty()?
            .import(self.cluster.reach, self.tiny, header, &Config::default(), 0)
            .await
            .map(drop)
    }

    async fn has_just_failed(&self, position: usize) -> Result<bool, Failure> {
        let note = self.cluster.image(&self.name("failure", position)).await?;
        let failed_at = note.and_then(|note| SystemTime::try_from(note.created_at?).ok());
        Ok(failed_at > Some(self.created_at))
    }

    async fn import_prefix(&self, layers: usize, extra: Option<Extra>) -> Result<String, Failure> {
        self.import_stack(&Stack {
            layers,
            extra,
            open_folders: Vec::new(),
        })
        .await
    }

    async fn import_whole(&self, tools: Option<ToolsLayer>) -> Result<Imported, Failure> {
        if !is_complete(tools) {
            eprintln!("{WARNING}");
        }

        let stack = Stack {
            layers: self.layer_count(),
            extra: self.known_extra(tools),
            open_folders: self.open_folders.clone(),
        };
        match self.import_stack(&stack).await {
            Err(failure) if failure.reason == Reason::NotFound && stack.extra.is_some() => {
                Ok(unshared(failure.message()))
            }
            image => image.map(Imported::Image),
        }
    }

    async fn import_stack(&self, stack: &Stack) -> Result<String, Failure> {
        base::import_stack(
            self.cluster,
            self.container,
            stack,
            self.tiny,
            self.vm.free_bytes,
        )
        .await
    }

    fn known_extra(&self, tools: Option<ToolsLayer>) -> Option<Extra> {
        let tools = tools.filter(|tools| !tools.is_empty)?;
        Some(Extra {
            id: self.layer_id(tools.set),
            after: tools.position,
            archive: None,
        })
    }

    fn layer_count(&self) -> usize {
        self.container.image.digests().len()
    }

    /// Covers all that an installation depends on, besides the layers below it.
    fn layer_id(&self, set: ToolSet) -> String {
        let egress = self.vm.egress.as_ref().map(|policy| policy.encode_to_vec());
        cache_name(&json!([set.name(), SCRIPT, egress]))
    }

    /// Names a lock or a note about the image's lowest `layers`.
    fn name(&self, purpose: &str, layers: usize) -> String {
        cache_name(&json!([
            purpose,
            self.layer_id(ToolSet::All),
            self.container.image.digests()[..layers]
        ]))
    }
}

fn is_complete(tools: Option<ToolsLayer>) -> bool {
    tools.is_some_and(|tools| tools.set == ToolSet::All)
}

fn unshared(cause: &str) -> Imported {
    eprintln!("warning: the template cannot share the programs of sandboxes with others: {cause}");
    Imported::NoToolsLayer
}
