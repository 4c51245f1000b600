//! Counts guests that resumed after a fork and have not applied their new identity yet. Later steps (keys, an image's
//! hooks) take much longer, so they wait for this count to reach zero. Otherwise, with a hundred forks on a few
//! processors, each guest would get its identity only after all others had finished all steps. A guest whose
//! hooks hold up a call does not wait.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::timeout};

/// Maximum wait for guests to apply their identity: a guest may never answer. With a hundred guests on two emulated
/// processors, the last takes about 15 s.
pub const TIMEOUT: Duration = Duration::from_secs(30);

/// The number of such guests, over all VMs of a node.
#[derive(Debug, Clone, Default)]
pub struct PendingIdentities(Arc<watch::Sender<usize>>);

impl PendingIdentities {
    /// Counts one more guest until the result is dropped.
    pub fn one(&self) -> PendingIdentity {
        self.0.send_modify(|count| *count += 1);
        PendingIdentity(Arc::clone(&self.0))
    }

    /// Waits until the count is zero, but at most [`TIMEOUT`]: on a busy node there may always be such a guest.
    pub async fn is_over(&self) {
        let mut count = self.0.subscribe();
        // A timeout needs no handling, and the channel cannot close: `self` owns the sender.
        let _over = timeout(TIMEOUT, count.wait_for(|count| *count == 0)).await;
    }
}

/// One counted guest.
#[derive(Debug)]
pub struct PendingIdentity(Arc<watch::Sender<usize>>);

impl Drop for PendingIdentity {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test]
    async fn what_follows_waits_for_all_of_them() {
        let pending_identities = PendingIdentities::default();
        assert!(pending_identities.is_over().now_or_never().is_some());
        let (one, other) = (pending_identities.one(), pending_identities.one());
        let mut over = Box::pin(pending_identities.is_over());
        assert!((&mut over).now_or_never().is_none());
        drop(one);
        assert!((&mut over).now_or_never().is_none());
        drop(other);
        over.await;
    }

    #[tokio::test(start_paused = true)]
    async fn one_that_never_answers_is_not_waited_for_longer_than_others_are() {
        let pending_identities = PendingIdentities::default();
        let _one = pending_identities.one();
        let begun = Instant::now();
        pending_identities.is_over().await;
        assert_eq!(begun.elapsed().as_secs(), TIMEOUT.as_secs());
    }
}
