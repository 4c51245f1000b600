//! Encrypts small values for the replicated state, with AES-256-GCM.

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
    hmac,
    rand::{SystemRandom, generate},
};

use crate::authority::Authority;

/// A value cannot be encrypted or decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a key does not fit, or the host has no random numbers")]
pub struct EncryptionError;

impl From<ring::error::Unspecified> for EncryptionError {
    fn from(_: ring::error::Unspecified) -> Self {
        Self
    }
}

#[derive(Debug)]
pub struct EncryptionKey(LessSafeKey);

impl EncryptionKey {
    /// Returns the bytes of a new key.
    pub fn generate() -> Result<[u8; 32], EncryptionError> {
        Ok(generate(&SystemRandom::new())?.expose())
    }

    pub fn new(bytes: &[u8]) -> Result<Self, EncryptionError> {
        Ok(Self(LessSafeKey::new(UnboundKey::new(
            &AES_256_GCM,
            bytes,
        )?)))
    }

    /// Derives a key from an authority's private key, which every node has on its disk.
    pub fn of(authority: &Authority) -> Result<Self, EncryptionError> {
        let secret = Salt::new(HKDF_SHA256, b"forkypig sealing").extract(&authority.key_der());
        Ok(Self(LessSafeKey::new(
            secret.expand(&[], &AES_256_GCM)?.into(),
        )))
    }

    /// Encrypts a value. It can only be opened with the same `place`, so that it cannot be moved to another record.
    pub fn encrypt(&self, place: &str, value: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new())?.expose();
        let mut encrypted = value.to_vec();
        self.0.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(place),
            &mut encrypted,
        )?;
        Ok([&nonce[..], &encrypted].concat())
    }

    pub fn open(&self, place: &str, encrypted: &[u8]) -> Result<Vec<u8>, EncryptionError> {
        let (nonce, rest) = encrypted.split_first_chunk().ok_or(EncryptionError)?;
        let mut rest = rest.to_vec();
        Ok(self
            .0
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(place),
                &mut rest,
            )?
            .to_vec())
    }
}

/// The secrets on which the gateway's tokens depend. The authority that has issued an API key decides which one its tokens use.
#[derive(Clone, Copy)]
pub struct TokenSecrets {
    pub usual: Option<[u8; 32]>,
    /// For the new authority of the latest replacement. `None` on a node that does not use that authority yet.
    pub of_successor: Option<[u8; 32]>,
}

/// Derives a secret for one purpose from a random key. The secret reveals nothing about the key.
pub fn derive_secret(key: &[u8], purpose: &str) -> [u8; 32] {
    let tag = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), purpose.as_bytes());
    let mut secret = [0; 32];
    secret.copy_from_slice(tag.as_ref());
    secret
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_with_its_authority_and_in_its_place() {
        let authority = Authority::create(ulid::Ulid::nil()).unwrap();
        let encrypted = EncryptionKey::of(&authority)
            .unwrap()
            .encrypt("ann/a", b"token")
            .unwrap();
        let on_another_node = Authority::from_der(
            authority.cluster(),
            authority.certificate(),
            &authority.key_der(),
        );
        let key = EncryptionKey::of(&on_another_node.unwrap()).unwrap();
        assert_eq!(key.open("ann/a", &encrypted).unwrap(), b"token");
        assert_eq!(key.open("bob/a", &encrypted), Err(EncryptionError));
        let other = EncryptionKey::of(&authority.successor().unwrap().0).unwrap();
        assert_eq!(other.open("ann/a", &encrypted), Err(EncryptionError));
    }
}
