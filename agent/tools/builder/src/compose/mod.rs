//! Builds a Compose project into a snapshot in which its services run. Debian's Docker and Compose do the work, in one
//! guest. This side downloads the images, so that no guest gets a login.

mod docker;
mod files;
mod health;
mod images;
mod local;
mod model;
mod service_builds;

use std::{collections::BTreeMap, time::Duration};

use client::{failure::Failure, progress::Progress};
use container::{dockerfile::absolute, image::Pull};
use guest::container::{Config, PATH};
use prost::Message;
use proto::v1::{ComposeSources, EgressPolicy, ExecStart, Snapshot};
use serde_json::json;

pub use self::{docker::SCRIPT, files::ProjectFiles, service_builds::ServiceBuild};
use self::{docker::script, images::Images, model::Model};
use crate::{
    base,
    cluster::{Cluster, last_vm, new_name},
    dockerfile::{check_name, lock_result, repeat_until_success, store_config},
    machine::{RunningVm, check, show, tool},
    steps::{CacheOptions, Steps, VmOptions},
    tiny::Tiny,
    work::about,
};

/// The project's folder is in this one in the guest, or else a link to it.
const PROJECTS: &str = "/project";

/// What selects and configures the services.
pub struct Project {
    /// Name of the folder, from which Compose derives that of the project.
    pub folder_name: String,
    /// The place in that folder at which Compose runs.
    pub working_folder: String,
    /// Paths in that folder. Without any, Compose finds its files.
    pub files: Vec<String>,
    pub profiles: Vec<String>,
    pub variables: BTreeMap<String, String>,
    /// `None` if an earlier client has sent the project.
    pub sources: Option<ComposeSources>,
}

impl Project {
    /// The folder's path on the user's computer, if the guest must use the same.
    fn own_folder(&self) -> Option<String> {
        let folder = &self.sources.as_ref()?.folder;
        (!folder.is_empty()).then(|| absolute("/", folder))
    }

    /// The path of the folder in the guest.
    pub fn folder(&self) -> String {
        self.own_folder().unwrap_or_else(|| self.usual_folder())
    }

    /// Where the guest unpacks the files.
    pub fn destination(&self) -> String {
        self.own_folder()
            .map_or_else(|| self.usual_folder(), |_| "/".to_owned())
    }

    fn usual_folder(&self) -> String {
        let name = self
            .folder_name
            .trim_start_matches('.')
            .replace(['/', ':'], "");
        absolute(PROJECTS, if name.is_empty() { "default" } else { &name })
    }

    /// The settings of the guest. With them, `docker compose` also works for its users.
    pub fn config(&self) -> Config {
        let folder = self.folder();
        let mut config = Config {
            cmd: vec![SCRIPT.to_owned(), "boot".to_owned()],
            working_dir: absolute(&folder, &self.working_folder),
            ..Config::default()
        };

        for (name, value) in &self.variables {
            let name = if name == "PWD" { "FORKYPIG_PWD" } else { name };
            config.set_variable(name, value);
        }
        config.set_variable("PATH", PATH);
        if !self.files.is_empty() {
            let files = Vec::from_iter(self.files.iter().map(|file| absolute(&folder, file)));
            config.set_variable("COMPOSE_FILE", &files.join(":"));
        }
        if !self.profiles.is_empty() {
            config.set_variable("COMPOSE_PROFILES", &self.profiles.join(","));
        }
        config
    }
}

/// All inputs of the build of a Compose project.
pub struct ComposeBuild {
    /// The name of the result.
    pub name: String,
    pub project: Project,
    pub files: ProjectFiles,
    /// A shell command for the guest that must succeed once the services are healthy, or empty.
    pub ready: String,
    pub tiny: Tiny,
    pub pull: Pull,
    pub vm: VmOptions,
    pub cache: CacheOptions,
    pub ready_timeout: Duration,
    /// Whether the build runs for a remote user. It then takes no image from this host's Docker.
    pub is_on_node: bool,
}

/// Runs the build, and names its snapshot. The caller renews and ends the cluster's lease.
pub async fn build(cluster: Cluster<'_>, inputs: &ComposeBuild) -> Result<Snapshot, Failure> {
    let name = &inputs.name;
    check_name(cluster, name).await?;
    let last_step = build_warm(cluster, inputs, None).await?;
    if let Some(snapshot) = lock_result(cluster, name, &last_step).await? {
        return Ok(snapshot);
    }

    let machine = cluster.fork(&last_step, last_vm(name)).await?;
    let warm = cluster.capture(&machine).await?;
    cluster.remove(machine).await?;

    check_name(cluster, name).await?;
    let snapshot = cluster.name(&warm, name, None).await?;
    base::remove_unused(cluster).await?;
    Ok(snapshot)
}

/// Runs the build, and returns a snapshot of the cache. With `egress`, the services start with that policy.
pub(crate) async fn build_warm(
    cluster: Cluster<'_>,
    inputs: &ComposeBuild,
    egress: Option<&EgressPolicy>,
) -> Result<String, Failure> {
    let (mut steps, _) = build_services(cluster, inputs).await?;

    eprintln!("==> starting the services");
    let key = json!(["up", inputs.ready, egress.map(Message::encode_to_vec)]);
    let starting = steps.step(key, async |machine| {
        machine.set_egress(egress).await?;
        health::start_services(machine, inputs.ready_timeout).await?;
        if !inputs.ready.is_empty() {
            let ready = tool(&["sh", "-c", &inputs.ready]);
            let waited = repeat_until_success(machine, ready, inputs.ready_timeout).await;
            waited.map_err(|failure| about("the ready command", &failure))?;
        }
        machine.run(script(&["record_services"])).await
    });
    starting.await?;
    steps.end().await
}

/// A project whose services are built, but have not started.
pub struct Cold {
    /// A snapshot of the cache.
    pub snapshot: String,
    /// The program that makes running services see changed files of the project.
    pub refresh: Vec<String>,
    pub builds: Vec<ServiceBuild>,
    /// The named volumes, and those of the services' images.
    pub volumes: Vec<String>,
}

pub async fn build_cold(cluster: Cluster<'_>, inputs: &ComposeBuild) -> Result<Cold, Failure> {
    let (steps, cold) = build_services(cluster, inputs).await?;
    steps.end().await?;
    Ok(cold)
}

/// Builds the services' images. A fork of a [`Cold`] snapshot needs this again if its files have changed.
pub async fn build_images(machine: &RunningVm<'_>) -> Result<(), Failure> {
    let built = machine.run(script(&["build"])).await;
    built.map_err(|failure| about("docker compose build", &failure))
}

/// Starts the services after [`build_images`].
pub async fn start(machine: &RunningVm<'_>, timeout: Duration) -> Result<(), Failure> {
    eprintln!("==> starting the services");
    health::start_services(machine, timeout).await?;
    machine.run(script(&["record_services"])).await
}

/// Describes a function of this release's `fpservice.sh`, whichever release has built the guest.
pub fn function(words: &[&str]) -> ExecStart {
    ExecStart {
        cwd: Default::default(),
        ..tool(&[&["sh", "-c", docker::SCRIPT_TEXT, SCRIPT], words].concat())
    }
}

async fn build_services<'a>(
    cluster: Cluster<'a>,
    inputs: &ComposeBuild,
) -> Result<(Steps<'a>, Cold), Failure> {
    eprintln!("==> starting Docker");
    let mut steps = docker::start(
        cluster,
        &inputs.pull,
        &inputs.tiny,
        &inputs.vm,
        inputs.cache,
    )
    .await?;

    // The images come before the project's files, so that projects share them, and so do the versions of one. A fork that
    // is discarded tells which are needed.
    eprintln!("==> reading the project");
    let reader = cluster.fork(steps.snapshot(), new_name()).await?;
    install(&reader, inputs).await?;
    let model = Model::read(&reader).await?;
    let project = &inputs.project;
    model
        .check_mounts(&reader, &project.folder(), project.sources.as_ref())
        .await?;
    let names = model.images()?;
    cluster.remove(reader).await?;

    eprintln!("==> loading the images");
    let images = Images::find(names, &inputs.pull, inputs.is_on_node).await?;
    let builds = model.builds(&project.folder(), &images);
    let volumes = model.volumes(&images);
    steps
        .step(images.key(), async |machine| images.load(machine).await)
        .await?;

    eprintln!("==> building the services");
    let key = json!([
        "compose",
        inputs.files.digest,
        project.destination(),
        project.config()
    ]);
    let building = steps.step(key, async |machine| {
        install(machine, inputs).await?;
        if model.has_builds() {
            build_images(machine).await?;
        }
        Ok(())
    });
    building.await?;

    let mut refresh = Vec::from([SCRIPT, "refresh"].map(str::to_owned));
    refresh.extend(model.refresh_arguments(&project.folder()));
    let cold = Cold {
        snapshot: steps.snapshot().to_owned(),
        refresh,
        builds,
        volumes,
    };
    Ok((steps, cold))
}

/// Gives a guest the project's files and settings.
async fn install(machine: &RunningVm<'_>, inputs: &ComposeBuild) -> Result<(), Failure> {
    let _progress = Progress::spinner("copying files");
    let ComposeBuild { project, files, .. } = inputs;
    let unpack = script(&[
        "unpack",
        &project.destination(),
        &project.folder(),
        &project.usual_folder(),
    ]);
    check(
        machine
            .exec(unpack, Some(&files.archive), &mut show)
            .await?,
    )?;
    store_config(machine, &project.config()).await
}
