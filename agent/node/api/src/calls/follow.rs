//! Streams that follow the replicated state. Each reader reads at its own speed.

use std::time::Duration;

use domain::Published;
use futures::{StreamExt as _, stream};
use proto::rpc::Answers;
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::cluster_access::ClusterAccess;
use crate::{errors::ApiError, parts::from_node};

/// Time without changes after which a read barrier checks that this node has the latest state, and the time limit of
/// that check.
const QUIET: Duration = Duration::from_secs(5);
const SURE_WITHIN: Duration = Duration::from_secs(5);

/// A reader of the state that starts at some position.
pub(crate) trait Follows: Send + 'static {
    /// The message type.
    type Part: Send + 'static;

    /// Returns the next message, or `None` after the last one.
    fn next(&mut self) -> impl Future<Output = Result<Option<Self::Part>, Status>> + Send;
}

/// Streams a reader's messages until its end or its first error.
pub(crate) fn into_stream<F: Follows>(reader: F) -> Answers<F::Part> {
    let parts = stream::unfold(Some(reader), async |reader| {
        let mut reader = reader?;
        match reader.next().await {
            Ok(part) => part.map(|part| (Ok(part), Some(reader))),
            Err(error) => Some((Err(error), None)),
        }
    });
    parts.boxed()
}

from_node! {
    /// Waits for changes of the state.
    Follower {
        pub cluster: ClusterAccess,
        cancel: CancellationToken,
    }
}

/// Waits until the state changes, or until a read barrier confirms that this node has the latest state.
pub(crate) async fn wait_for_change(
    follower: &Follower,
    published: &mut watch::Receiver<Published>,
) -> Result<(), Status> {
    tokio::select! {
        changed = published.changed() => {
            changed.map_err(|_| Status::unavailable("the agent is being stopped"))
        }
        () = follower.cancel.cancelled() => Err(Status::unavailable("the agent is being stopped")),
        () = sleep(QUIET) => {
            // A node without contact to the leader must report an error. Otherwise its readers would believe that
            // nothing happens.
            let sure = follower.cluster.raft.read_barrier(Instant::now() + SURE_WITHIN).await;
            sure.map(drop).map_err(|error| ApiError::from(error).into())
        }
    }
}
