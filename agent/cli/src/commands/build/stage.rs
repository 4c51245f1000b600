//! Builds a stage, and the stages and images that it needs.

use std::{collections::BTreeMap, fs, sync::Arc};

use client::failure::Failure;
use container::{
    context::Context,
    digest,
    dockerfile::{Action, Dockerfile, Instruction, Scope, Stage, Transfer},
    image::Location,
};
use guest::container::Config;
use proto::v1::ImportImageHeader;
use serde_json::json;
use ulid::Ulid;

use super::{
    cluster::{Cluster, MARK, cache_name},
    copy::{self, CopiedFiles},
    run,
    secrets::Secrets,
    steps::Steps,
};
use crate::{
    args::build::BuildArgs,
    commands::container::{Container, about, pull, refused},
    tiny::Tiny,
};

/// A stage, as far as it is built.
pub(super) struct Built<'a> {
    pub scope: Scope,
    pub steps: Steps<'a>,
}

/// Builds the stages of a Dockerfile.
pub(super) struct Stages<'a> {
    cluster: Cluster<'a>,
    args: &'a BuildArgs,
    file: &'a Dockerfile,
    global: Scope,
    files: Arc<Context>,
    secrets: Secrets,
    tiny: Tiny,
    /// The scope and the last snapshot of the stages that others have needed.
    done: BTreeMap<usize, (Scope, String)>,
}

impl<'a> Stages<'a> {
    pub fn new(
        cluster: Cluster<'a>,
        args: &'a BuildArgs,
        file: &'a Dockerfile,
        global: Scope,
        files: Context,
        secrets: Secrets,
        tiny: Tiny,
    ) -> Self {
        Self {
            cluster,
            args,
            file,
            global,
            files: Arc::new(files),
            secrets,
            tiny,
            done: BTreeMap::new(),
        }
    }

    pub async fn build(&mut self, index: usize) -> Result<Built<'a>, Failure> {
        let stage: &Stage = &self.file.stages[index];
        let at = |line: usize| move |failure| about(format_args!("line {line}"), &failure);
        let base = self
            .global
            .base_of(stage)
            .map_err(refused)
            .map_err(at(stage.line))?;
        eprintln!("==> {}: FROM {base}", stage.line);
        let mut built = self.open(&base, index).await.map_err(at(stage.line))?;
        for text in std::mem::take(&mut built.scope.config.on_build) {
            let in_trigger =
                |failure| at(stage.line)(about(format_args!("ONBUILD {text:?}"), &failure));
            let trigger = Instruction::trigger(&text)
                .map_err(refused)
                .map_err(in_trigger)?;
            eprintln!(
                "==> {}: ONBUILD {}",
                stage.line,
                trigger.text.escape_debug()
            );
            self.apply(&trigger, &mut built, index)
                .await
                .map_err(in_trigger)?;
        }
        for instruction in &stage.instructions {
            eprintln!("==> {}: {}", instruction.line, instruction.text);
            self.apply(instruction, &mut built, index)
                .await
                .map_err(at(instruction.line))?;
        }
        Ok(built)
    }

    async fn apply(
        &mut self,
        instruction: &Instruction,
        built: &mut Built<'a>,
        index: usize,
    ) -> Result<(), Failure> {
        let Built { scope, steps } = built;
        match scope.apply(instruction).map_err(refused)? {
            Action::Set => Ok(()),
            Action::Ignored => {
                eprintln!("    ignored");
                Ok(())
            }
            Action::Run(work) => {
                let mut files = Vec::new();
                for transfer in run::transfers(&work) {
                    files.push(self.files(transfer, index).await?);
                }
                run::step(steps, self.cluster, &work, scope, files, &self.secrets).await
            }
            Action::Folders(paths) => copy::folders(steps, &paths, &scope.config.user).await,
            Action::Copy(transfer) => {
                let (files, cluster) = (self.files(transfer, index).await?, self.cluster);
                let key = files.key();
                steps
                    .step(key, async |machine| files.deliver(machine, cluster).await)
                    .await
            }
        }
    }

    /// Finds the files of a transfer in the stage `index`. Builds their stage if necessary.
    async fn files(&mut self, transfer: Transfer, index: usize) -> Result<CopiedFiles, Failure> {
        let Some(name) = &transfer.from else {
            return CopiedFiles::here(transfer, &self.files).await;
        };
        let snapshot = self.open(name, index).await?.steps.end().await?;
        Ok(CopiedFiles::in_snapshot(transfer, snapshot))
    }

    /// Returns the result of one of the first `before` stages, or else of booting an image.
    async fn open(&mut self, name: &str, before: usize) -> Result<Built<'a>, Failure> {
        let by_number = name.parse().ok().filter(|number| *number < before);
        let Some(index) = self.file.stage(name, before).or(by_number) else {
            return self
                .boot(name)
                .await
                .map_err(|failure| about(name, &failure));
        };
        if !self.done.contains_key(&index) {
            let built = Box::pin(self.build(index)).await;
            let built = built.map_err(|failure| about(format_args!("stage {name}"), &failure))?;
            self.done
                .insert(index, (built.scope, built.steps.end().await?));
            eprintln!("==> stage {name} is built");
        }
        let (scope, snapshot) = &self.done[&index];
        Ok(Built {
            scope: scope.inherited(),
            steps: Steps::after(self.cluster, self.args, snapshot.clone()),
        })
    }

    /// Imports an image without its entry point, unless an earlier build has, and boots it.
    async fn boot(&self, name: &str) -> Result<Built<'a>, Failure> {
        let pull = pull(&self.args.tiny.mirrors, self.args.pull);
        let container = match Location::parse(name) {
            _ if name == "scratch" => Container::empty()?,
            Some(location) => Container::find(&location, pull).await?,
            None => Container::find(&Location::Registry(name.to_owned()), pull).await?,
        };
        let config = container.image.config.clone();
        // The initrd contains the kernel's modules, so it changes with the kernel.
        let initrd = fs::read(&self.tiny.initrd)
            .map_err(|error| about(self.tiny.initrd.display(), &refused(error)))?;
        let name = cache_name(&json!([
            container.image.id,
            digest::of(&initrd),
            self.tiny.cmdline,
            self.args.disk
        ]));
        let image = match self.cluster.image(&name).await? {
            Some(image) => image.id,
            None => {
                let header = ImportImageHeader {
                    name: name.clone(),
                    cmdline: MARK.to_owned(),
                    request_id: Ulid::new().to_string(),
                    ..ImportImageHeader::default()
                };
                let idle = Config {
                    working_dir: config.working_dir.clone(),
                    ..Config::default()
                };
                match container
                    .import(
                        self.cluster.reach,
                        &self.tiny,
                        header,
                        &idle,
                        self.args.disk,
                    )
                    .await
                {
                    Ok(image) => image.id,
                    // Another build may have been faster.
                    Err(failure) => self.cluster.image(&name).await?.ok_or(failure)?.id,
                }
            }
        };
        Ok(Built {
            scope: self.global.for_image(config),
            steps: Steps::boot(self.cluster, self.args, image).await?,
        })
    }
}
