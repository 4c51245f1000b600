//! Secrets for the guests of forks. They exist only in the memory of the nodes that carry out a fork. The node that
//! takes the request hands the secrets over before it proposes the fork; the nodes that create children pass them to
//! the guests. Afterwards a guest keeps its own, and lends them to its node for a reset.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use bytes::Bytes;
use domain::{OperationId, VmId, names};
use guest::channel::{link::Stream, message::GuestSecrets};
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, timeout, timeout_at},
};
use zeroize::Zeroizing;

/// How long secrets are kept after they were last handed over.
const KEPT: Duration = Duration::from_secs(10 * 60);
/// How long a reset waits for the secrets of a guest, which may hang.
const GUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of secrets of a fork.
const MOST: usize = 64;
/// Maximum length of one secret, in bytes.
const LONGEST: usize = 16 << 10;
/// Maximum total length of a fork's secrets, in bytes.
const MAX_TOGETHER: usize = 32 << 10;

/// One secret. Its memory is zeroed when it is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Secret(Zeroizing<Vec<u8>>);

impl Secret {
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret")
    }
}

/// The reason why secrets are refused. Never contains a value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct BadSecrets(String);

/// The secrets of one fork, by key.
pub type ForkSecrets = BTreeMap<String, Secret>;

/// Takes the secrets out of a request. `None` if there are none.
///
/// # Errors
/// There are too many secrets, a secret is too long, or a key is invalid.
pub fn take(message: BTreeMap<String, Bytes>) -> Result<Option<Arc<ForkSecrets>>, BadSecrets> {
    let refuse = |problem| Err(BadSecrets(problem));
    if message.len() > MOST {
        return refuse(format!("must be at most {MOST}"));
    }
    if let Some(key) = message.keys().find(|key| !names::is_key(key)) {
        let shown = names::shown(key);
        return refuse(format!("{shown} is not a key: {}", names::KEY_RULE));
    }
    if let Some((key, _)) = message.iter().find(|(_, value)| value.len() > LONGEST) {
        return refuse(format!(
            "the value of {key} must be at most {LONGEST} bytes"
        ));
    }
    let bytes: usize = message.values().map(Bytes::len).sum();
    if bytes > MAX_TOGETHER {
        return refuse(format!(
            "must be at most {MAX_TOGETHER} bytes together, and are {bytes}"
        ));
    }

    let secrets: ForkSecrets = message
        .into_iter()
        .map(|(key, value)| (key, Secret(Zeroizing::new(value.to_vec()))))
        .collect();
    Ok((!secrets.is_empty()).then(|| Arc::new(secrets)))
}

/// Converts secrets for a message to another node.
pub fn message(secrets: &ForkSecrets) -> BTreeMap<String, Bytes> {
    secrets
        .iter()
        .map(|(key, secret)| (key.clone(), Bytes::from_owner(secret.0.clone())))
        .collect()
}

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

    fn given(values: &[(&str, usize)]) -> BTreeMap<String, Bytes> {
        let value = |bytes: usize| Bytes::from(vec![b'x'; bytes]);
        values
            .iter()
            .map(|(key, bytes)| ((*key).to_owned(), value(*bytes)))
            .collect()
    }

    #[test]
    fn secrets_have_keys_and_limits() {
        let many: BTreeMap<_, _> = (0..65).map(|n| (format!("k{n}"), Bytes::new())).collect();
        for (bad, says) in [
            (given(&[("1a", 1)]), "1a"),
            (given(&[("a b", 1)]), "a b"),
            (given(&[("k", LONGEST + 1)]), "value of k"),
            (
                given(&[("a", LONGEST), ("b", LONGEST), ("c", 1)]),
                "together",
            ),
            (many, "at most 64"),
        ] {
            let refused = take(bad).unwrap_err().to_string();
            assert!(
                refused.contains(says) && !refused.contains("xx"),
                "{refused}"
            );
        }
        assert_eq!(take(BTreeMap::new()).unwrap(), None);
        let most = given(&[("a", LONGEST), ("b", LONGEST)]);
        let taken = take(most.clone()).unwrap().unwrap();
        assert_eq!(message(&taken), most);
    }

    #[tokio::test(start_paused = true)]
    async fn they_are_kept_for_ten_minutes_after_they_came_last() {
        let secrets = Secrets::default();
        let (first, second) = (OperationId(1), OperationId(2));
        let some = |bytes| take(given(&[("k", bytes)])).unwrap().unwrap();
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

    #[test]
    fn they_are_not_printed() {
        let kept = take(BTreeMap::from([(
            "key".to_owned(),
            Bytes::from_static(b"hunter2"),
        )]));
        assert_eq!(
            format!("{:?}", kept.unwrap().unwrap()),
            r#"{"key": Secret}"#
        );
    }
}
