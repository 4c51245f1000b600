//! Carries out the steps of a template, with the meaning that they have at E2B.

use std::path::Path;

use client::failure::Failure;
use container::{
    bundle::Bundle,
    dockerfile::{self, Transfer},
};
use domain::BuildId;
use guest::container::{CONFIG, Config, PATH};
use proto::{
    peer::BuildJob,
    v1::{
        self, BuildStep, CopyStep, RunStep, StartBuildRequest, build_step::Action, exec_end::How,
        start_build_request::Base,
    },
};
use serde_json::json;

use super::{
    disk, job,
    origin::{OPEN_FOLDERS, Origin},
    script::{as_user, script},
    start::{self, Start},
    variables,
};
use crate::{
    cluster::Cluster,
    copy,
    machine::{RunningVm, show},
    steps::Steps,
    work::{Work, about, refused},
};

/// The user of an image that names none.
const DEFAULT_USER: &str = "user";

/// A template, as far as it is built.
pub struct Recipe<'a> {
    cluster: Cluster<'a>,
    archives: &'a Path,
    steps: Steps<'a>,
    /// The current user, variables and folder. Without a folder, commands start in their user's home.
    config: Config,
    /// The start command of the base.
    start: Start,
    /// See [`Origin::has_open_folders`].
    has_open_folders: bool,
}

impl<'a> Recipe<'a> {
    pub async fn begin(
        cluster: Cluster<'a>,
        job: &'a BuildJob,
        request: &StartBuildRequest,
    ) -> Result<Self, Failure> {
        let vm = job::vm_options(job);
        let cache = job::cache_options(request);

        let Some(base @ (Base::Image(name) | Base::Template(name))) = &request.base else {
            return Err(Failure::refused("the build has no base", ""));
        };
        eprintln!("==> FROM {name}");
        let opened = match base {
            Base::Image(_) => Origin::of_image(cluster, cache, &vm, name, job, request).await,
            _ => Origin::of_template(cluster, cache, &vm, name).await,
        };
        let Origin {
            steps,
            mut config,
            start,
            has_open_folders,
        } = opened.map_err(|failure| about(name, &failure))?;

        if config.user.is_empty() {
            DEFAULT_USER.clone_into(&mut config.user);
        }
        if config.variables().all(|(name, _)| name != "PATH") {
            config.set_variable("PATH", PATH);
        }

        Ok(Self {
            cluster,
            archives: job.archives.as_ref(),
            steps,
            config,
            start,
            has_open_folders,
        })
    }

    pub async fn apply(&mut self, step: &BuildStep) -> Result<(), Failure> {
        self.steps.cache.is_skipped |= step.skip_cache;
        match &step.action {
            None => Err(Failure::refused("the step has no action", "")),
            Some(Action::Run(run)) => self.run(run).await,
            Some(Action::Copy(files)) => self.copy(files).await,
            Some(Action::Env(env)) => self.set_variables(&env.variables).await,
            Some(Action::Workdir(path)) => self.set_folder(path).await,
            Some(Action::User(user)) => self.set_user(user).await,
        }
    }

    async fn expand(&mut self, text: &str) -> Result<String, Failure> {
        variables::expand(text, &self.config, &mut self.steps).await
    }

    async fn set_folder(&mut self, path: &str) -> Result<(), Failure> {
        eprintln!("WORKDIR {path}");
        let path = self.expand(path).await?;
        self.config.working_dir = dockerfile::absolute(self.config.folder(), &path);

        let folders = std::slice::from_ref(&self.config.working_dir);
        copy::folders(&mut self.steps, folders, &self.config.user).await
    }

    async fn set_user(&mut self, user: &str) -> Result<(), Failure> {
        eprintln!("USER {user}");
        self.config.user = self.expand(user).await?;

        match self.config.user.as_str() {
            "" => Err(Failure::refused("the name of the user is empty", "")),
            "root" | DEFAULT_USER => Ok(()),
            user => {
                self.steps
                    .step(json!(["user", user]), async |machine| {
                        machine.run(script(&["add_user", user])).await
                    })
                    .await
            }
        }
    }

    async fn set_variables(&mut self, variables: &[String]) -> Result<(), Failure> {
        let pairs: Vec<_> = variables
            .iter()
            .map(|one| one.split_once('=').unwrap_or((one, "")))
            .collect();
        // The values are often tokens, so the log leaves them out.
        eprintln!(
            "ENV {}",
            pairs
                .iter()
                .map(|pair| pair.0)
                .collect::<Vec<_>>()
                .join(" ")
        );
        for (name, value) in pairs {
            let value = self
                .expand(value)
                .await
                .map_err(|failure| about(name, &failure))?;
            self.config.set_variable(name, &value);
        }
        Ok(())
    }

    async fn run(&mut self, RunStep { command, user }: &RunStep) -> Result<(), Failure> {
        eprintln!("RUN {command}");
        let mut config = self.config.clone();
        if !user.is_empty() {
            config.user.clone_from(user);
        }

        let inputs = json!(["shell", command, config]);
        self.steps
            .step(inputs, async |machine| {
                run_command(machine, command, &config).await
            })
            .await
    }

    async fn copy(&mut self, step: &CopyStep) -> Result<(), Failure> {
        eprintln!("COPY {} {}", step.source, step.destination);
        let work = Work::new()?;
        let archive = self.archives.join(&step.archive);
        let source = step.source.clone();
        let read = work.run("reading files", move |scratch| {
            let bundle = Bundle::from_archive(&archive, &source, scratch)?;
            // The archive's name is the client's claim, so it cannot be the key of the cache.
            bundle.digest(scratch).map(|digest| (bundle, digest))
        });
        let (bundle, digest) = read
            .await
            .map_err(|failure| about("the uploaded archive", &failure))?;

        let owner = match step.owner.as_str() {
            "" => self.config.user.clone(),
            owner => self.expand(owner).await?,
        };
        let mut transfer = Transfer {
            destination: self.expand(&step.destination).await?,
            owner: Some(owner),
            mode: Some(self.expand(&step.mode).await?).filter(|mode| !mode.is_empty()),
            ..Transfer::default()
        };

        let config = &self.config;
        let inputs = json!(["upload", transfer, digest, config]);
        self.steps
            .step(inputs, async |machine| {
                if !transfer.destination.starts_with('/') {
                    let folder = machine.ask(as_user("folder", "", config)).await?;
                    transfer.destination = format!("{folder}/{}", transfer.destination);
                }
                copy::unpack(machine, bundle, &transfer, &work).await
            })
            .await
    }

    pub async fn ensure_free_disk(&mut self, bytes: u64) -> Result<(), Failure> {
        if bytes == 0 {
            return Ok(());
        }

        eprintln!("==> making {} free on the disk", units::show_size(bytes));
        let cluster = self.cluster;
        self.steps
            .step(json!(["free", bytes]), async |machine| {
                disk::ensure_free(cluster, machine, bytes).await
            })
            .await
    }

    /// Runs the start command. Returns a new snapshot, which the build's lease keeps.
    pub async fn finish(
        self,
        request: &StartBuildRequest,
        build: &v1::Build,
    ) -> Result<String, Failure> {
        let Self {
            cluster,
            mut steps,
            config,
            mut start,
            has_open_folders,
            ..
        } = self;
        eprintln!("==> finalizing the template");
        if !request.start_command.is_empty() || start.command.is_empty() {
            start = Start {
                command: request.start_command.clone(),
                ready: String::new(),
                config: config.clone(),
            };
        }
        if !request.ready_command.is_empty() {
            start.ready.clone_from(&request.ready_command);
        }

        let texts = [json!(config).to_string(), json!(start).to_string()];
        let mut configure = vec!["configure", CONFIG, &texts[0], start::FILE, &texts[1]];
        if !has_open_folders {
            configure.extend(OPEN_FOLDERS);
        }
        steps
            .step(json!([configure, "start_docker"]), async |machine| {
                machine.run(script(&configure)).await?;
                // A start command may start Docker itself, and would fail beside another one.
                if start.command.is_empty() {
                    machine.run(script(&["start_docker"])).await?;
                }
                start.run(machine).await
            })
            .await?;

        let template = &build.template;
        let machine = job::fork_for_result(cluster, &steps.end().await?, template).await?;

        let id = build.id.parse::<BuildId>().map_err(refused)?.to_uuid();
        machine.run(script(&["identify", template, &id])).await?;
        cluster.capture_template(&machine).await
    }
}

async fn run_command(
    machine: &RunningVm<'_>,
    command: &str,
    config: &Config,
) -> Result<(), Failure> {
    // Programs for E2B look for these words.
    let problem = match machine
        .exec(as_user("run", command, config), None, &mut show)
        .await?
    {
        How::Code(0) => return Ok(()),
        How::Code(code) => format!("exit status {code}"),
        How::Signal(signal) => format!("signal {signal}"),
        How::TimedOut(_) => "it took too long".to_owned(),
        How::NotStarted(_) if machine.owner(&config.user).await.is_err() => {
            format!(
                "command failed: unauthenticated: invalid username: '{}'",
                config.user
            )
        }
        How::NotStarted(why) => why,
    };
    Err(Failure::refused(
        format!("failed to run command '{command:.500}': {problem}"),
        "",
    ))
}
