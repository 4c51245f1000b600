//! Runs [`super::worker`]s, and serves their sockets.

use std::{convert::Infallible, io, path::PathBuf, sync::Arc, time::Duration};

use common::{blocking::blocking, cluster::Cluster, host::Host};
use domain::{
    CertificateId, LOCAL_OWNER, Millis, Requester, Role,
    egress::{Policy, Scope},
};
use egress::{socks, upstream::UpstreamProxy};
use futures::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use proto::peer::{WorkerResult, worker_job::Work};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use trust::{
    authority::User,
    tls::{server::PeerRole, within::Within},
};
use ulid::Ulid;

use super::{
    files::BuildFiles,
    log::BuildLog,
    slots::Slots,
    worker::{WorkerSetup, WorkerSockets},
};

/// Time limit for a build, without its time in the queue. A push or a pull takes as long as it makes progress.
const TIME_LIMIT: Duration = Duration::from_secs(4 * 3600);
const DISK_CHECK: Duration = Duration::from_millis(250);
/// Maximum number of connections of a worker.
const CONNECTIONS: usize = 32;

/// The workers of this node.
#[derive(Debug)]
pub struct Workers {
    pub files: BuildFiles,
    pub cluster: Arc<Cluster>,
    pub host: Arc<Host>,
    pub calls: Within,
    /// The threads for this work, which may block.
    pub runtime: tokio::runtime::Handle,
    /// The folder with the tiny image.
    pub guest: PathBuf,
    pub upstream: Option<UpstreamProxy>,
    /// URLs of mirrors of Docker Hub.
    pub mirrors: Vec<String>,
    /// The user id of the first slot.
    pub first_user: u32,
    /// Whether the agent may create namespaces.
    pub can_isolate: bool,
    pub cancel: CancellationToken,
    pub slots: Slots,
}

impl Workers {
    /// Waits for a slot, and runs a worker until it ends or `cancelled` returns. Do not drop the future: it cleans up.
    pub async fn run(
        &self,
        user: &User,
        work: Work,
        archives: Vec<PathBuf>,
        log: &BuildLog,
        cancelled: impl Future<Output = ()>,
    ) -> io::Result<WorkerResult> {
        let mut interruption = std::pin::pin!(self.interruption(cancelled));
        // A query for a digest has only seconds, so it must not wait behind the owner's builds.
        let is_query = matches!(work, Work::ResolveTag(_));
        let share = format!("{}{}", user.owner, if is_query { "/digests" } else { "" });
        let slot = match self.slots.try_take(&share) {
            Some(slot) => slot,
            None => {
                log.say("waiting for other builds on this node");
                tokio::select! {
                    slot = self.slots.take(&share) => slot,
                    why = &mut interruption => return Err(why),
                }
            }
        };

        let folder = self.files.new_work_folder()?;
        let is_build = matches!(work, Work::Build(_));
        let needs_guest = is_build || matches!(work, Work::PullImage(_));
        let setup = WorkerSetup {
            folder: folder.path().to_owned(),
            user: self.first_user + slot.number,
            guest: needs_guest.then(|| self.guest.clone()),
            archives,
            is_isolated: self.can_isolate,
        };
        let (mut worker, sockets) = blocking(|| setup.start()).await?;

        let result = tokio::select! {
            result = worker.run(work, log) => result,
            Err(error) = self.serve(user, &sockets, log) => Err(error),
            why = interruption => Err(why),
            () = sleep(TIME_LIMIT), if is_build => Err(io::Error::other("it has taken more than four hours")),
        };

        worker.process.kill()?;
        worker.process.wait().await?;
        blocking(|| folder.close()).await?;
        result
    }

    /// Passes the worker's calls to the API, and its connections to the network.
    async fn serve(
        &self,
        user: &User,
        sockets: &WorkerSockets,
        log: &BuildLog,
    ) -> io::Result<Infallible> {
        let mut open = FuturesUnordered::new();
        loop {
            let has_room = open.len() < CONNECTIONS;
            tokio::select! {
                Some(()) = open.next() => {}
                accepted = sockets.api.accept(), if has_room => {
                    open.push(self.calls.serve(accepted?.0, PeerRole::User(user.clone())).map(drop).boxed());
                }
                accepted = sockets.proxy.accept(), if has_room => {
                    open.push(self.connect(accepted?.0, user, &sockets.password, log).boxed());
                }
            }
        }
    }

    async fn connect(
        &self,
        stream: tokio::net::TcpStream,
        user: &User,
        password: &str,
        log: &BuildLog,
    ) {
        let limit = self.cluster.state().egress_limit(&user.owner).cloned();
        // With a limit, an administrator has said what the owner may reach.
        let default = (user.owner != LOCAL_OWNER).then(|| Policy::of(Scope::Public).into());
        let access = socks::Access {
            owner: &user.owner,
            limit: limit.or(default),
            mirrors: &self.mirrors,
            proxy: self.upstream.as_ref(),
        };
        if let Err(error) = socks::serve(stream, password, &access).await {
            log.say(&format!("warning: cannot connect: {error}"));
        }
    }

    /// Returns why a worker must stop.
    async fn interruption(&self, cancelled: impl Future<Output = ()>) -> io::Error {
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
            () = cancelled => "it was cancelled",
            () = full => "the node's disk is full",
            () = self.cancel.cancelled() => "the agent is being stopped",
        })
    }
}

/// The user as whom a worker calls the API. It is never an administrator, and ends with the requester's key.
pub fn user_for(owner: &str, requester: Option<&Requester>) -> User {
    User {
        name: requester.map_or("(worker)", |user| &user.name).to_owned(),
        owner: owner.to_owned(),
        role: Role::Operator,
        certificate: requester.map_or(CertificateId(Ulid::generate().0), |user| user.certificate),
        expires_at: requester.map_or(Millis::MAX, |user| user.expires_at),
    }
}
