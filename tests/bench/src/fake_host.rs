//! Simulates a host without QEMU. The host is a real member of the cluster, with the same consensus and calls between
//! nodes as an agent. Only its VMs do not exist. So a cluster can have more VMs than this machine could run.

mod calls;
mod vms;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use common::cluster::{network::TlsNetwork, peers::Peers};
use domain::{
    Accelerator, Actor, Capacity, ClusterId, Command, NodeId, Outcome, Proposal, ReportNode,
};
use proto::peer::peer_service_server::PeerServiceServer;
use raft::node::{Dialer, Handle};
use tokio::{net::TcpListener, task::JoinHandle, time::Instant};
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use trust::{
    identity::DataDir,
    tls::{
        accept::tls_incoming,
        client,
        own::OwnCertificate,
        server::{ServerTls, TokenLookup},
    },
};

use self::calls::{Calls, send_heartbeats};

pub use self::vms::{content, line_name};

/// Time limit for a proposal.
const TIMEOUT: Duration = Duration::from_secs(30);

/// A running simulated host.
pub struct FakeHost {
    id: NodeId,
    raft: Handle,
    stop: CancellationToken,
    tasks: Vec<JoinHandle<()>>,
}

impl FakeHost {
    /// Starts the node that `fpagent join` prepared in the directory `data`, and reports its capacity to the cluster.
    pub async fn start(data: &Path) -> anyhow::Result<Self> {
        let data = DataDir::new(data);
        let local = data.load()?;
        let own = OwnCertificate::new(&local)?;
        let time = Arc::new(rustls::time_provider::DefaultTimeProvider);
        let network = TlsNetwork(client::for_node(Arc::clone(&own), time)?);
        let peers = Arc::new(Peers::new(
            Box::new(network),
            &local.identity,
            tokio::runtime::Handle::current(),
        ));
        let id = local.identity.node;
        let cluster = ClusterId(local.identity.cluster.0);
        let raft = raft::node::start(
            raft::node::config(id, cluster, data.raft(&local.identity), true),
            Arc::clone(&peers) as Arc<dyn Dialer>,
        )
        .await?;
        peers.follow(raft.published());
        let calls = Calls::new(id, local.identity.advertise.clone(), raft.clone());
        let tls = ServerTls::new(
            &local,
            own,
            Arc::new(NoTokens),
            Arc::new(rustls::time_provider::DefaultTimeProvider),
        )?;
        let listener = TcpListener::bind(&local.identity.listen).await?;
        let stop = CancellationToken::new();
        let server = Server::builder()
            .add_service(PeerServiceServer::new(calls.clone()))
            .add_service(raft.service())
            .serve_with_incoming_shutdown(
                tls_incoming(listener, tls, |_, _| {}),
                stop.clone().cancelled_owned(),
            );
        let serving = tokio::spawn(async move {
            if let Err(error) = server.await {
                eprintln!("the server of the simulated host failed: {error}");
            }
        });
        let renewing = tokio::spawn(send_heartbeats(calls, peers, stop.clone()));
        let host = Self {
            id,
            raft,
            stop,
            tasks: vec![serving, renewing],
        };
        host.commit(
            ReportNode {
                node: id,
                address: local.identity.advertise.clone(),
                capacity: Capacity {
                    cpus: 64,
                    memory_bytes: 1 << 40,
                    qemu_version: "10.0.2".to_owned(),
                    accelerators: vec![Accelerator::Tcg],
                    processor: String::new(),
                    agent_version: env!("CARGO_PKG_VERSION").to_owned(),
                    newest_version: domain::version::NEWEST,
                    nested: Default::default(),
                    cpu_features: Default::default(),
                    problems: Vec::new(),
                    features: domain::features::supported().clone(),
                },
            }
            .into(),
        )
        .await?;
        Ok(host)
    }

    /// Index of the last log entry that this node has applied.
    pub fn applied(&self) -> u64 {
        self.raft.published().borrow().index
    }

    /// Proposes a command to the cluster, as an agent does. A refusal is an error in the [`Outcome`].
    async fn propose(&self, command: Command) -> anyhow::Result<Outcome> {
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        let proposal = Proposal {
            request: None,
            by: Actor::cluster(),
            now: u64::try_from(now)?,
            command,
        };
        Ok(self
            .raft
            .propose(&proposal, Instant::now() + TIMEOUT)
            .await?)
    }

    /// Proposes a command. Fails if the cluster refuses it.
    async fn commit(&self, command: Command) -> anyhow::Result<()> {
        self.propose(command).await?.map(drop).map_err(Into::into)
    }

    /// Stops the node.
    pub async fn stop(self) -> anyhow::Result<()> {
        self.stop.cancel();
        self.raft.shutdown().await;
        for task in self.tasks {
            task.abort();
            // Waits for the end of the aborted task.
            let _ = task.await;
        }
        Ok(())
    }
}

/// Accepts no join tokens: no node joins through this host.
#[derive(Debug)]
struct NoTokens;

impl TokenLookup for NoTokens {
    fn is_valid(&self, _: &[u8; 32]) -> bool {
        false
    }
}
