//! Builds a template, in a [`crate::worker`].

mod recipe;
mod script;
mod start;

use std::time::Duration;

use client::{failure::Failure, map::lease::Lease, reach::Reach};
use proto::peer::BuildJob;

use self::recipe::Recipe;
use crate::{base, cluster::Cluster};

/// Returns the resulting snapshot. `step` is set to the name of each step as it begins.
pub async fn build(reach: &Reach, job: &BuildJob, step: &mut String) -> Result<String, Failure> {
    let (build, asked) = (
        job.build.clone().unwrap_or_default(),
        job.recipe.clone().unwrap_or_default(),
    );

    // The agent renews and ends the lease.
    let lease = Lease::held(reach, build.id, build.owner, Duration::MAX);
    let cluster = Cluster {
        reach,
        lease: &lease,
    };
    "base".clone_into(step);
    let mut recipe = Recipe::begin(cluster, job, &asked).await?;
    for (number, one) in (1..).zip(&asked.steps) {
        *step = format!("{number}");
        eprint!("==> {number}/{}: ", asked.steps.len());
        recipe.apply(one).await?;
    }
    "finalize".clone_into(step);
    let snapshot = recipe.finish(&asked, &build.template).await?;
    base::remove_unused(cluster).await?;
    Ok(snapshot)
}
