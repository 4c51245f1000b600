//! The machine from which the build of a template starts: a container image, or another template.

use std::time::SystemTime;

use client::{ask, failure::Failure};
use container::image::{Location, Login, Pull};
use guest::container::{BUSYBOX, CONFIG, Config};
use proto::{
    peer::BuildJob,
    v1::{self, StartBuildRequest, build_step::Action},
};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{
    script::{SCRIPT, script},
    start::{self, Start},
    tools::{self, Imported, ToolSet, ToolsImport},
};
use crate::{
    base,
    cluster::Cluster,
    import::{Container, kernel, pull},
    machine::{RunningVm, tool},
    steps::{CacheOptions, Steps, VmOptions},
    work::{about, refused},
};

/// The folders in which everybody may change everything after the steps.
pub const OPEN_FOLDERS: [&str; 2] = ["/usr/local", "/code"];

/// A machine with the user and the programs that every template has at E2B.
pub struct Origin<'a> {
    pub steps: Steps<'a>,
    pub config: Config,
    pub start: Start,
    /// True if the import has opened [`OPEN_FOLDERS`], and no step can write there.
    pub has_open_folders: bool,
}

impl<'a> Origin<'a> {
    pub async fn of_image(
        cluster: Cluster<'a>,
        cache: CacheOptions,
        vm: &VmOptions,
        name: &str,
        job: &BuildJob,
        request: &StartBuildRequest,
    ) -> Result<Self, Failure> {
        let login = request.login.clone();
        let pull = Pull {
            login: Login::Given(login.map(|login| (login.user, login.password))),
            ..pull(&job.mirrors, true)
        };
        let container = Container::find(&Location::Registry(name.to_owned()), pull).await?;
        let tiny = kernel(job.guest.as_ref())?;

        // The guest would have to read every inode in these folders, and the template would keep them in its memory.
        let mut has_open_folders = only_changes_settings(request);
        let import = ToolsImport {
            cluster,
            container: &container,
            tiny: &tiny,
            vm,
            created_at: created_at(job).unwrap_or_else(SystemTime::now),
            open_folders: if has_open_folders {
                OPEN_FOLDERS.map(Into::into).into()
            } else {
                Vec::new()
            },
        };
        let steps = match import.run().await? {
            Imported::Image(image) => {
                Steps::boot_and_run(cluster, cache, vm, &image, Some(script(&["provision"])))
                    .await?
            }
            Imported::NoToolsLayer => {
                has_open_folders = false;
                let image = base::import(cluster, &container, &tiny, vm.free_bytes).await?;
                let mut steps = Steps::boot(cluster, cache, vm, image).await?;
                provision(&mut steps).await?;
                steps
            }
        };

        // As with E2B, the image's entry point does not run.
        let of_image = container.image.config;
        Ok(Self {
            steps,
            config: Config {
                env: of_image.env,
                user: of_image.user,
                working_dir: of_image.working_dir,
                ..Config::default()
            },
            start: Start::default(),
            has_open_folders,
        })
    }

    pub async fn of_template(
        cluster: Cluster<'a>,
        cache: CacheOptions,
        vm: &VmOptions,
        name: &str,
    ) -> Result<Self, Failure> {
        let mut origin = Self::open_template(cluster, cache, vm, name).await?;
        provision(&mut origin.steps).await?;
        Ok(origin)
    }

    /// Continues from a fork of the template. Boots its disk instead if the machine differs, or if its start command
    /// runs: that command must start after the new steps.
    async fn open_template(
        cluster: Cluster<'a>,
        cache: CacheOptions,
        vm: &VmOptions,
        name: &str,
    ) -> Result<Self, Failure> {
        let request = v1::GetSnapshotRequest {
            snapshot: name.to_owned(),
        };
        let snapshot = ask!(cluster.reach, snapshots.get_snapshot, request.clone())?;
        let disk = json!(["disk", snapshot.id]);

        if !cluster.suits(&snapshot).await? {
            eprintln!("    the template was made for another host; booting its disk");
            let image = base::cached(cluster, &disk, async |name| {
                cluster.commit(&snapshot.id, name).await
            })
            .await?;
            return Self::read(Steps::boot(cluster, cache, vm, image).await?).await;
        }

        let mut forked = Self::read(Steps::after(cluster, cache, snapshot.id)).await?;
        let machine = forked.steps.machine().await?;
        if forked.start.command.is_empty() && is_same_machine(&cluster.describe(machine).await?, vm)
        {
            return Ok(forked);
        }

        let image = base::cached(cluster, &disk, async |name: &str| {
            machine.run(tool(&[BUSYBOX, "sync"])).await?;
            cluster.commit(&cluster.capture(machine).await?, name).await
        })
        .await?;
        forked.steps.end().await?;
        Ok(Self {
            steps: Steps::boot(cluster, cache, vm, image).await?,
            ..forked
        })
    }

    /// Reads the settings that a template has stored in its guest.
    async fn read(mut steps: Steps<'a>) -> Result<Self, Failure> {
        let machine = steps.machine().await?;
        let hint = "a build can only start from a template that was made of a container image";
        let config = read_json(machine, CONFIG)
            .await
            .map_err(|failure| failure.and(hint))?;
        let start = read_json(machine, start::FILE).await?;
        Ok(Self {
            steps,
            config,
            start,
            has_open_folders: false,
        })
    }
}

/// Adds the user and the programs as steps. All later steps depend on these, and so on the script.
async fn provision(steps: &mut Steps<'_>) -> Result<(), Failure> {
    eprintln!("==> adding the user and the programs of sandboxes");
    if tools::lacks(steps.machine().await?, ToolSet::All).await? {
        tools::install_as_steps(steps).await?;
    }

    steps
        .step(json!(["provision", SCRIPT]), async |machine| {
            machine.run(script(&["provision"])).await
        })
        .await
}

fn only_changes_settings(request: &StartBuildRequest) -> bool {
    request
        .steps
        .iter()
        .all(|step| matches!(step.action, Some(Action::Env(_) | Action::User(_))))
}

fn created_at(job: &BuildJob) -> Option<SystemTime> {
    job.build.as_ref()?.created_at?.try_into().ok()
}

fn is_same_machine(fork: &v1::Vm, vm: &VmOptions) -> bool {
    fork.cpus == vm.cpus
        && fork.memory_bytes == vm.memory_bytes
        && [0, fork.max_cpus].contains(&vm.max_cpus)
        && [0, fork.max_memory_bytes].contains(&vm.max_memory_bytes)
        && (vm.cpu_model.is_empty() || fork.cpu_model == vm.cpu_model)
        && (!vm.is_nested || fork.nested())
}

async fn read_json<T: DeserializeOwned>(machine: &RunningVm<'_>, file: &str) -> Result<T, Failure> {
    let text = machine.ask(script(&["read_json", file])).await?;
    serde_json::from_str(&text).map_err(|error| about(file, &refused(error)))
}
