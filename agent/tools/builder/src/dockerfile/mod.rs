//! Builds a Dockerfile into a snapshot and an image.

mod finish;
mod run;
mod secrets;
mod stage;

use std::collections::BTreeMap;

use client::failure::Failure;
use proto::v1::{EgressPolicy, Image, Snapshot};

pub(crate) use self::finish::{check_name, lock_result};
use self::stage::Stages;
pub use self::{
    finish::{repeat_until_success, store_config, wait_until_ready},
    secrets::Secrets,
    stage::{Cold, DockerfileBuild},
};
use crate::{cluster::Cluster, import::name_ports, work::about};

/// Runs the build. The caller renews and ends the cluster's lease.
pub async fn build(
    cluster: Cluster<'_>,
    inputs: &DockerfileBuild,
) -> Result<(Snapshot, Image), Failure> {
    check_name(cluster, &inputs.name).await?;
    let built = Stages::new(cluster, inputs).build(inputs.target).await;
    let built = built.map_err(|failure| about(&inputs.path, &failure))?;
    name_ports(&built.scope.config);
    finish::finish(cluster, built, &inputs.name, inputs.ready_timeout).await
}

/// Runs the instructions, and does not start the entry point.
pub async fn build_cold(cluster: Cluster<'_>, inputs: &DockerfileBuild) -> Result<Cold, Failure> {
    let built = Stages::new(cluster, inputs).build(inputs.target).await;
    let built = built.map_err(|failure| about(&inputs.path, &failure))?;
    built.end().await
}

/// What a caller changes about the start of a Dockerfile's result.
pub(crate) struct Startup<'a> {
    pub variables: &'a BTreeMap<String, String>,
    /// See `DockerfileProject.idle_command`.
    pub idle_command: &'a [String],
    /// A shell command in place of `READY`, or empty.
    pub ready: &'a str,
    /// A policy in place of the build's.
    pub egress: Option<&'a EgressPolicy>,
}

/// Runs the build and starts the entry point. Returns a snapshot of the cache, and makes no image.
pub(crate) async fn build_warm(
    cluster: Cluster<'_>,
    inputs: &DockerfileBuild,
    startup: Startup<'_>,
) -> Result<String, Failure> {
    let built = Stages::new(cluster, inputs).build(inputs.target).await;
    let mut built = built.map_err(|failure| about(&inputs.path, &failure))?;

    let config = &mut built.scope.config;
    for (name, value) in startup.variables {
        config.set_variable(name, value);
    }
    if built.scope.ready.is_none() && !startup.idle_command.is_empty() {
        config.cmd.clear();
        if !config.program().is_empty() {
            config.cmd = startup.idle_command.to_vec();
        }
    }
    if !startup.ready.is_empty() {
        built.scope.ready = Some(["/bin/sh", "-c", startup.ready].map(Into::into).into());
    }

    finish::start(cluster, built, startup.egress, inputs.ready_timeout).await
}
