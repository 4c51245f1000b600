//! The requests that wait on this node for room in the cluster. `api::services::vm::queue` decides which requests wait.
//!
//! In each round, the requests look for room one at a time: each owner's oldest first, and the owners in rotation. A
//! request that does not fit blocks nobody, because the next one may need less, or another node.

use std::{
    collections::{BTreeMap, VecDeque},
    convert::Infallible,
    time::Duration,
};

use domain::NodeId;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, oneshot},
    time::{sleep, timeout},
};

/// Maximum number of requests that wait on one node.
pub const LIMIT: u32 = 2_000;
/// Maximum number of one owner's requests among them.
pub const OWNER_LIMIT: u32 = 1_000;
/// Pause between two rounds.
const ROUND_PAUSE: Duration = Duration::from_millis(100);
/// How long a round waits for a request to commit its change.
const COMMIT_TIMEOUT: Duration = Duration::from_secs(2);

/// The waiting requests of this node, and the number of those on other nodes.
#[derive(Debug, Default)]
pub struct RoomQueue {
    lines: Mutex<Lines>,
    joined: Notify,
    /// The length of each node's queue, from heartbeats.
    pub reported: Mutex<BTreeMap<NodeId, u32>>,
}

#[derive(Debug, Default)]
struct Lines {
    last_ticket: u64,
    /// The memory that all requests need.
    memory_bytes: u128,
    /// The owner that was served last is at the end.
    owners: VecDeque<Line>,
}

#[derive(Debug)]
struct Line {
    owner: String,
    /// By ticket. A request has a sender while it waits for the next round.
    requests: BTreeMap<u64, Option<oneshot::Sender<Offer>>>,
}

/// The right to look for room. The next request gets it when this value is dropped.
#[derive(Debug)]
pub struct Offer {
    _taken: oneshot::Sender<Infallible>,
}

/// A request's place in the queue, which it leaves when this value is dropped.
#[derive(Debug)]
pub struct Ticket<'a> {
    queue: &'a RoomQueue,
    number: u64,
    memory_bytes: u64,
}

impl Lines {
    fn count(&self) -> u32 {
        self.owners
            .iter()
            .map(|line| line.requests.len() as u32)
            .sum()
    }

    fn position(&self, ticket: u64) -> Option<usize> {
        self.owners
            .iter()
            .position(|line| line.requests.contains_key(&ticket))
    }

    /// Takes the senders of all waiting requests, in the order of a round.
    fn begin_round(&mut self) -> Vec<oneshot::Sender<Offer>> {
        let mut ranked: Vec<_> = self
            .owners
            .iter_mut()
            .flat_map(|line| {
                line.requests
                    .values_mut()
                    .filter_map(Option::take)
                    .enumerate()
            })
            .collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        ranked.into_iter().map(|(_, request)| request).collect()
    }
}

impl RoomQueue {
    /// The number of requests that wait on this node.
    pub fn count(&self) -> u32 {
        self.lines.lock().count()
    }

    /// The memory that the requests on this node wait for.
    pub fn memory_bytes(&self) -> u64 {
        self.lines
            .lock()
            .memory_bytes
            .try_into()
            .unwrap_or(u64::MAX)
    }

    /// Adds a request. Returns `None` if the queue, or the owner's share of it, is full.
    pub fn join(&self, owner: &str, memory_bytes: u64) -> Option<Ticket<'_>> {
        let mut lines = self.lines.lock();
        if lines.count() >= LIMIT {
            return None;
        }

        lines.last_ticket += 1;
        let number = lines.last_ticket;
        match lines.owners.iter_mut().find(|line| line.owner == owner) {
            Some(line) if line.requests.len() >= OWNER_LIMIT as usize => return None,
            Some(line) => drop(line.requests.insert(number, None)),
            None => lines.owners.push_back(Line {
                owner: owner.to_owned(),
                requests: BTreeMap::from([(number, None)]),
            }),
        }

        lines.memory_bytes += u128::from(memory_bytes);
        self.joined.notify_one();
        Some(Ticket {
            queue: self,
            number,
            memory_bytes,
        })
    }

    /// Runs rounds while requests wait.
    pub async fn serve(&self) -> Infallible {
        loop {
            if self.count() == 0 {
                self.joined.notified().await;
            }
            sleep(ROUND_PAUSE).await;

            let round = self.lines.lock().begin_round();
            for request in round {
                let (taken, returned) = oneshot::channel();
                if request.send(Offer { _taken: taken }).is_ok() {
                    let _dropped_or_late = timeout(COMMIT_TIMEOUT, returned).await;
                }
            }
        }
    }
}

impl Ticket<'_> {
    /// Waits for this request's turn in the next round. Returns `None` if the agent ends.
    pub async fn next_offer(&self) -> Option<Offer> {
        let (sender, offer) = oneshot::channel();
        {
            let mut lines = self.queue.lines.lock();
            let position = lines.position(self.number)?;
            lines.owners[position]
                .requests
                .insert(self.number, Some(sender));
        }
        offer.await.ok()
    }

    /// Records that the request has found room, so that the other owners come first.
    pub fn mark_served(&self) {
        let mut lines = self.queue.lines.lock();
        let line = lines
            .position(self.number)
            .and_then(|position| lines.owners.remove(position));
        lines.owners.extend(line);
    }
}

impl Drop for Ticket<'_> {
    fn drop(&mut self) {
        let mut lines = self.queue.lines.lock();
        lines.memory_bytes -= u128::from(self.memory_bytes);
        lines.owners.retain_mut(|line| {
            line.requests.remove(&self.number);
            !line.requests.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn scarce_room_goes_to_the_owners_in_rotation() {
        let queue = RoomQueue::default();
        let served = Mutex::new(Vec::new());
        let begun = Instant::now();

        // There is room for one more request each second.
        let requests = ["a1", "a2", "a3", "b1", "b2"].map(async |request| {
            let ticket = queue.join(&request[..1], 0).unwrap();
            while let Some(_offer) = ticket.next_offer().await {
                if begun.elapsed().as_secs() > served.lock().len() as u64 {
                    ticket.mark_served();
                    return served.lock().push(request);
                }
            }
        });
        tokio::select! {
            _ = join_all(requests) => {}
            never = queue.serve() => match never {},
        }

        assert_eq!(*served.lock(), ["a1", "b1", "a2", "b2", "a3"]);
        assert_eq!(queue.count(), 0);
    }

    #[test]
    fn one_owner_cannot_fill_the_queue() {
        let queue = RoomQueue::default();
        let tickets = ["a", "b", "c"]
            .map(|owner| std::iter::from_fn(|| queue.join(owner, 0)).collect::<Vec<_>>());
        assert_eq!(
            tickets.map(|of_owner| of_owner.len() as u32),
            [OWNER_LIMIT, LIMIT - OWNER_LIMIT, 0]
        );
    }
}
