//! Carries out the steps of a template, with the meaning that they have at E2B.

use std::{path::Path, time::Duration};

use client::{ask, failure::Failure};
use container::{
    bundle::Bundle,
    dockerfile::{self, Transfer},
    image::{Location, Login, Pull},
};
use guest::container::{BUSYBOX, CONFIG, Config, PATH};
use proto::{
    peer::BuildJob,
    v1::{
        self, BuildStep, CopyStep, RunStep, StartBuildRequest, build_step::Action, exec_end::How,
        start_build_request::Base,
    },
};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{
    script::{SCRIPT, as_user, script},
    start::{self, Start},
};
use crate::{
    base,
    cluster::{Cluster, last_vm, new_name},
    copy,
    import::{Container, kernel, pull},
    machine::{RunningVm, show, tool},
    steps::{CacheOptions, Steps, VmOptions},
    work::{Work, about, refused},
};

/// Pulling and booting give the same result each time, so no build skips their cache.
const CACHE: CacheOptions = CacheOptions {
    is_skipped: false,
    ttl: Duration::from_secs(7 * 24 * 3600),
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
}

impl<'a> Recipe<'a> {
    pub async fn begin(
        cluster: Cluster<'a>,
        job: &'a BuildJob,
        asked: &StartBuildRequest,
    ) -> Result<Self, Failure> {
        let vm = VmOptions {
            cpus: job.cpus,
            memory_bytes: job.memory_bytes,
            free_bytes: job.free_bytes,
            accelerator: v1::Accelerator::Unspecified,
            cpu_model: String::new(),
            publish: Vec::new(),
            egress: job.public_only.then(|| v1::EgressPolicy {
                scope: v1::EgressScope::Public.into(),
                ..Default::default()
            }),
        };
        let Some(base @ (Base::Image(name) | Base::Template(name))) = &asked.base else {
            return Err(Failure::refused("the build has no base", ""));
        };
        eprintln!("==> FROM {name}");
        let opened = match base {
            Base::Image(_) => from_image(cluster, job, asked, &vm, name).await,
            Base::Template(_) => from_template(cluster, &vm, name).await,
        };
        let (mut steps, mut config, start) = opened.map_err(|failure| about(name, &failure))?;
        if config.user.is_empty() {
            DEFAULT_USER.clone_into(&mut config.user);
        }
        if config.variables().all(|(name, _)| name != "PATH") {
            config.set_variable("PATH", PATH);
        }
        eprintln!("==> adding the user and the programs of sandboxes");
        steps.cache.is_skipped = asked.skip_cache;
        // All later steps depend on this one, and so on the script.
        steps
            .step(json!(["provision", SCRIPT]), async |machine| {
                machine.run(script(&["provision"])).await
            })
            .await?;
        Ok(Self {
            cluster,
            archives: job.archives.as_ref(),
            steps,
            config,
            start,
        })
    }

    pub async fn apply(&mut self, step: &BuildStep) -> Result<(), Failure> {
        self.steps.cache.is_skipped |= step.skip_cache;
        match &step.action {
            None => Err(Failure::refused("the step has no action", "")),
            Some(Action::Run(run)) => self.run(run).await,
            Some(Action::Copy(files)) => self.copy(files).await,
            Some(Action::Env(env)) => self.set_variables(&env.variables),
            Some(Action::Workdir(path)) => {
                eprintln!("WORKDIR {path}");
                self.config.working_dir = dockerfile::absolute(self.config.folder(), path);
                let folders = std::slice::from_ref(&self.config.working_dir);
                copy::folders(&mut self.steps, folders, &self.config.user).await
            }
            Some(Action::User(user)) => {
                eprintln!("USER {user}");
                self.config.user.clone_from(user);
                if ["root", DEFAULT_USER].contains(&user.as_str()) {
                    return Ok(());
                }
                self.steps
                    .step(json!(["user", user]), async |machine| {
                        machine.run(script(&["add_user", user])).await
                    })
                    .await
            }
        }
    }

    fn set_variables(&mut self, variables: &[String]) -> Result<(), Failure> {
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
            let value = dockerfile::expand(value, &self.config)
                .map_err(|problem| about(name, &refused(problem)))?;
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
        let work = async |machine: &RunningVm<'_>| {
            // Programs for E2B look for these words.
            let problem = match machine
                .exec(as_user("run", command, &config), None, &mut show)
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
        };
        self.steps
            .step(json!(["shell", command, config]), work)
            .await
    }

    async fn copy(&mut self, step: &CopyStep) -> Result<(), Failure> {
        eprintln!("COPY {} {}", step.source, step.destination);
        let (work, archive, source) = (
            Work::new()?,
            self.archives.join(&step.archive),
            step.source.clone(),
        );
        let read = work.run("reading files", move |scratch| {
            let bundle = Bundle::from_archive(&archive, &source, scratch)?;
            // The archive's name is the client's claim, so it cannot be the key of the cache.
            bundle.digest(scratch).map(|digest| (bundle, digest))
        });
        let (bundle, digest) = read
            .await
            .map_err(|failure| about("the uploaded archive", &failure))?;
        let config = &self.config;
        let mut transfer = Transfer {
            destination: step.destination.clone(),
            owner: Some(
                if step.owner.is_empty() {
                    &config.user
                } else {
                    &step.owner
                }
                .clone(),
            ),
            mode: Some(step.mode.clone()).filter(|mode| !mode.is_empty()),
            ..Transfer::default()
        };
        let inputs = json!(["upload", transfer, digest, config]);
        let deliver = async |machine: &RunningVm<'_>| {
            if !transfer.destination.starts_with('/') {
                let folder = machine.ask(as_user("folder", "", config)).await?;
                transfer.destination = format!("{folder}/{}", transfer.destination);
            }
            copy::unpack(machine, bundle, &transfer, &work).await
        };
        self.steps.step(inputs, deliver).await
    }

    /// Runs the start command. Returns a new snapshot, which the build's lease keeps.
    pub async fn finish(
        self,
        asked: &StartBuildRequest,
        template: &str,
    ) -> Result<String, Failure> {
        let Self {
            cluster,
            mut steps,
            config,
            mut start,
            ..
        } = self;
        eprintln!("==> finalizing the template");
        if !asked.start_command.is_empty() || start.command.is_empty() {
            start = Start {
                command: asked.start_command.clone(),
                ready: String::new(),
                config: config.clone(),
            };
        }
        if !asked.ready_command.is_empty() {
            start.ready.clone_from(&asked.ready_command);
        }
        let texts = [json!(config).to_string(), json!(start).to_string()];
        let work = async |machine: &RunningVm<'_>| {
            machine
                .run(script(&[
                    "configure",
                    CONFIG,
                    &texts[0],
                    start::FILE,
                    &texts[1],
                ]))
                .await?;
            start.run(machine).await
        };
        steps.step(json!(["start", texts]), work).await?;
        // The cache keeps its own snapshot, which other templates may share.
        let last = steps.end().await?;
        let name = last_vm(template.replace(['_', '.'], "-").trim_start_matches('-'));
        let name = name.trim_start_matches('-');
        cluster.lock(name).await?;
        cluster
            .capture(&cluster.fork(&last, name.to_owned()).await?)
            .await
    }
}

async fn from_image<'a>(
    cluster: Cluster<'a>,
    job: &BuildJob,
    asked: &StartBuildRequest,
    vm: &VmOptions,
    name: &str,
) -> Result<(Steps<'a>, Config, Start), Failure> {
    let login = Login::Given(
        asked
            .login
            .clone()
            .map(|login| (login.user, login.password)),
    );
    let pull = Pull {
        login,
        ..pull(&job.mirrors, true)
    };
    let container = Container::find(&Location::Registry(name.to_owned()), pull).await?;
    let image = base::import(
        cluster,
        &container,
        &kernel(job.guest.as_ref())?,
        vm.free_bytes,
    )
    .await?;
    // As with E2B, the image's entry point does not run.
    let Config {
        env,
        user,
        working_dir,
        ..
    } = container.image.config;
    let config = Config {
        env,
        user,
        working_dir,
        ..Config::default()
    };
    Ok((
        Steps::boot(cluster, CACHE, vm, image).await?,
        config,
        Start::default(),
    ))
}

/// Continues from a fork of the template. Boots its disk instead if the size differs, or if its start command runs: that
/// command must start after the new steps.
async fn from_template<'a>(
    cluster: Cluster<'a>,
    vm: &VmOptions,
    name: &str,
) -> Result<(Steps<'a>, Config, Start), Failure> {
    let snapshot = ask!(
        cluster.reach,
        snapshots.get_snapshot,
        v1::GetSnapshotRequest {
            snapshot: name.to_owned()
        }
    )?
    .id;
    let machine = cluster.fork(&snapshot, new_name()).await?;
    let hint = "a build can only start from a template that was made of a container image";
    let config: Config = read_json(&machine, CONFIG)
        .await
        .map_err(|failure| failure.and(hint))?;
    let start: Start = read_json(&machine, start::FILE).await?;
    let fork = ask!(
        cluster.reach,
        vms.get_vm,
        v1::GetVmRequest {
            vm: machine.id.clone()
        }
    )?;
    if (fork.cpus, fork.memory_bytes) == (vm.cpus, vm.memory_bytes) && start.command.is_empty() {
        cluster.remove(machine).await?;
        return Ok((Steps::after(cluster, CACHE, snapshot), config, start));
    }
    let commit = async |name: &str| {
        machine.run(tool(&[BUSYBOX, "sync"])).await?;
        cluster
            .commit(&cluster.capture(&machine).await?, name)
            .await
    };
    let image = base::cached(cluster, &json!(["disk", snapshot]), commit).await?;
    cluster.remove(machine).await?;
    Ok((Steps::boot(cluster, CACHE, vm, image).await?, config, start))
}

async fn read_json<T: DeserializeOwned>(machine: &RunningVm<'_>, file: &str) -> Result<T, Failure> {
    let text = machine.ask(script(&["read_json", file])).await?;
    serde_json::from_str(&text).map_err(|error| about(file, &refused(error)))
}
