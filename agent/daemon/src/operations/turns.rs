//! Limits how many operations work on this node at once, so that the first requests of a burst finish early.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{sync::Semaphore, time::sleep};
use tokio_util::task::AbortOnDropHandle;

/// Time after which a turn passes on, although its operation continues. A large or stuck guest must not block the node.
const LONGEST_TURN: Duration = Duration::from_secs(3);

/// Gives out turns: to each owner in the order of the requests, and to the owners in rotation.
#[derive(Debug)]
pub struct Turns {
    count: usize,
    free: Arc<Semaphore>,
    /// Only the first request of each owner waits for `free`. The others wait here.
    owners: Mutex<BTreeMap<String, Arc<tokio::sync::Mutex<()>>>>,
}

/// The right to work, until it is dropped or [`LONGEST_TURN`] has passed.
#[derive(Debug)]
pub(super) struct Turn {
    _holder: AbortOnDropHandle<()>,
}

impl Turns {
    pub fn new(count: usize) -> Self {
        Self {
            count,
            free: Arc::new(Semaphore::new(count)),
            owners: Mutex::default(),
        }
    }

    /// The number of turns that can be held at once.
    pub(super) fn count(&self) -> usize {
        self.count
    }

    /// Waits for a turn. Dropping the future gives up the place in line.
    pub(super) async fn take(&self, owner: &str) -> Turn {
        let line = self.line_of(owner);
        let _first_of_owner = line.lock().await;
        // The semaphore is never closed.
        let permit = Arc::clone(&self.free).acquire_owned().await;

        let holder = tokio::spawn(async move {
            sleep(LONGEST_TURN).await;
            drop(permit);
        });
        Turn {
            _holder: AbortOnDropHandle::new(holder),
        }
    }

    fn line_of(&self, owner: &str) -> Arc<tokio::sync::Mutex<()>> {
        let mut owners = self.owners.lock();
        owners.retain(|_, line| Arc::strong_count(line) > 1);
        Arc::clone(owners.entry(owner.to_owned()).or_default())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn owners_alternate_and_each_keeps_its_order() {
        let turns = Turns::new(1);
        let served = Mutex::new(Vec::new());
        let _stuck = turns.take("c").await;
        let begun = Instant::now();

        join_all(["a1", "a2", "a3", "b1", "b2"].map(async |request| {
            let _turn = turns.take(&request[..1]).await;
            served.lock().push(request);
            sleep(Duration::from_millis(10)).await;
        }))
        .await;

        assert_eq!(*served.lock(), ["a1", "b1", "a2", "b2", "a3"]);
        assert_eq!(begun.elapsed().as_secs(), LONGEST_TURN.as_secs());
    }
}
