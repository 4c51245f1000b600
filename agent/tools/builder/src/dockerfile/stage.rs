//! Builds a stage, and the stages and images that it needs.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::failure::Failure;
use container::{
    context::Context,
    dockerfile::{
        Action, Dockerfile, Instruction, LocalSources, Scope, Stage, Transfer, TransferSource,
    },
    git,
    image::{Location, Pull},
};

use super::{run, secrets::Secrets};
use crate::{
    base,
    cluster::Cluster,
    copy::{self, CopiedFiles},
    import::Container,
    steps::{CacheOptions, Steps, VmOptions},
    tiny::Tiny,
    work::{about, refused},
};

/// All inputs of the build of a Dockerfile.
pub struct DockerfileBuild {
    /// The name of the results.
    pub name: String,
    pub file: Dockerfile,
    /// The path of the file, for messages.
    pub path: String,
    /// The number of the stage to build.
    pub target: usize,
    pub global: Scope,
    pub files: Arc<Context>,
    pub secrets: Secrets,
    pub tiny: Tiny,
    pub pull: Pull,
    pub vm: VmOptions,
    pub cache: CacheOptions,
    pub ready_timeout: Duration,
    /// Whether the build runs for a remote user. It then reads no image of this host, and does not run its `git`.
    pub is_on_node: bool,
}

/// A stage, as far as it is built.
pub(super) struct Built<'a> {
    pub scope: Scope,
    pub sources: LocalSources,
    pub steps: Steps<'a>,
}

/// A stage whose instructions have all run.
pub struct Cold {
    /// A snapshot of the cache.
    pub snapshot: String,
    /// The settings, which [`super::store_config`] has yet to give to the snapshot.
    pub scope: Scope,
    pub sources: LocalSources,
}

impl Built<'_> {
    pub async fn end(self) -> Result<Cold, Failure> {
        Ok(Cold {
            snapshot: self.steps.end().await?,
            scope: self.scope,
            sources: self.sources,
        })
    }
}

/// Builds the stages of a Dockerfile.
pub(super) struct Stages<'a> {
    cluster: Cluster<'a>,
    inputs: &'a DockerfileBuild,
    /// The stages that others have needed.
    done: BTreeMap<usize, Cold>,
}

impl<'a> Stages<'a> {
    pub fn new(cluster: Cluster<'a>, inputs: &'a DockerfileBuild) -> Self {
        Self {
            cluster,
            inputs,
            done: BTreeMap::new(),
        }
    }

    pub async fn build(&mut self, index: usize) -> Result<Built<'a>, Failure> {
        let stage: &Stage = &self.inputs.file.stages[index];
        let base = self
            .inputs
            .global
            .base_of(stage)
            .map_err(refused)
            .map_err(at_line(stage.line))?;
        eprintln!("==> {}: FROM {base}", stage.line);
        let mut built = self.open(&base, index).await.map_err(at_line(stage.line))?;

        for text in std::mem::take(&mut built.scope.config.on_build) {
            self.apply_trigger(&text, stage.line, &mut built, index)
                .await
                .map_err(|failure| about(format_args!("ONBUILD {text:?}"), &failure))
                .map_err(at_line(stage.line))?;
        }

        for instruction in &stage.instructions {
            eprintln!("==> {}: {}", instruction.line, instruction.text);
            self.apply(instruction, &mut built, index)
                .await
                .map_err(at_line(instruction.line))?;
        }
        Ok(built)
    }

    /// Applies an `ONBUILD` instruction of the base that `line` names.
    async fn apply_trigger(
        &mut self,
        text: &str,
        line: usize,
        built: &mut Built<'a>,
        index: usize,
    ) -> Result<(), Failure> {
        let trigger = Instruction::trigger(text).map_err(refused)?;
        eprintln!("==> {line}: ONBUILD {}", trigger.text.escape_debug());
        self.apply(&trigger, built, index).await
    }

    async fn apply(
        &mut self,
        instruction: &Instruction,
        built: &mut Built<'a>,
        index: usize,
    ) -> Result<(), Failure> {
        let Built {
            scope,
            sources,
            steps,
        } = built;
        let action = scope.apply(instruction).map_err(refused)?;
        match &action {
            Action::Set => Ok(()),
            Action::Ignored => {
                eprintln!("    ignored");
                Ok(())
            }
            Action::Run(work) => {
                let mut files = Vec::new();
                for transfer in run::transfers(work) {
                    files.push(self.files(transfer, index, sources).await?);
                }
                run::step(
                    steps,
                    self.cluster,
                    work,
                    scope,
                    files,
                    &self.inputs.secrets,
                )
                .await
            }
            Action::Folders(paths) => copy::folders(steps, paths, &scope.config.user).await,
            Action::Copy(transfer) => {
                let files = self.files(transfer.clone(), index, sources).await?;
                let cluster = self.cluster;
                let key = files.key();
                steps
                    .step(key, async |machine| files.deliver(machine, cluster).await)
                    .await
            }
        }?;
        sources.note(&action);
        Ok(())
    }

    /// Finds the files of a transfer in the stage `index`. Builds their stage if necessary, and adds its `sources`.
    async fn files(
        &mut self,
        transfer: Transfer,
        index: usize,
        sources: &mut LocalSources,
    ) -> Result<CopiedFiles, Failure> {
        let is_repository = |source: &TransferSource| matches!(source, TransferSource::Path(url) if git::is_repository(url));
        if self.inputs.is_on_node && transfer.sources.iter().any(is_repository) {
            return Err(Failure::refused(
                "a node cannot ADD a Git repository",
                "use RUN git clone",
            ));
        }

        let Some(name) = &transfer.from else {
            return CopiedFiles::here(transfer, &self.inputs.files).await;
        };
        let donor = self.open(name, index).await?.end().await?;
        sources.add_stage(&donor.sources);
        Ok(CopiedFiles::in_snapshot(transfer, donor.snapshot))
    }

    /// Returns the result of one of the first `before` stages, or else of booting an image.
    async fn open(&mut self, name: &str, before: usize) -> Result<Built<'a>, Failure> {
        let Some(index) = self.inputs.file.earlier_stage(name, before) else {
            return self
                .boot(name)
                .await
                .map_err(|failure| about(name, &failure));
        };
        if !self.done.contains_key(&index) {
            let built = Box::pin(self.build(index)).await;
            let built = built.map_err(|failure| about(format_args!("stage {name}"), &failure))?;
            self.done.insert(index, built.end().await?);
            eprintln!("==> stage {name} is built");
        }
        let Cold {
            snapshot,
            scope,
            sources,
        } = &self.done[&index];
        Ok(Built {
            scope: scope.inherited(),
            sources: sources.clone(),
            steps: Steps::after(self.cluster, self.inputs.cache, snapshot.clone()),
        })
    }

    /// Imports an image without its entry point, unless an earlier build has, and boots it.
    async fn boot(&self, name: &str) -> Result<Built<'a>, Failure> {
        let DockerfileBuild {
            pull,
            tiny,
            vm,
            cache,
            ..
        } = self.inputs;
        let pull = pull.clone();
        let container = match Location::parse(name) {
            _ if name == "scratch" => Container::empty()?,
            Some(Location::Layout(..) | Location::Saved(..)) if self.inputs.is_on_node => {
                return Err(Failure::refused(
                    "a node cannot read an image in a file",
                    "push it to a registry",
                ));
            }
            Some(location) => Container::find(&location, pull).await?,
            None => Container::find(&Location::Registry(name.to_owned()), pull).await?,
        };
        let image = base::import(self.cluster, &container, tiny, vm.free_bytes).await?;
        Ok(Built {
            scope: self.inputs.global.for_image(container.image.config),
            sources: LocalSources::default(),
            steps: Steps::boot(self.cluster, *cache, vm, image).await?,
        })
    }
}

/// Returns a closure for `map_err` that adds the line of the Dockerfile to a failure.
fn at_line(line: usize) -> impl Fn(Failure) -> Failure {
    move |failure| about(format_args!("line {line}"), &failure)
}
