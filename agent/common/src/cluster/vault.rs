//! Encrypts and decrypts the secrets of the replicated state.

use std::sync::Arc;

use domain::{BucketSettings, CreateVault, State, Vault, Vm};
use egress::control::{Hidden, SignerKeys};
use store::Secrets;
use trust::{
    authority::Authority,
    encryption::{EncryptionError, EncryptionKey, derive_secret},
};
use zeroize::Zeroizing;

/// The places of the vault's own values. Those of secrets contain a slash.
const KEY: &str = "key";
const SIGNER: &str = "signer";
const BUCKET: &str = "bucket";
const COMMAND: &str = "command";
const MAP_PROGRAM: &str = "map program";

/// A vault whose key this node has decrypted.
#[derive(Debug)]
pub struct OpenVault {
    vault: Arc<Vault>,
    key: EncryptionKey,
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

/// Returns the vault's key, encrypted for the authority `new`. Empty if `old` opens no vault.
pub fn key_for(
    state: &State,
    old: &Authority,
    new: &Authority,
) -> Result<Vec<u8>, EncryptionError> {
    key(state, old).map_or(Ok(Vec::new()), |key| {
        EncryptionKey::of(new)?.encrypt(KEY, &key)
    })
}

/// Returns the secret of the gateway's tokens, which outlasts a replacement of the authority. `None` if `authority` opens
/// no vault.
pub fn token_secret(state: &State, authority: &Authority) -> Option<[u8; 32]> {
    Some(derive_secret(&key(state, authority)?, "forkypig tokens"))
}

fn key(state: &State, authority: &Authority) -> Option<Zeroizing<Vec<u8>>> {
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
        let key = EncryptionKey::new(&key(state, authority)?).ok()?;
        Some(Self {
            vault: state.vault.clone()?,
            key,
        })
    }

    pub fn encrypt(
        &self,
        owner: &str,
        name: &str,
        value: &str,
    ) -> Result<Vec<u8>, EncryptionError> {
        self.key
            .encrypt(&format!("{owner}/{name}"), value.as_bytes())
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
        self.key.encrypt(&fork_place(owner, key), value)
    }

    pub fn fork_secret(&self, vm: &Vm, key: &str) -> Option<Zeroizing<Vec<u8>>> {
        let place = fork_place(&vm.ownership.owner, key);
        let value = self.key.open(&place, vm.secrets.get(key)?).ok()?;
        Some(Zeroizing::new(value))
    }

    /// Encrypts the command line of a step.
    pub fn encrypt_command(&self, line: &str) -> Result<Vec<u8>, EncryptionError> {
        self.key.encrypt(COMMAND, line.as_bytes())
    }

    pub fn command(&self, encrypted: &[u8]) -> Option<String> {
        String::from_utf8(self.key.open(COMMAND, encrypted).ok()?).ok()
    }

    pub fn encrypt_map_program(&self, program: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        self.key.encrypt(MAP_PROGRAM, program)
    }

    pub fn map_program(&self, encrypted: &[u8]) -> Option<Vec<u8>> {
        self.key.open(MAP_PROGRAM, encrypted).ok()
    }

    /// Returns the value for [`BucketSettings::sealed_secrets`].
    pub fn encrypt_bucket_secrets(&self, secrets: &Secrets) -> Result<Vec<u8>, EncryptionError> {
        let json = Zeroizing::new(serde_json::to_vec(secrets).map_err(|_| EncryptionError)?);
        self.key.encrypt(BUCKET, &json)
    }

    pub fn bucket_secrets(&self, settings: &BucketSettings) -> Option<Secrets> {
        let json = Zeroizing::new(self.key.open(BUCKET, &settings.sealed_secrets).ok()?);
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
        String::from_utf8(self.key.open(place, encrypted).ok()?)
            .ok()
            .map(Hidden)
    }
}
