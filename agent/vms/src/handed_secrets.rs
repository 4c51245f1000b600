//! The secrets of forks from before [`domain::features::RELEASE_0_8`], which are not in the state. The node that takes such
//! a request hands them to the other nodes, which pass them to the guests. Afterwards a guest keeps its own, and lends them
//! to its node for a reset.
//!
//! Only an upgrade from 0.7.0 needs this: for forks while nodes of both versions run, and for the VMs from that time or earlier.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use domain::{OperationId, VmId};
use guest::channel::{link::Stream, message::GuestSecrets};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};

use crate::secrets::{ForkSecrets, take};

/// How long secrets are kept after they were last handed over.
const KEPT: Duration = Duration::from_secs(10 * 60);
/// How long a reset waits for the secrets of a guest, which may hang.
const GUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Reads a guest's answer to a request for its secrets. `None` if it has none, is older, or does not answer.
pub(crate) async fn read_answer(stream: Stream) -> Option<Arc<ForkSecrets>> {
    let answer = timeout(GUEST_TIMEOUT, stream.hear::<GuestSecrets>())
        .await
        .ok()?
        .ok()??;
    take(
        answer
            .secrets
            .into_iter()
            .map(|(key, value)| (key, value.into()))
            .collect(),
    )
    .ok()?
}

/// Who gets a set of secrets. What a guest has lent must never reach its siblings.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Recipient {
    Children(OperationId),
    Vm(VmId),
}

impl From<OperationId> for Recipient {
    fn from(fork: OperationId) -> Self {
        Self::Children(fork)
    }
}

impl From<VmId> for Recipient {
    fn from(vm: VmId) -> Self {
        Self::Vm(vm)
    }
}

/// The secrets that this node keeps for forks and resets.
#[derive(Default)]
pub struct Secrets {
    kept: Mutex<BTreeMap<Recipient, StoredSecrets>>,
    /// Notified when secrets were added.
    more: Notify,
}

struct StoredSecrets {
    secrets: Arc<ForkSecrets>,
    until: Instant,
}

impl fmt::Debug for Secrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secrets")
            .field("operations", &self.kept.lock().len())
            .finish()
    }
}

impl Secrets {
    /// Keeps secrets for ten minutes. A repeated call extends the time but keeps the first values, so
    /// that all children get the same secrets.
    pub fn put(&self, recipient: impl Into<Recipient>, secrets: Arc<ForkSecrets>) {
        let until = Instant::now() + KEPT;
        self.kept
            .lock()
            .entry(recipient.into())
            .and_modify(|kept| kept.until = until)
            .or_insert(StoredSecrets { secrets, until });
        self.more.notify_one();
    }

    /// Returns a recipient's secrets, or `None` if there are none or they have expired.
    pub fn get(&self, recipient: impl Into<Recipient>) -> Option<Arc<ForkSecrets>> {
        let kept = self.kept.lock();
        let found = kept.get(&recipient.into())?;
        (found.until > Instant::now()).then(|| Arc::clone(&found.secrets))
    }

    /// Deletes secrets when they expire. Never returns.
    pub async fn expire(&self) {
        loop {
            match self.sweep() {
                Some(next) => drop(timeout_at(next, self.more.notified()).await),
                None => self.more.notified().await,
            }
        }
    }

    /// Deletes expired secrets. Returns the time at which the next secrets expire.
    fn sweep(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut kept = self.kept.lock();
        kept.retain(|_, kept| kept.until > now);
        kept.values().map(|kept| kept.until).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn they_are_kept_for_ten_minutes_after_they_came_last() {
        let secrets = Secrets::default();
        let (first, second) = (OperationId(1), OperationId(2));
        let some = |bytes| {
            take([("k".to_owned(), vec![0; bytes].into())].into())
                .unwrap()
                .unwrap()
        };
        secrets.put(first, some(1));
        assert_eq!(secrets.get(first), Some(some(1)));
        assert_eq!(secrets.get(second), None);

        tokio::time::advance(KEPT / 2).await;
        secrets.put(second, some(2));
        assert_eq!(secrets.sweep(), Some(Instant::now() + KEPT / 2));
        secrets.put(first, some(9));
        assert_eq!(secrets.get(first), Some(some(1)), "the first values count");

        tokio::time::advance(KEPT / 2).await;
        assert!(
            secrets.get(first).is_some(),
            "the second call extended the time"
        );
        tokio::time::advance(KEPT / 2).await;
        assert_eq!((secrets.get(first), secrets.get(second)), (None, None));
        assert_eq!(format!("{secrets:?}"), "Secrets { operations: 2 }");
        assert_eq!(secrets.sweep(), None);
        assert_eq!(format!("{secrets:?}"), "Secrets { operations: 0 }");
    }
}
