//! Runs the builds of templates that the state assigns to this node. Each gets a [`worker`] with the build engine. This
//! module serves the worker, keeps the build's lease, and reports the result.

pub mod log;
mod slots;
pub mod store;
mod worker;

use std::{
    collections::BTreeSet, convert::Infallible, io, path::PathBuf, sync::Arc, time::Duration,
};

use domain::{
    AdvanceBuild, BUILD_LEASE, Build, BuildId, BuildState, CertificateId, Millis, RenewLease, Role,
    egress::{Policy, Rights, Scope},
};
use egress::{socks, upstream::UpstreamProxy};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use parking_lot::Mutex;
use proto::{peer::BuildJob, v1::StartBuildRequest};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;
use trust::{
    authority::User,
    tls::{server::PeerRole, within::Within},
};

use self::{
    log::BuildLog,
    slots::Slots,
    store::BuildStore,
    worker::{WorkerSetup, WorkerSockets},
};
use crate::{blocking::blocking, cluster::Cluster, convert, host::Host};

/// Time limit for a build, without its time in the queue.
const TIME_LIMIT: Duration = Duration::from_secs(4 * 3600);
/// Interval at which the lease of a build is renewed.
const RENEWAL: Duration = Duration::from_millis(BUILD_LEASE / 6);
const DISK_CHECK: Duration = Duration::from_millis(250);
const SWEEP: Duration = Duration::from_secs(600);
/// Maximum number of connections of a worker.
const CONNECTIONS: usize = 32;

/// The builds of this node.
#[derive(Debug)]
pub struct Builds {
    pub store: BuildStore,
    pub cluster: Arc<Cluster>,
    pub host: Arc<Host>,
    pub calls: Within,
    /// The threads for builds, which may block.
    pub runtime: tokio::runtime::Handle,
    /// The folder with the tiny image.
    pub guest: PathBuf,
    pub mirrors: Vec<String>,
    pub upstream: Option<UpstreamProxy>,
    /// The user id of the first slot.
    pub first_user: u32,
    /// Whether the agent may create namespaces.
    pub can_isolate: bool,
    pub cancel: CancellationToken,
    pub slots: Slots,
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
        let node = &self.host.name;
        let end = ended.unwrap_or_else(|error| {
            failed(format!("node {node} cannot finish the build: {error}"))
        });
        let advance = |to| {
            AdvanceBuild {
                build: build.id.to_string(),
                to,
            }
            .into()
        };
        // If no report arrives, the build ends with its lease.
        if let Some(Err(refusal)) = self.cluster.report(advance(end)).await {
            self.cluster
                .report(advance(failed(refusal.to_string())))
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
        let log = BuildLog::create(&self.store.log(build.id)?)?;
        let slot = match self.slots.try_take(&build.owner) {
            Some(slot) => slot,
            None => {
                log.say("waiting for other builds on this node");
                tokio::select! {
                    slot = self.slots.take(&build.owner) => slot,
                    why = self.interruption(build) => return Err(why),
                }
            }
        };
        let (folder, state) = (self.store.new_work_folder()?, self.cluster.state());
        let job = BuildJob {
            build: Some(convert::build(&state, build)),
            recipe: Some(recipe),
            cpus: build.spec.cpus,
            memory_bytes: build.spec.memory_bytes,
            free_bytes: build.spec.free_bytes,
            // With a limit, an administrator has said what the owner's guests may reach.
            public_only: state.egress_limit(&build.owner).is_none(),
            mirrors: self.mirrors.clone(),
            ..BuildJob::default()
        };
        drop(state);
        let setup = WorkerSetup {
            folder: folder.path().to_owned(),
            user: self.first_user + slot.number,
            guest: self.guest.clone(),
            archives,
            is_isolated: self.can_isolate,
        };
        let (mut worker, sockets) = blocking(|| setup.start()).await?;
        let result = tokio::select! {
            result = worker.run(job, &log) => result,
            Err(error) = self.serve(build, &sockets, &log) => Err(error),
            why = self.interruption(build) => Err(why),
            () = sleep(TIME_LIMIT) => Err(io::Error::other("it has taken more than four hours")),
        };
        worker.process.kill()?;
        worker.process.wait().await?;
        blocking(|| folder.close()).await?;
        let result = result?;
        Ok(match result.snapshot.parse() {
            Ok(snapshot) => BuildState::Ready(snapshot),
            Err(_) => BuildState::Failed {
                step: result.failed_step,
                message: result.error,
            },
        })
    }

    /// Passes the worker's calls to the API, and its pulls to the network.
    async fn serve(
        &self,
        build: &Build,
        sockets: &WorkerSockets,
        log: &BuildLog,
    ) -> io::Result<Infallible> {
        let mut open = FuturesUnordered::new();
        loop {
            let has_room = open.len() < CONNECTIONS;
            tokio::select! {
                Some(()) = open.next() => {}
                accepted = sockets.api.accept(), if has_room => {
                    open.push(self.calls.serve(accepted?.0, role(build)).map(drop).boxed());
                }
                accepted = sockets.proxy.accept(), if has_room => {
                    open.push(self.pull(accepted?.0, build, &sockets.password, log).boxed());
                }
            }
        }
    }

    async fn pull(
        &self,
        stream: tokio::net::TcpStream,
        build: &Build,
        password: &str,
        log: &BuildLog,
    ) {
        let limit = self.cluster.state().egress_limit(&build.owner).cloned();
        let rights = Rights {
            policy: Policy::of(Scope::All).into(),
            limit,
        };
        if let Err(error) = socks::serve(stream, password, &rights, self.upstream.as_ref()).await {
            log.say(&format!("warning: cannot connect: {error}"));
        }
    }

    /// Returns why a build must stop.
    async fn interruption(&self, build: &Build) -> io::Error {
        let mut published = self.cluster.raft.published();
        let ended = published
            .wait_for(|now| !now.view.leases.contains_key(&build.lease()))
            .map(drop);
        let full = async {
            while self
                .host
                .free_bytes()
                .is_ok_and(|free| free >= self.host.reserves.disk)
            {
                sleep(DISK_CHECK).await;
            }
        };
        io::Error::other(tokio::select! {
            () = ended => "it was cancelled",
            () = full => "the node's disk is full",
            () = self.cancel.cancelled() => "the agent is being stopped",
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

    /// Deletes old archives and logs.
    pub async fn sweep_periodically(self: Arc<Self>) {
        while self
            .cancel
            .run_until_cancelled(sleep(SWEEP))
            .await
            .is_some()
        {
            let (store, state) = (self.store.clone(), self.cluster.state());
            if self.cluster.has_caught_up()
                && let Err(error) = blocking(move || store.sweep(&state)).await
            {
                tracing::warn!(%error, "cannot delete old files of builds");
            }
        }
    }
}

fn failed(message: String) -> BuildState {
    BuildState::Failed {
        step: String::new(),
        message,
    }
}

/// The user as whom a worker calls the API. It is never an administrator, and ends with the requester's key.
fn role(build: &Build) -> PeerRole {
    let requester = build.spec.requester.as_ref();
    PeerRole::User(User {
        name: requester.map_or("(build)", |one| &one.name).to_owned(),
        owner: build.owner.clone(),
        role: Role::Operator,
        certificate: requester.map_or(CertificateId(build.id.0), |one| one.certificate),
        expires_at: requester.map_or(Millis::MAX, |one| one.expires_at),
    })
}
