//! Encrypts and decrypts the secrets of the replicated state.

use std::sync::Arc;

use bucket::Secrets;
use domain::{BucketSettings, CreateVault, State, Vault};
use egress::control::{Hidden, SignerKeys};
use trust::{
    authority::Authority,
    sealing::{SealingError, SealingKey},
};
use zeroize::Zeroizing;

/// The places of the vault's own values. Those of secrets contain a slash.
const KEY: &str = "key";
const SIGNER: &str = "signer";
const BUCKET: &str = "bucket";

/// A vault whose key this node has decrypted.
#[derive(Debug)]
pub struct OpenVault {
    vault: Arc<Vault>,
    key: SealingKey,
}

/// Returns the command that gives a cluster its vault.
pub fn create(authority: &Authority) -> Result<CreateVault, SealingError> {
    let key = Zeroizing::new(SealingKey::generate()?);
    let signer = egress::tls::create_signer().map_err(|_| SealingError)?;
    let vault = Vault {
        keys: [(
            authority.fingerprint(),
            SealingKey::of(authority)?.seal(KEY, &*key)?,
        )]
        .into(),
        signing_key: SealingKey::new(&*key)?.seal(SIGNER, signer.key.0.as_bytes())?,
        certificate: signer.certificate,
    };
    Ok(CreateVault {
        authority: authority.fingerprint(),
        vault,
    })
}

/// Returns the vault's key, encrypted for the authority `new`. Empty if `old` opens no vault.
pub fn key_for(state: &State, old: &Authority, new: &Authority) -> Result<Vec<u8>, SealingError> {
    key(state, old).map_or(Ok(Vec::new()), |key| SealingKey::of(new)?.seal(KEY, &key))
}

fn key(state: &State, authority: &Authority) -> Option<Zeroizing<Vec<u8>>> {
    let sealed = state.vault.as_ref()?.keys.get(&authority.fingerprint())?;
    SealingKey::of(authority)
        .ok()?
        .open(KEY, sealed)
        .ok()
        .map(Zeroizing::new)
}

impl OpenVault {
    /// Returns `None` if there is no vault, or if it was restored from a backup that is older than the authority.
    pub fn open(state: &State, authority: &Authority) -> Option<Self> {
        let key = SealingKey::new(&key(state, authority)?).ok()?;
        Some(Self {
            vault: state.vault.clone()?,
            key,
        })
    }

    pub fn seal(&self, owner: &str, name: &str, value: &str) -> Result<Vec<u8>, SealingError> {
        self.key.seal(&format!("{owner}/{name}"), value.as_bytes())
    }

    /// The value of a secret. `None` if there is none.
    pub fn secret(&self, state: &State, owner: &str, name: &str) -> Option<Hidden> {
        self.text(
            &format!("{owner}/{name}"),
            &state.secret(owner, name)?.sealed,
        )
    }

    /// Returns the value for [`BucketSettings::sealed_secrets`].
    pub fn seal_bucket_secrets(&self, secrets: &Secrets) -> Result<Vec<u8>, SealingError> {
        let json = Zeroizing::new(serde_json::to_vec(secrets).map_err(|_| SealingError)?);
        self.key.seal(BUCKET, &json)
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

    fn text(&self, place: &str, sealed: &[u8]) -> Option<Hidden> {
        String::from_utf8(self.key.open(place, sealed).ok()?)
            .ok()
            .map(Hidden)
    }
}
