//! Upgrades a cluster from before 0.8.0, whose agents must all be replaced together.
//!
//! Until the state is migrated, this agent only takes part in the consensus: its background tasks and its proposals wait.
//! It proposes the migration unless an older agent answers. A node that is down does not count. If that node returns with
//! an older agent, the agent stops at the entry that it cannot read, and asks for a newer one.

use std::{convert::Infallible, time::Duration};

use common::cluster::Cluster;
use domain::{Migrate, NodeId};
use futures::future::join_all;
use proto::peer::ConfirmMigrationRequest;
use tokio::time::timeout;
use tonic::Code;

/// A node that does not answer within this time counts as down.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Migrates the state if it is old. Returns only if an older agent prevents that, and this agent must end.
pub(super) async fn run(cluster: &Cluster) -> anyhow::Result<Infallible> {
    // A node that replays the log of a migrated cluster passes through old states, too.
    cluster.catch_up().await;

    let state = cluster.state();
    if state.needs_migration() {
        let peers = state
            .nodes
            .values()
            .filter(|node| node.id != cluster.here());
        let answers =
            peers.map(async |node| is_older(cluster, node.id).await.then_some(&*node.name));
        let older = Vec::from_iter(join_all(answers).await.into_iter().flatten());
        anyhow::ensure!(
            older.is_empty(),
            "this cluster is older than 0.8.0, so it cannot be upgraded host by host: stop the agents on {}, install this \
             version on all hosts, and start them again. No data was changed",
            older.join(", ")
        );

        tracing::info!("migrating the state of a cluster from before 0.8.0");
        cluster.report(Migrate::CURRENT.into()).await;
    }
    std::future::pending().await
}

/// True if the agent of `node` answers, and does not know the migration.
async fn is_older(cluster: &Cluster, node: NodeId) -> bool {
    let Ok(mut client) = cluster.peers.client(node).await else {
        return false;
    };
    let answer = timeout(
        ANSWER_TIMEOUT,
        client.confirm_migration(ConfirmMigrationRequest {}),
    )
    .await;
    match answer {
        Ok(Ok(response)) => !response.into_inner().reaches_0_8,
        Ok(Err(status)) => status.code() == Code::Unimplemented,
        Err(_) => false,
    }
}
