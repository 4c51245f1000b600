//! Builds a Dockerfile into a snapshot and an image.

mod finish;
mod run;
mod secrets;
mod stage;

use client::failure::Failure;
use proto::v1::{Image, Snapshot};

use self::stage::Stages;
pub use self::{secrets::Secrets, stage::DockerfileBuild};
use crate::{cluster::Cluster, import::name_ports, work::about};

/// Runs the build. The caller renews and ends the cluster's lease.
pub async fn build(
    cluster: Cluster<'_>,
    inputs: &DockerfileBuild,
) -> Result<(Snapshot, Image), Failure> {
    finish::check_name(cluster, &inputs.name).await?;
    let built = Stages::new(cluster, inputs).build(inputs.target).await;
    let built = built.map_err(|failure| about(&inputs.path, &failure))?;
    name_ports(&built.scope.config);
    finish::finish(cluster, built, &inputs.name, inputs.ready_timeout).await
}
