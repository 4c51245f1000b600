//! Builds a template, in the process `fpagent build-worker`. An agent starts one for each build, without privileges.

mod recipe;
mod script;
mod start;

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
    process, thread,
    time::Duration,
};

use client::{
    failure::Failure,
    map::lease::Lease,
    reach::{Address, Reach},
};
use prost::Message as _;
use proto::peer::{BuildJob, BuildResult};

use self::recipe::Recipe;
use crate::{
    base,
    cluster::{CALL_TIMEOUT, Cluster},
    work::refused,
};

/// Reads a job from the socket that the process was given, and answers with its result.
pub async fn work() -> Result<(), Failure> {
    let mut agent = UnixStream::from(os::sys::spawn::given_descriptor()?);
    let mut length = [0; 4];
    agent.read_exact(&mut length)?;
    let mut job = vec![0; u32::from_be_bytes(length) as usize];
    agent.read_exact(&mut job)?;
    let job = BuildJob::decode(&*job).map_err(refused)?;
    let mut watched = agent.try_clone()?;
    thread::spawn(move || {
        let _agent_has_ended = io::copy(&mut watched, &mut io::sink());
        process::exit(1)
    });
    let mut result = BuildResult::default();
    match build(&job, &mut result.failed_step).await {
        Ok(snapshot) => result.snapshot = snapshot,
        Err(failure) => result.error = format!("{:.1500}", failure.message()),
    }
    Ok(agent.write_all(&result.encode_to_vec())?)
}

/// Returns the resulting snapshot. `step` is set to the name of each step as it begins.
async fn build(job: &BuildJob, step: &mut String) -> Result<String, Failure> {
    let (build, asked) = (
        job.build.clone().unwrap_or_default(),
        job.recipe.clone().unwrap_or_default(),
    );
    let reach = Reach::for_user(
        &[Address::Unix(job.socket.clone().into())],
        None,
        CALL_TIMEOUT,
    )?;
    // The agent renews and ends the lease.
    let lease = Lease::held(&reach, build.id, build.owner, Duration::MAX);
    let cluster = Cluster {
        reach: &reach,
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
