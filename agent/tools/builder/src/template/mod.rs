//! Builds a template, in a [`crate::worker`].

mod disk;
mod job;
mod origin;
mod project;
mod recipe;
mod script;
mod start;
mod tools;
mod variables;

use std::time::Duration;

use client::{failure::Failure, map::lease::Lease, reach::Reach};
use proto::{peer::BuildJob, v1::start_build_request::Base};

use self::recipe::Recipe;
use crate::{base, cluster::Cluster};

/// Returns the resulting snapshot. `step` is set to the name of each step as it begins.
pub async fn build(reach: &Reach, job: &BuildJob, step: &mut String) -> Result<String, Failure> {
    let build = job.build.clone().unwrap_or_default();
    let request = job.recipe.clone().unwrap_or_default();

    // The agent renews and ends the lease.
    let lease = Lease::existing(reach, build.id.clone(), build.owner.clone(), Duration::MAX);
    let cluster = Cluster {
        reach,
        lease: &lease,
    };

    if let Some(Base::Project(folder)) = &request.base {
        let built = project::build(cluster, job, &request, folder).await;
        return built.inspect_err(|failure| project::blame(failure).clone_into(step));
    }

    "base".clone_into(step);
    let mut recipe = Recipe::begin(cluster, job, &request).await?;

    for (number, instruction) in (1..).zip(&request.steps) {
        *step = format!("{number}");
        eprint!("==> {number}/{}: ", request.steps.len());
        recipe.apply(instruction).await?;
    }

    "finalize".clone_into(step);
    recipe.ensure_free_disk(job.min_free_bytes).await?;
    let snapshot = recipe.finish(&request, &build).await?;
    base::remove_unused(cluster).await?;
    Ok(snapshot)
}
