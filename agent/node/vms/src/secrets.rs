//! Secrets for the guests of forks. The state has them encrypted with the vault's key, as part of each fork's VM. A guest
//! keeps none: it [fetches](guest::channel::secret) one whenever a program asks for it.

use std::{collections::BTreeMap, fmt, sync::Arc};

use bytes::Bytes;
use common::cluster::vault::OpenVault;
use domain::{SealedSecrets, State, Vm, names};
use trust::{authority::Authority, encryption::EncryptionError};
use zeroize::Zeroizing;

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

/// Encrypts secrets for the forks of `owner`.
pub fn encrypt(
    vault: &OpenVault,
    owner: &str,
    secrets: &ForkSecrets,
) -> Result<SealedSecrets, EncryptionError> {
    let mut sealed = BTreeMap::new();
    for (key, secret) in secrets {
        let value = vault.encrypt_fork_secret(owner, key, secret.bytes())?;
        sealed.insert(key.clone(), value);
    }
    Ok(Arc::new(sealed))
}

/// Decrypts [`Vm::secrets`]. `None` if there are none, or if they are from a vault that this cluster has lost.
pub(crate) fn decrypt(state: &State, authority: &Authority, vm: &Vm) -> Option<ForkSecrets> {
    if vm.secrets.is_empty() {
        return None;
    }
    let vault = OpenVault::open(state, authority)?;
    vm.secrets
        .keys()
        .map(|key| Some((key.clone(), Secret(vault.fork_secret(vm, key)?))))
        .collect()
}

/// Converts secrets for a guest's identity.
pub(crate) fn values(secrets: &ForkSecrets) -> BTreeMap<String, Vec<u8>> {
    secrets
        .iter()
        .map(|(key, secret)| (key.clone(), secret.bytes().to_vec()))
        .collect()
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
        assert!(taken.values().map(Secret::bytes).eq(most.values()));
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
