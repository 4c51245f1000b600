//! Passes a file on to another node while it is still arriving here.
//!
//! If all nodes of a fork read from the parent's node, its link would carry each byte once for every node. So they form
//! a chain, in which each reads from the node before it, and each link carries the file once.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::File,
    ops::Range,
    sync::Arc,
    time::Duration,
};

use common::cluster::Cluster;
use domain::{NodeId, State, Vm};
use helpers::lazy_files::Here;
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, timeout_at},
};
use tonic::Status;

use super::{
    file::FileName,
    quiet::LONGEST_HOLD,
    source::holders,
    wanted::{Sources, Wanted},
};

/// The most nodes in a chain. A page fault may have to pass all of them.
const MAX_CHAIN: usize = 8;
/// How long a request waits for this node to begin its download.
const START_TIMEOUT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long a request waits if a guest needs it. Its node then asks the holders.
const URGENT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long other requests wait while nothing arrives here.
const STALL_TIMEOUT: Duration = LONGEST_HOLD.saturating_add(URGENT_TIMEOUT);

/// Returns the node before this one in the chain for a file. `None` if this node reads from the holders.
pub(super) fn upstream(cluster: &Cluster, wanted: &Wanted) -> Option<NodeId> {
    if let FileName::WorkingSet(_) = wanted.file {
        return None;
    }

    let state = cluster.state();
    let online = cluster.heartbeats.online()?;
    let holders = &(&holders(&state, wanted.sources)
        | &state.holders_of_shared_file(wanted.file.in_bucket()))
        & &online;

    let zone_of = |node| state.nodes.get(&node).map(|node| node.zone());
    let mut receivers = &(&users(&state, wanted.sources) & &online) - &holders;
    receivers.retain(|node| zone_of(*node) == zone_of(cluster.here()));
    predecessor(cluster.here(), &receivers, holders.len())
}

/// The nodes whose VMs need a file. Those that do not hold it are fetching it, or are about to.
fn users(state: &State, sources: Sources) -> BTreeSet<NodeId> {
    match sources {
        Sources::Node(_) => BTreeSet::new(),
        Sources::HoldersOfSnapshot(id) => {
            let forks = state.vms.made_from(id).filter(|vm| vm.may_run());
            forks.map(|vm| vm.node).collect()
        }
        Sources::HoldersOfBlob(sha256) => {
            let nodes = state.vms.nodes();
            nodes
                .filter(|node| {
                    state
                        .vms
                        .active_of(*node)
                        .any(|vm| needs_blob(state, vm, &sha256))
                })
                .collect()
        }
    }
}

fn needs_blob(state: &State, vm: &Vm, sha256: &[u8; 32]) -> bool {
    let mut images = vm.spec.images().filter_map(|id| state.images.get(&id));
    vm.may_run() && images.any(|image| image.has_blob(sha256))
}

/// Deals the receivers out to one chain for each holder. A node only follows one with a lower id, so nodes with different
/// views of the cluster cannot form a cycle.
fn predecessor(node: NodeId, receivers: &BTreeSet<NodeId>, holders: usize) -> Option<NodeId> {
    if holders == 0 {
        return None;
    }
    let chains = holders.max(receivers.len().div_ceil(MAX_CHAIN));
    receivers.range(..node).nth_back(chains - 1).copied()
}

/// The files that this node is downloading.
#[derive(Debug, Default)]
pub(super) struct Relays(Mutex<BTreeMap<FileName, Relay>>);

/// A view of a download.
#[derive(Debug, Clone)]
pub(super) struct Relay {
    pub file: Arc<File>,
    /// Closed when the download has ended.
    arrived: watch::Receiver<Here>,
}

/// Offers a partial file to other nodes until it is dropped.
#[derive(Debug)]
pub(super) struct Offer<'a> {
    relays: &'a Relays,
    name: FileName,
}

impl Relays {
    pub fn offer(
        &self,
        name: FileName,
        file: Arc<File>,
        arrived: watch::Receiver<Here>,
    ) -> Offer<'_> {
        self.0.lock().insert(name, Relay { file, arrived });
        Offer { relays: self, name }
    }

    /// Waits for this node's download of a file to begin. Returns `None` if the file is complete.
    pub async fn find(
        &self,
        name: FileName,
        is_complete: impl Fn() -> bool,
    ) -> Result<Option<Relay>, Status> {
        let deadline = Instant::now() + START_TIMEOUT;
        while Instant::now() < deadline {
            let relay = self.0.lock().get(&name).cloned();
            if relay.is_some() || is_complete() {
                return Ok(relay);
            }
            sleep(POLL_INTERVAL).await;
        }
        Err(Status::not_found("the file is not being fetched there"))
    }
}

impl Drop for Offer<'_> {
    fn drop(&mut self) {
        self.relays.0.lock().remove(&self.name);
    }
}

impl Relay {
    /// Waits until the beginning of `ranges` has arrived. Returns the offset of their first byte that is still missing.
    pub async fn readable_to(
        &mut self,
        ranges: &[Range<u64>],
        is_urgent: bool,
    ) -> Result<u64, Status> {
        let start = ranges.first().map_or(0, |first| first.start);
        let begun = Instant::now();
        loop {
            let end = first_missing(&self.arrived.borrow_and_update(), ranges);
            if end > start {
                return Ok(end);
            }

            let deadline = if is_urgent {
                begun + URGENT_TIMEOUT
            } else {
                Instant::now() + STALL_TIMEOUT
            };
            if !matches!(
                timeout_at(deadline, self.arrived.changed()).await,
                Ok(Ok(()))
            ) {
                return Err(Status::unavailable("its own download has stopped"));
            }
        }
    }
}

fn first_missing(here: &Here, ranges: &[Range<u64>]) -> u64 {
    ranges
        .iter()
        .find_map(|range| here.first_lacking(range.clone()))
        .unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use std::iter::successors;

    use super::*;

    const PAGE: u64 = os::PAGE as u64;

    #[test]
    fn chains_are_short_and_no_receiver_sends_a_file_twice() {
        for (count, holders, chains) in [(8, 1, 1), (3, 3, 3), (8, 2, 2), (100, 1, 13), (4, 0, 4)] {
            let receivers: BTreeSet<NodeId> = (1..=count).collect();
            let before = |node: &NodeId| predecessor(*node, &receivers, holders);

            let senders: BTreeSet<_> = receivers.iter().filter_map(before).collect();
            assert_eq!(senders.len(), receivers.iter().filter_map(before).count());
            assert_eq!(receivers.len() - senders.len(), chains);
            assert!(successors(Some(count), before).count() <= MAX_CHAIN);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_missing_page_is_never_taken_for_a_hole() {
        let (download, arrived) = watch::channel(Here::none(8 * PAGE));
        let file = Arc::new(tempfile::tempfile().unwrap());
        let mut relay = Relay { file, arrived };
        let ranges = [PAGE..2 * PAGE, 4 * PAGE..6 * PAGE];

        download.send_modify(|here| here.add(4 * PAGE..5 * PAGE));
        assert!(relay.readable_to(&ranges, false).await.is_err());

        download.send_modify(|here| here.add(PAGE..2 * PAGE));
        drop(download);
        assert_eq!(relay.readable_to(&ranges, false).await.unwrap(), 5 * PAGE);
        assert_eq!(
            relay.readable_to(&ranges[..1], true).await.unwrap(),
            u64::MAX
        );
    }
}
