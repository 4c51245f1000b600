//! Encrypts and decrypts the secrets of the replicated state.
//!
//! Each replacement of the authority adds a key to the vault, which only the new authority can open. So whoever had the old one
//! cannot read later values. The earlier keys stay, because values are not encrypted again.

use std::sync::Arc;

use domain::{BucketSettings, CreateVault, State, Vault, Vm};
use egress::control::{Hidden, SignerKeys};
use store::Secrets;
use trust::{
    authority::Authority,
    encryption::{EncryptionError, EncryptionKey, TokenSecrets, derive_secret},
};
use zeroize::Zeroizing;

/// The places of the vault's own values. Those of secrets contain a slash.
const KEY: &str = "key";
const SIGNER: &str = "signer";
const BUCKET: &str = "bucket";
const COMMAND: &str = "command";
const MAP_PROGRAM: &str = "map program";

const KEY_BYTES: usize = 32;

/// A vault whose keys this node has decrypted.
#[derive(Debug)]
pub struct OpenVault {
    vault: Arc<Vault>,
    /// The oldest first.
    keys: Vec<EncryptionKey>,
    /// The index of the key for new values.
    current: usize,
}

/// Returns the command that gives a cluster its vault.
pub fn create(authority: &Authority) -> Result<CreateVault, EncryptionError> {
    let key = Zeroizing::new(EncryptionKey::generate()?);
    let signer = egress::tls::create_signer().map_err(|_| EncryptionError)?;
    let vault = Vault {
        keys: [(
            authority.fingerprint(),
            EncryptionKey::of(authority)?.encrypt(KEY, &*key)?,
        )]
        .into(),
        signing_key: EncryptionKey::new(&*key)?.encrypt(SIGNER, signer.key.0.as_bytes())?,
        certificate: signer.certificate,
    };
    Ok(CreateVault {
        authority: authority.fingerprint(),
        vault,
    })
}

/// Returns the vault's keys and a new one, encrypted for the authority `new`. Empty if `old` opens no vault.
pub fn key_for(
    state: &State,
    old: &Authority,
    new: &Authority,
) -> Result<Vec<u8>, EncryptionError> {
    let Some(keys) = keys(state, old) else {
        return Ok(Vec::new());
    };
    let added = Zeroizing::new(EncryptionKey::generate()?);
    let keys = Zeroizing::new([&keys[..], &*added].concat());
    EncryptionKey::of(new)?.encrypt(KEY, &keys)
}

/// Returns the secrets of the gateway's tokens, or none if `authority` opens no vault.
pub fn token_secrets(state: &State, authority: &Authority) -> TokenSecrets {
    let keys = keys(state, authority).unwrap_or_default();
    let mut newest_first = keys
        .rchunks(KEY_BYTES)
        .map(|key| derive_secret(key, "forkypig tokens"));
    let newest = newest_first.next();

    if is_successor(state, authority) {
        TokenSecrets {
            usual: newest_first.next().or(newest),
            of_successor: newest,
        }
    } else {
        TokenSecrets {
            usual: newest,
            of_successor: None,
        }
    }
}

/// True if `authority` is the new one of the latest replacement.
fn is_successor(state: &State, authority: &Authority) -> bool {
    let replacement = state.replacement.as_ref();
    replacement.is_some_and(|one| one.new.fingerprint == authority.fingerprint())
}

/// Returns the keys that `authority` opens, one after the other, the oldest first.
fn keys(state: &State, authority: &Authority) -> Option<Zeroizing<Vec<u8>>> {
    let encrypted = state.vault.as_ref()?.keys.get(&authority.fingerprint())?;
    EncryptionKey::of(authority)
        .ok()?
        .open(KEY, encrypted)
        .ok()
        .map(Zeroizing::new)
}

fn fork_place(owner: &str, key: &str) -> String {
    format!("fork of {owner}/{key}")
}

impl OpenVault {
    /// Returns `None` if there is no vault, or if it was restored from a backup that is older than the authority.
    pub fn open(state: &State, authority: &Authority) -> Option<Self> {
        let keys = keys(state, authority)?;
        let keys = keys.chunks(KEY_BYTES).map(EncryptionKey::new);
        let keys = keys.collect::<Result<Vec<_>, _>>().ok()?;

        // Until a replacement is finished, other nodes may lack the key that it has added.
        let is_replacing = state.replacement.as_ref().is_some_and(|one| one.is_open());
        let unshared = usize::from(is_replacing && is_successor(state, authority));
        Some(Self {
            vault: state.vault.clone()?,
            current: keys.len().checked_sub(1)?.saturating_sub(unshared),
            keys,
        })
    }

    pub fn encrypt(
        &self,
        owner: &str,
        name: &str,
        value: &str,
    ) -> Result<Vec<u8>, EncryptionError> {
        self.seal(&format!("{owner}/{name}"), value.as_bytes())
    }

    /// The value of a secret. `None` if there is none.
    pub fn secret(&self, state: &State, owner: &str, name: &str) -> Option<Hidden> {
        self.text(
            &format!("{owner}/{name}"),
            &state.secret(owner, name)?.sealed,
        )
    }

    /// Returns a value for [`Vm::secrets`].
    pub fn encrypt_fork_secret(
        &self,
        owner: &str,
        key: &str,
        value: &[u8],
    ) -> Result<Vec<u8>, EncryptionError> {
        self.seal(&fork_place(owner, key), value)
    }

    pub fn fork_secret(&self, vm: &Vm, key: &str) -> Option<Zeroizing<Vec<u8>>> {
        let place = fork_place(&vm.ownership.owner, key);
        let value = self.unseal(&place, vm.secrets.get(key)?)?;
        Some(Zeroizing::new(value))
    }

    /// Encrypts the command line of a step.
    pub fn encrypt_command(&self, line: &str) -> Result<Vec<u8>, EncryptionError> {
        self.seal(COMMAND, line.as_bytes())
    }

    pub fn command(&self, encrypted: &[u8]) -> Option<String> {
        String::from_utf8(self.unseal(COMMAND, encrypted)?).ok()
    }

    pub fn encrypt_map_program(&self, program: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        self.seal(MAP_PROGRAM, program)
    }

    pub fn map_program(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.unseal(MAP_PROGRAM, encrypted)
    }

    /// Returns the value for [`BucketSettings::sealed_secrets`].
    pub fn encrypt_bucket_secrets(&self, secrets: &Secrets) -> Result<Vec<u8>, EncryptionError> {
        let json = Zeroizing::new(serde_json::to_vec(secrets).map_err(|_| EncryptionError)?);
        self.seal(BUCKET, &json)
    }

    pub fn bucket_secrets(&self, settings: &BucketSettings) -> Option<Secrets> {
        let json = Zeroizing::new(self.unseal(BUCKET, &settings.sealed_secrets)?);
        serde_json::from_slice(&json).ok()
    }

    pub fn signer(&self) -> Option<SignerKeys> {
        let key = self.text(SIGNER, &self.vault.signing_key)?;
        Some(SignerKeys {
            certificate: self.vault.certificate.clone(),
            key,
        })
    }

    fn text(&self, place: &str, encrypted: &[u8]) -> Option<Hidden> {
        String::from_utf8(self.unseal(place, encrypted)?)
            .ok()
            .map(Hidden)
    }

    fn seal(&self, place: &str, value: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        self.keys[self.current].encrypt(place, value)
    }

    fn unseal(&self, place: &str, encrypted: &[u8]) -> Option<Vec<u8>> {
        let mut newest_first = self.keys.iter().rev();
        newest_first.find_map(|key| key.open(place, encrypted).ok())
    }
}

#[cfg(test)]
mod tests {
    use domain::ReplacementPhase::{self, Finished, Renewing, Spreading};
    use trust::test_util::replaced;

    use super::*;

    fn founded() -> (State, Authority) {
        let authority = Authority::create(ulid::Ulid::from_parts(1, 1)).unwrap();
        let mut state = State::new();
        state.vault = Some(Arc::new(create(&authority).unwrap().vault));
        (state, authority)
    }

    /// Begins a replacement, and returns the new authority.
    fn replace(state: &mut State, old: &Authority) -> Authority {
        let (known, new) = replaced(old, Spreading, false, &[]);
        let keys = key_for(state, old, &new).unwrap();
        let vault = Arc::make_mut(state.vault.as_mut().unwrap());
        vault.keys.insert(new.fingerprint(), keys);
        state.replacement = Some(known.replacement);
        new
    }

    fn advance(state: &mut State, phase: ReplacementPhase) {
        Arc::make_mut(state.replacement.as_mut().unwrap()).phase = phase;
    }

    #[test]
    fn a_replaced_authority_reads_no_later_value_and_the_new_one_reads_all() {
        let (mut state, mut old) = founded();
        let write = |state: &State, authority: &Authority| {
            let vault = OpenVault::open(state, authority).unwrap();
            vault.encrypt_command("oink").unwrap()
        };
        let reads = |state: &State, authority: &Authority, value: &[u8]| {
            let vault = OpenVault::open(state, authority).unwrap();
            vault.command(value).is_some_and(|line| line == "oink")
        };

        let mut values = vec![write(&state, &old)];
        for _ in 0..3 {
            let new = replace(&mut state, &old);
            advance(&mut state, Renewing);
            values.extend([write(&state, &old), write(&state, &new)]);
            assert!(values.iter().all(|value| reads(&state, &old, value)));

            advance(&mut state, Finished);
            let later = write(&state, &new);
            assert!(!reads(&state, &old, &later));
            values.push(later);
            assert!(values.iter().all(|value| reads(&state, &new, value)));
            assert!(OpenVault::open(&state, &new).unwrap().signer().is_some());
            old = new;
        }
    }

    #[test]
    fn the_tokens_of_an_api_key_stay_and_a_replaced_authority_cannot_derive_newer_ones() {
        let (mut state, mut old) = founded();
        let mut before = token_secrets(&state, &old).usual;
        for _ in 0..3 {
            let new = replace(&mut state, &old);
            let [of_old, of_new] = [&old, &new].map(|one| token_secrets(&state, one));
            assert_eq!((of_old.usual, of_old.of_successor), (before, None));
            assert_eq!(of_new.usual, before);
            assert!(of_new.of_successor.is_some() && of_new.of_successor != before);
            (old, before) = (new, of_new.of_successor);
        }
    }
}
