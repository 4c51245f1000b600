//! The machine from which the build of a template starts: a container image, or another template.

use client::{ask, failure::Failure};
use container::image::{Location, Login, Pull};
use guest::container::{BUSYBOX, CONFIG, Config};
use proto::{
    peer::BuildJob,
    v1::{self, RegistryLogin},
};
use serde::de::DeserializeOwned;
use serde_json::json;

use super::{
    script::script,
    start::{self, Start},
};
use crate::{
    base,
    cluster::Cluster,
    import::{Container, kernel, pull},
    machine::{RunningVm, tool},
    steps::{CacheOptions, Steps, VmOptions},
    work::{about, refused},
};

pub struct Origin<'a> {
    pub steps: Steps<'a>,
    pub config: Config,
    pub start: Start,
}

impl<'a> Origin<'a> {
    pub async fn of_image(
        cluster: Cluster<'a>,
        cache: CacheOptions,
        vm: &VmOptions,
        name: &str,
        job: &BuildJob,
        login: Option<RegistryLogin>,
    ) -> Result<Self, Failure> {
        let pull = Pull {
            login: Login::Given(login.map(|login| (login.user, login.password))),
            ..pull(&job.mirrors, true)
        };
        let container = Container::find(&Location::Registry(name.to_owned()), pull).await?;
        let tiny = kernel(job.guest.as_ref())?;
        let image = base::import(cluster, &container, &tiny, vm.free_bytes).await?;

        // As with E2B, the image's entry point does not run.
        let of_image = container.image.config;
        Ok(Self {
            steps: Steps::boot(cluster, cache, vm, image).await?,
            config: Config {
                env: of_image.env,
                user: of_image.user,
                working_dir: of_image.working_dir,
                ..Config::default()
            },
            start: Start::default(),
        })
    }

    /// Continues from a fork of the template. Boots its disk instead if the machine differs, or if its start command
    /// runs: that command must start after the new steps.
    pub async fn of_template(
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
        })
    }
}

fn is_same_machine(fork: &v1::Vm, vm: &VmOptions) -> bool {
    fork.cpus == vm.cpus
        && fork.memory_bytes == vm.memory_bytes
        && (vm.cpu_model.is_empty() || fork.cpu_model == vm.cpu_model)
}

async fn read_json<T: DeserializeOwned>(machine: &RunningVm<'_>, file: &str) -> Result<T, Failure> {
    let text = machine.ask(script(&["read_json", file])).await?;
    serde_json::from_str(&text).map_err(|error| about(file, &refused(error)))
}
