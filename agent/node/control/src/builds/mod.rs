//! Runs the builds of templates that the state assigns to this node. Each gets a [`worker`] with the build engine. This
//! file keeps the build's lease, and reports the result.

pub mod files;
pub mod log;
mod message;
pub mod placement;
mod slots;
mod worker;
pub mod workers;

pub use self::message::build_message;

use std::{
    collections::BTreeSet, convert::Infallible, io, path::PathBuf, sync::Arc, time::Duration,
};

use common::cluster::Cluster;
use domain::{
    AdvanceBuild, BUILD_LEASE, Build, BuildId, BuildState, Command, LeaseId, RenewLease, State,
    egress::Scope,
};
use futures::FutureExt as _;
use parking_lot::Mutex;
use proto::{
    peer::{BuildJob, PullImageJob, ResolveTagJob, worker_job::Work},
    v1::{self, PullImageRequest, ResolveTagRequest, StartBuildRequest, start_build_request::Base},
};
use tokio::time::{Instant, sleep};

use self::{
    log::BuildLog,
    worker::inside,
    workers::{Workers, user_for},
};

/// Interval at which the lease of a build is renewed.
const RENEWAL: Duration = Duration::from_millis(BUILD_LEASE / 6);

/// The builds of this node.
#[derive(Debug)]
pub struct Builds {
    pub cluster: Arc<Cluster>,
    pub workers: Workers,
    /// QEMU's CPU model for templates. Empty for the best one.
    pub cpu_model: String,
    pub running: Mutex<BTreeSet<BuildId>>,
}

impl Builds {
    /// Runs a build to its end, unless it runs already. `archives` are those that the recipe names.
    pub async fn run(
        self: Arc<Self>,
        build: Arc<Build>,
        recipe: StartBuildRequest,
        archives: Vec<PathBuf>,
    ) {
        if !self.running.lock().insert(build.id) {
            return;
        }

        let ended = tokio::select! {
            ended = self.work(&build, recipe, archives) => ended,
            never = self.keep_lease(&build) => match never {},
        };
        let node = &self.workers.host.name;
        let end = ended.unwrap_or_else(|error| {
            failed(format!("node {node} cannot finish the build: {error}"))
        });

        // If no report arrives, the build ends with its lease.
        if let Some(Err(refusal)) = self.cluster.report(advance(&build, end)).await {
            self.cluster
                .report(advance(&build, failed(refusal.to_string())))
                .await;
        }
        self.running.lock().remove(&build.id);
    }

    async fn work(
        &self,
        build: &Build,
        recipe: StartBuildRequest,
        archives: Vec<PathBuf>,
    ) -> io::Result<BuildState> {
        let log = BuildLog::create(&self.workers.files.log(build.id)?)?;
        let mut leases = vec![build.lease()];
        leases.extend(lease_of_client(&recipe)?);
        let job = self.job(build, recipe);

        let mut published = self.cluster.raft.published();
        let ended = published
            .wait_for(|now| {
                let is_kept = |id| {
                    now.view
                        .leases
                        .get(id)
                        .is_some_and(|lease| lease.owner == build.owner)
                };
                !leases.iter().all(is_kept)
            })
            .map(drop);
        let user = user_for(&build.owner, build.spec.requester.as_ref());
        let result = self
            .workers
            .run(&user, Work::Build(job), archives, &log, ended)
            .await?;

        Ok(match result.snapshot.parse() {
            Ok(snapshot) => BuildState::Ready(snapshot),
            Err(_) => BuildState::Failed {
                step: result.failed_step,
                message: result.error,
            },
        })
    }

    fn job(&self, build: &Build, recipe: StartBuildRequest) -> BuildJob {
        let state = self.cluster.state();
        BuildJob {
            build: Some(build_message(&state, build)),
            recipe: Some(recipe),
            cpus: build.spec.cpus,
            memory_bytes: build.spec.memory_bytes,
            max_cpus: build.spec.maxima.cpus,
            max_memory_bytes: build.spec.maxima.memory_bytes,
            free_bytes: build.spec.free_bytes,
            min_free_bytes: build.spec.min_free_bytes,
            cpu_model: self.cpu_model.clone(),
            nested: build.spec.is_nested,
            egress: beyond_public(&state, &build.owner),
            mirrors: self.workers.mirrors.clone(),
            guest: inside(""),
            archives: inside("archives"),
        }
    }

    /// The work of importing a container image with this node's settings.
    pub fn image_pull(&self, request: PullImageRequest) -> Work {
        Work::PullImage(PullImageJob {
            request: Some(request),
            mirrors: self.workers.mirrors.clone(),
            guest: inside(""),
        })
    }

    /// The work of asking for the digest of a container image.
    pub fn digest_query(&self, request: ResolveTagRequest) -> Work {
        Work::ResolveTag(ResolveTagJob {
            request: Some(request),
            mirrors: self.workers.mirrors.clone(),
        })
    }

    async fn keep_lease(&self, build: &Build) -> Infallible {
        loop {
            sleep(RENEWAL).await;
            let command = RenewLease {
                lease: build.lease().to_string(),
            }
            .into();
            if let Err(error) = self
                .cluster
                .propose(None, command, Instant::now() + RENEWAL)
                .await
            {
                tracing::debug!(build = %build.id, %error, "cannot renew the lease of a build; trying again");
            }
        }
    }
}

/// Returns the lease with which the client wants the build to end.
fn lease_of_client(recipe: &StartBuildRequest) -> io::Result<Option<LeaseId>> {
    match &recipe.base {
        Some(Base::Project(project)) if !project.lease.is_empty() => {
            let id = project
                .lease
                .parse()
                .map_err(|_| io::Error::other("`lease` is no id"))?;
            Ok(Some(id))
        }
        _ => Ok(None),
    }
}

fn advance(build: &Build, to: BuildState) -> Command {
    let build = build.id.to_string();
    AdvanceBuild { build, to }.into()
}

fn failed(message: String) -> BuildState {
    BuildState::Failed {
        step: String::new(),
        message,
    }
}

/// The policy of a build's VMs, if the owner's limit opens more than the internet. E2B's client cannot ask for that.
fn beyond_public(state: &State, owner: &str) -> Option<v1::EgressPolicy> {
    let limit = state
        .egress_limit(owner)
        .filter(|limit| limit.exceeds_public())?;
    let scope = match limit.scope {
        Scope::None => v1::EgressScope::None,
        Scope::Public => v1::EgressScope::Public,
        Scope::All => v1::EgressScope::All,
    };
    Some(v1::EgressPolicy {
        scope: scope.into(),
        allow: limit.allow.iter().map(ToString::to_string).collect(),
        ..Default::default()
    })
}
