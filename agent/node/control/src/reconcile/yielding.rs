//! Thins the checkpoints on this node when its disk is nearly full, and when other work asks for their space.
//!
//! Checkpoints cannot be fetched again, so they are not evicted at the node's limit as spare copies and caches are.

use std::{io, sync::Arc, time::Duration};

use client::failure::chain;
use common::{blocking::blocking, host::disk_limit::DiskUse};
use domain::{RequestKey, ThinCheckpoints};
use os::ticks::next_tick;
use tokio::time::Instant;
use ulid::Ulid;

use super::{eviction::EvictionError, sweep::sweep_in_turn};
use crate::node::Node;

/// Interval between two looks at the disk.
const TICK: Duration = Duration::from_secs(2);
const PROPOSAL_TIMEOUT: Duration = Duration::from_secs(5);
/// Checkpoints leave this many bytes free for the writes of guests, or a twentieth of the file system if that is less.
const HEADROOM: u64 = 1 << 30;
/// The state only estimates what a checkpoint frees, so one round may not be enough.
const ROUNDS: u32 = 3;

#[derive(Clone, Copy)]
enum Demand {
    /// Every byte helps.
    Headroom,
    /// Work that is refused with less than this.
    Bytes(u64),
}

/// Runs until the agent ends.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    loop {
        let request = tokio::select! {
            () = node.cancel.cancelled() => return,
            () = next_tick(TICK) => None,
            request = node.storage.room_requests.next() => request,
        };

        let demand = request
            .as_ref()
            .map_or(Demand::Headroom, |request| Demand::Bytes(request.bytes));
        if let Err(error) = meet(&node, demand).await {
            tracing::warn!(error = %chain(&error), "cannot thin checkpoints for disk space; trying again");
        }
    }
}

async fn meet(node: &Arc<Node>, demand: Demand) -> Result<(), EvictionError> {
    for _ in 0..ROUNDS {
        if !can_help(node, demand).await? {
            break;
        }
        // The files of what was deleted earlier may be enough.
        sweep_in_turn(node).await?;
        let bytes = lacking(node, demand)?;
        if bytes == 0 {
            break;
        }

        let key = RequestKey {
            id: Ulid::generate().to_string(),
            body: [0; 32],
        };
        let command = ThinCheckpoints {
            node: node.cluster.here(),
            bytes,
        };
        node.cluster
            .propose(Some(key), command.into(), Instant::now() + PROPOSAL_TIMEOUT)
            .await??;
        sweep_in_turn(node).await?;
        tracing::info!(
            bytes,
            "thinned checkpoints, because the disk is short of space"
        );
    }
    Ok(())
}

/// True if space is lacking, and checkpoints have enough of it.
async fn can_help(node: &Node, demand: Demand) -> io::Result<bool> {
    let bytes = lacking(node, demand)?;
    if bytes == 0 {
        return Ok(false);
    }

    let cluster = Arc::clone(&node.cluster);
    let spare = blocking(move || {
        Ok(cluster
            .state()
            .spare_checkpoint_bytes(cluster.here(), cluster.now()))
    })
    .await?;
    Ok(match demand {
        Demand::Headroom => spare > 0,
        Demand::Bytes(_) => spare >= bytes,
    })
}

fn lacking(node: &Node, demand: Demand) -> io::Result<u64> {
    let disk = DiskUse::of(node.vms.engine().layout.root())?;
    let wanted = match demand {
        Demand::Headroom => HEADROOM.min(disk.share(5)),
        Demand::Bytes(bytes) => bytes,
    };
    Ok(wanted
        .saturating_add(node.host.reserves.disk)
        .saturating_sub(disk.free))
}
