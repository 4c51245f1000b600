//! The secrets of forks that were made before 0.8.0. They are not in the state: the guest keeps them, and lends them to its
//! node for a reset.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use domain::VmId;
use guest::channel::{link::Stream, message::GuestSecrets};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};

use crate::secrets::{ForkSecrets, take};

/// How long secrets are kept after they were last lent.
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

/// The secrets that this node keeps for resets.
#[derive(Default)]
pub struct Secrets {
    kept: Mutex<BTreeMap<VmId, StoredSecrets>>,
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
            .field("vms", &self.kept.lock().len())
            .finish()
    }
}

impl Secrets {
    /// Keeps secrets for ten minutes. A repeated call extends the time but keeps the first values.
    pub fn put(&self, vm: VmId, secrets: Arc<ForkSecrets>) {
        let until = Instant::now() + KEPT;
        self.kept
            .lock()
            .entry(vm)
            .and_modify(|kept| kept.until = until)
            .or_insert(StoredSecrets { secrets, until });
        self.more.notify_one();
    }

    /// Returns a VM's secrets, or `None` if there are none or they have expired.
    pub fn get(&self, vm: VmId) -> Option<Arc<ForkSecrets>> {
        let kept = self.kept.lock();
        let found = kept.get(&vm)?;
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
        let (first, second) = (VmId(1), VmId(2));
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
        assert_eq!(format!("{secrets:?}"), "Secrets { vms: 2 }");
        assert_eq!(secrets.sweep(), None);
        assert_eq!(format!("{secrets:?}"), "Secrets { vms: 0 }");
    }
}
