//! Evicts spare copies and caches: above the node's limit, and for `fpagent prune`.
//!
//! The node chooses, lets other holders confirm their copies, proposes [`Evict`], and then sweeps. It stores nothing
//! about an eviction: after a crash, the next sweep removes what the state no longer lists here.

mod store;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::{Duration, SystemTime},
};

use client::failure::chain;
use common::{
    blocking::blocking,
    host::disk_limit::{DiskLimit, DiskUse, excess},
    metrics,
};
use domain::{Evict, Eviction, EvictionGround, Holding, NodeId, Rejection, RequestKey, State};
use futures::future::join_all;
use os::{failpoint, ticks::next_tick};
use proto::peer::Copies;
use raft::node::{ProposeError, Unavailable};
use tokio::time::{Instant, sleep, timeout};
use ulid::Ulid;

pub use self::store::{CheckedUploads, ConfirmError};
use super::{
    survey::{OtherCopies, data_bytes, survey},
    sweep::{SweepError, sweep_in_turn},
};
use crate::{
    builds::files::BuildFiles,
    node::Node,
    space::{
        choice::{Goal, choose},
        inventory::{Inventory, ItemIndex, Removal},
    },
};

/// Interval between two looks at the disk.
const TICK: Duration = Duration::from_secs(2);
/// After a look that evicted nothing, the node rests this many times as long as the look took.
const REST_FACTOR: u32 = 50;
const LONGEST_REST: Duration = Duration::from_secs(30);
/// The longest grace period on a disk that is nearly full.
const SHORT_GRACE: Duration = Duration::from_secs(30);
/// Time limit for an answer of another node, or of the leader.
const TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, thiserror::Error)]
pub enum EvictionError {
    #[error("cannot read the latest state")]
    Read(#[from] Unavailable),
    #[error("cannot record the eviction")]
    Propose(#[from] ProposeError),
    #[error(transparent)]
    Rejected(#[from] Rejection),
    #[error("cannot measure or remove a file")]
    Io(#[from] io::Error),
    #[error(transparent)]
    Sweep(#[from] SweepError),
}

/// The items to evict, in order.
#[derive(Debug)]
pub struct EvictionPlan {
    pub inventory: Inventory,
    pub chosen: Vec<ItemIndex>,
}

impl EvictionPlan {
    /// Chooses items. Relies only on copies that their nodes confirm: heartbeats lag, and the state may list files that
    /// were damaged, or evicted after its backup was made.
    pub async fn make(node: &Arc<Node>, state: &Arc<State>, goal: Goal) -> io::Result<Self> {
        let mut others = OtherCopies::by_heartbeats(node);
        let mut uploads = CheckedUploads::default();
        loop {
            let plan =
                Self::assuming(Arc::clone(node), Arc::clone(state), others.clone(), goal).await?;
            if plan
                .confirm_bucket(node, state, &mut others, &mut uploads)
                .await
                && plan.confirm(node, &mut others).await
            {
                return Ok(plan);
            }
        }
    }

    async fn assuming(
        node: Arc<Node>,
        state: Arc<State>,
        others: OtherCopies,
        goal: Goal,
    ) -> io::Result<Self> {
        blocking(move || {
            let inventory = survey(&node, &state, &others)?;
            let chosen = choose(&inventory, goal);
            Ok(Self { inventory, chosen })
        })
        .await
    }

    /// True if all copies exist on which the plan relies. Otherwise corrects `others`.
    async fn confirm(&self, node: &Node, others: &mut OtherCopies) -> bool {
        let mut relied_on = BTreeMap::<NodeId, BTreeSet<Holding>>::new();
        for Eviction { object, ground } in self.evictions() {
            if let EvictionGround::HeldBy(holder) = ground {
                relied_on.entry(holder).or_default().insert(object);
            }
        }
        let answers = join_all(
            relied_on
                .iter()
                .map(|(holder, objects)| confirmed_by(node, *holder, objects)),
        )
        .await;

        let mut is_confirmed = true;
        for ((holder, objects), answer) in relied_on.iter().zip(answers) {
            if answer.is_none() {
                others.online.remove(holder);
            }
            for missing in objects.difference(&answer.unwrap_or_default()) {
                others.missing.insert((*holder, *missing));
                is_confirmed = false;
            }
        }
        is_confirmed
    }

    /// Like [`Self::confirm`], for the copies in the bucket.
    async fn confirm_bucket(
        &self,
        node: &Node,
        state: &State,
        others: &mut OtherCopies,
        uploads: &mut CheckedUploads,
    ) -> bool {
        let relied_on: BTreeSet<_> = self
            .evictions()
            .filter(|eviction| eviction.ground == EvictionGround::InBucket)
            .map(|eviction| eviction.object)
            .collect();
        if relied_on.is_empty() {
            return true;
        }

        match uploads.find_missing(&node.cluster, state, relied_on).await {
            Ok(missing) if missing.is_empty() => return true,
            Ok(missing) => others.missing_in_bucket.extend(missing),
            Err(error) => {
                tracing::warn!(error = %chain(&error), "the store does not confirm its copies; this node keeps its own");
                others.is_bucket_failing = true;
            }
        }
        false
    }

    fn evictions(&self) -> impl Iterator<Item = Eviction> {
        self.chosen
            .iter()
            .filter_map(|item| match &self.inventory.items[*item].removal {
                Ok(Removal::Replicated(object, evictable)) => Some(Eviction {
                    object: *object,
                    ground: evictable.ground,
                }),
                Ok(Removal::Starter(_) | Removal::Upload(_) | Removal::DeletedFiles(_))
                | Err(_) => None,
            })
    }

    /// The command for the items that the state knows. `None` if there are none.
    pub fn command(&self, node: NodeId) -> Option<Evict> {
        let evictions: Vec<_> = self.evictions().collect();
        (!evictions.is_empty()).then_some(Evict { node, evictions })
    }

    /// Frees the deleted files of volumes, and takes those items out of the plan whose server fails.
    async fn reclaim_in_volumes(&mut self, node: &Node) {
        let reclaimed = self.chosen.iter().map(async |item| {
            let Ok(Removal::DeletedFiles(volume)) = self.inventory.items[*item].removal else {
                return Some(*item);
            };
            if let Err(error) = node.volumes.servers.reclaim(volume).await {
                tracing::warn!(%volume, %error, "cannot free the deleted files of a volume");
                return None;
            }
            Some(*item)
        });
        self.chosen = join_all(reclaimed).await.into_iter().flatten().collect();
    }

    /// Removes the local caches, and takes those items out of the plan that were used meanwhile. Blocks.
    fn complete(mut self, node: &Node, planned_at: SystemTime) -> io::Result<Self> {
        let state = node.cluster.state();
        for item in std::mem::take(&mut self.chosen) {
            let is_evicted = match &self.inventory.items[item].removal {
                Ok(Removal::Replicated(object, _)) => {
                    !state.is_held_by(*object, node.cluster.here())
                }
                Ok(Removal::Starter(key)) => node.starters.remove(key).map(|()| true)?,
                Ok(Removal::Upload(path)) => BuildFiles::remove_unused_since(path, planned_at)?,
                Ok(Removal::DeletedFiles(_)) => true,
                Err(_) => false,
            };
            if is_evicted {
                self.chosen.push(item);
            }
        }
        Ok(self)
    }
}

/// Those of `objects` that `holder` has on its disk. `None` if it does not answer.
async fn confirmed_by(
    node: &Node,
    holder: NodeId,
    objects: &BTreeSet<Holding>,
) -> Option<BTreeSet<Holding>> {
    let request = Copies {
        objects: objects.iter().map(Holding::to_string).collect(),
    };
    let mut client = node.cluster.peers.client(holder).await.ok()?;
    let answer = timeout(TIMEOUT, client.confirm_copies(request))
        .await
        .ok()?
        .ok()?;
    Some(
        answer
            .get_ref()
            .objects
            .iter()
            .filter_map(|object| Holding::parse(object))
            .collect(),
    )
}

/// Evicts towards a goal, and returns what has gone. Do not drop the future.
pub async fn evict(node: &Arc<Node>, goal: Goal) -> Result<EvictionPlan, EvictionError> {
    let _turn = node.space.evicting.lock().await;
    let planned_at = SystemTime::now();
    node.cluster
        .raft
        .read_barrier(Instant::now() + TIMEOUT)
        .await?;
    let mut plan = EvictionPlan::make(node, &node.cluster.state(), goal).await?;
    if plan.chosen.is_empty() {
        return Ok(plan);
    }
    failpoint::reached("evict.chosen");

    if let Some(command) = plan.command(node.cluster.here()) {
        let key = RequestKey {
            id: Ulid::generate().to_string(),
            body: [0; 32],
        };
        node.cluster
            .propose(Some(key), command.into(), Instant::now() + TIMEOUT)
            .await??;
    }
    failpoint::reached("evict.recorded");

    plan.reclaim_in_volumes(node).await;
    let context = Arc::clone(node);
    let done = blocking(move || plan.complete(&context, planned_at)).await?;
    sweep_in_turn(node).await?;
    failpoint::reached("evict.swept");

    let bytes = done
        .inventory
        .size_of(&done.inventory.freed_by(&done.chosen));
    metrics::evicted(bytes);
    tracing::info!(
        objects = done.chosen.len(),
        bytes,
        "evicted spare copies and caches"
    );

    // Ready forks of the evicted objects are ending, and may still have kept files.
    let storage = Arc::clone(&node.storage);
    node.tasks
        .spawn(node.cancel.clone().run_until_cancelled_owned(async move {
            sleep(TICK / 2).await;
            storage.left_over.notify_one();
        }));
    Ok(done)
}

/// Keeps the disk below its limit, until the agent ends.
pub async fn run(node: Arc<Node>) {
    node.cluster.catch_up().await;
    let mut rest = Duration::ZERO;
    while node.cancel.run_until_cancelled(pause(rest)).await.is_some() {
        let begun = Instant::now();
        let has_evicted = enforce_limit(&node).await.unwrap_or_else(|error| {
            tracing::warn!(error = %chain(&error), "cannot evict spare copies and caches; trying again");
            false
        });
        rest = if has_evicted {
            TICK
        } else {
            LONGEST_REST.min(begun.elapsed() * REST_FACTOR)
        };
    }
}

/// Waits for the first tick after `rest`. A short rest does not wake the agent.
async fn pause(rest: Duration) {
    let end = Instant::now() + rest;
    next_tick(TICK).await;
    while Instant::now() < end {
        next_tick(TICK).await;
    }
}

/// Returns whether anything was evicted.
async fn enforce_limit(node: &Arc<Node>) -> Result<bool, EvictionError> {
    let disk = DiskUse::of(node.vms.engine().layout.root())?;
    let bytes = match node.space.limit {
        DiskLimit::Share(percent) => excess(disk.used, disk.share(percent)),
        DiskLimit::Size(allowed) => {
            let node = Arc::clone(node);
            excess(blocking(move || data_bytes(&node)).await?, allowed)
        }
    };
    metrics::set(&metrics::DISK_EXCESS, bytes);
    if bytes == 0 {
        return Ok(false);
    }

    let grace = if disk.is_nearly_full() {
        node.space.grace.min(SHORT_GRACE)
    } else {
        node.space.grace
    };
    let unused_since = node.cluster.now().saturating_sub(units::millis(grace));
    let done = evict(
        node,
        Goal {
            bytes,
            unused_since,
        },
    )
    .await?;
    Ok(!done.chosen.is_empty())
}
