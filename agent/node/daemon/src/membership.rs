//! Makes this node a running member of its cluster: opens its log, and connects it to the other nodes.

use std::{fmt, sync::Arc};

use anyhow::Context as _;
use common::{
    cluster::{
        Cluster,
        clock::{Clock, UnconfirmedHostTime},
        network::TlsNetwork,
        peers::Peers,
    },
    options::RunOptions,
};
use domain::{ClusterId, Published};
use tokio::{runtime::Handle, sync::watch};
use tokio_util::sync::CancellationToken;
use trust::{
    identity::{DataDir, Identity, LocalNode},
    tls::{
        client,
        own::OwnCertificate,
        server::{ServerTls, TokenLookup},
    },
};

use super::{
    addresses::{apply_peer_addresses, refuse_duplicate},
    threads::Threads,
};

/// Starts the consensus. Also returns the TLS settings with which the node serves its peers and users.
pub(super) async fn open_cluster(
    options: &RunOptions,
    data: &DataDir,
    local: LocalNode,
    threads: &Threads,
    cancel: &CancellationToken,
) -> anyhow::Result<(Arc<Cluster>, ServerTls)> {
    let certificate = OwnCertificate::new(&local)?;
    let clock = Arc::<Clock>::default();
    certificate
        .trusted
        .set_second_clock(Arc::new(UnconfirmedHostTime(Arc::clone(&clock))));
    let client_tls = client::for_node(Arc::clone(&certificate), Arc::clone(&clock) as _)?;
    let peers = Arc::new(Peers::new(
        Box::new(TlsNetwork(client_tls)),
        &local.identity,
        threads.transfers.clone(),
    ));

    refuse_duplicate(&peers, data, &local.identity).await?;
    let raft = open_state(options, data, &local.identity, &peers, &threads.calls).await?;
    peers.follow(raft.published());
    let state = Arc::clone(&raft.published().borrow().view);
    apply_peer_addresses(&peers, &state, &options.peer)?;

    // The current time is later than the creation of all members, even if the host's clock is behind.
    clock.is_past(state.nodes.values().map(|node| node.created_at).max());

    let tokens = Arc::new(StoredTokens {
        published: raft.published(),
        first_log_end: raft.status().last_log,
        raft: raft.clone(),
        clock: Arc::clone(&clock),
    });
    let tls = ServerTls::new(
        &local,
        Arc::clone(&certificate),
        tokens,
        Arc::clone(&clock) as _,
    )?;
    let cluster = Cluster::new(
        local.identity,
        raft,
        clock,
        peers,
        certificate,
        local.authority,
        cancel.clone(),
    );
    Ok((Arc::new(cluster), tls))
}

/// Looks up join tokens in the replicated state.
struct StoredTokens {
    published: watch::Receiver<Published>,
    /// The last index of the log at the agent's start. The state includes it only once there is a leader again.
    first_log_end: u64,
    raft: raft::node::Handle,
    clock: Arc<Clock>,
}

impl fmt::Debug for StoredTokens {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        out.debug_struct("StoredTokens").finish_non_exhaustive()
    }
}

impl TokenLookup for StoredTokens {
    fn is_valid(&self, key_hash: &[u8; 32]) -> bool {
        let now = self.clock.now();
        let state = &self.published.borrow().view;
        state
            .tokens
            .values()
            .any(|token| token.key_hash == *key_hash && token.expires_at > now)
    }

    fn may_be_behind(&self) -> bool {
        let status = self.raft.status();
        !status.quorum_ok || status.applied < self.first_log_end.min(status.last_log)
    }
}

/// Opens the replicated state, and starts the consensus.
async fn open_state(
    options: &RunOptions,
    data: &DataDir,
    identity: &Identity,
    peers: &Arc<Peers>,
    calls: &Handle,
) -> anyhow::Result<raft::node::Handle> {
    // If a log existed once, it must still exist: a node that lost its log has also lost its votes.
    let marker = data.started(identity);
    let log = data.raft(identity);
    let create = data.is_new(identity);
    if create {
        super::founding::mark(data.root(), identity)
            .context("cannot write to the data directory")?;
    }

    let cluster = ClusterId(identity.incarnation.0);
    let config = raft::node::Config {
        away: options.voter_away,
        ..raft::node::config(identity.node, cluster, log, create)
    };
    let dialer = Arc::clone(peers) as Arc<dyn raft::node::Dialer>;
    let raft = calls
        .spawn(raft::node::start(config, dialer))
        .await?
        .context("cannot open the replicated state")?;

    std::fs::write(&marker, b"").context("cannot write to the data directory")?;
    Ok(raft)
}
