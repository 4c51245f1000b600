//! The process `fpagent build-worker`. An agent starts one without privileges for each build, push and pull.

use std::{
    io::{self, Read as _, Write as _},
    os::unix::net::UnixStream,
    process, thread,
};

use client::{
    failure::Failure,
    reach::{Address, Reach},
};
use container::image::{Location, Login, Pull};
use prost::Message as _;
use proto::{
    peer::{PullImageJob, ResolveTagJob, WorkerJob, WorkerResult, worker_job::Work},
    v1::RegistryLogin,
};

use crate::{
    cluster::CALL_TIMEOUT,
    import,
    pull::ImagePull,
    snapshots::registry,
    template,
    work::{Work as WorkFolder, refused},
};

/// Reads a job from the socket of the agent, and answers with its result.
pub async fn run(mut agent: UnixStream) -> Result<(), Failure> {
    let mut length = [0; 4];
    agent.read_exact(&mut length)?;
    let mut job = vec![0; u32::from_be_bytes(length) as usize];
    agent.read_exact(&mut job)?;
    let job = WorkerJob::decode(&*job).map_err(refused)?;
    let mut watched = agent.try_clone()?;
    thread::spawn(move || {
        let _agent_has_ended = io::copy(&mut watched, &mut io::sink());
        process::exit(1)
    });
    let mut result = WorkerResult::default();
    if let Err(failure) = carry_out(job, &mut result).await {
        result.error = format!("{:.1500}", failure.message());
    }
    Ok(agent.write_all(&result.encode_to_vec())?)
}

async fn carry_out(job: WorkerJob, result: &mut WorkerResult) -> Result<(), Failure> {
    let reach = Reach::for_user(&[Address::Unix(job.socket.into())], None, CALL_TIMEOUT)?;
    match job
        .work
        .ok_or_else(|| Failure::refused("the job is empty", ""))?
    {
        Work::Build(build) => {
            result.snapshot = template::build(&reach, &build, &mut result.failed_step).await?
        }
        Work::PullImage(job) => result.image = pull_image(&reach, job).await?,
        Work::ResolveTag(job) => result.digest = resolve_tag(job).await?,
        Work::Push(push) => {
            result.transfer = Some(
                registry::push(
                    &reach,
                    &push.snapshot,
                    &push.reference,
                    &job_login(push.login),
                    registry::MAX_MANIFEST_LAYERS,
                )
                .await?,
            )
        }
        Work::Pull(pull) => {
            result.transfer = Some(
                registry::pull(
                    &reach,
                    &pull.reference,
                    pull.name,
                    pull.disk_only,
                    &job_login(pull.login),
                )
                .await?,
            )
        }
    }
    Ok(())
}

async fn resolve_tag(job: ResolveTagJob) -> Result<String, Failure> {
    let request = job.request.unwrap_or_default();
    let pull = Pull {
        login: job_login(request.login),
        ..import::pull(&job.mirrors, true)
    };
    let folder = WorkFolder::new()?;
    let digest = pull.digest(&request.reference, folder.scratch()).await;
    digest.map_err(import::advised)
}

/// Returns the id of the image.
async fn pull_image(reach: &Reach, job: PullImageJob) -> Result<String, Failure> {
    let request = job.request.unwrap_or_default();
    let pull = ImagePull {
        location: Location::Registry(request.reference),
        pull: Pull {
            login: job_login(request.login),
            ..import::pull(&job.mirrors, request.refresh)
        },
        guest: job.guest.as_ref(),
        owner: "",
    };
    Ok(pull.run(reach).await?.id)
}

/// The login of a job. A worker never uses logins that are stored on its host.
fn job_login(login: Option<RegistryLogin>) -> Login {
    Login::Given(login.map(|login| (login.user, login.password)))
}
