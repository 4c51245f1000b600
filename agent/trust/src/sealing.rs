//! Encrypts small values for the replicated state, with AES-256-GCM.

use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    hkdf::{HKDF_SHA256, Salt},
    rand::{SystemRandom, generate},
};

use crate::authority::Authority;

/// A value cannot be encrypted or decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("a key does not fit, or the host has no random numbers")]
pub struct SealingError;

impl From<ring::error::Unspecified> for SealingError {
    fn from(_: ring::error::Unspecified) -> Self {
        Self
    }
}

#[derive(Debug)]
pub struct SealingKey(LessSafeKey);

impl SealingKey {
    /// Returns the bytes of a new key.
    pub fn generate() -> Result<[u8; 32], SealingError> {
        Ok(generate(&SystemRandom::new())?.expose())
    }

    pub fn new(bytes: &[u8]) -> Result<Self, SealingError> {
        Ok(Self(LessSafeKey::new(UnboundKey::new(
            &AES_256_GCM,
            bytes,
        )?)))
    }

    /// Derives a key from an authority's private key, which every node has on its disk.
    pub fn of(authority: &Authority) -> Result<Self, SealingError> {
        let secret = Salt::new(HKDF_SHA256, b"forkypig sealing").extract(&authority.key_der());
        Ok(Self(LessSafeKey::new(
            secret.expand(&[], &AES_256_GCM)?.into(),
        )))
    }

    /// Encrypts a value. It can only be opened with the same `place`, so that it cannot be moved to another record.
    pub fn seal(&self, place: &str, value: &[u8]) -> Result<Vec<u8>, SealingError> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new())?.expose();
        let mut sealed = value.to_vec();
        self.0.seal_in_place_append_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(place),
            &mut sealed,
        )?;
        Ok([&nonce[..], &sealed].concat())
    }

    pub fn open(&self, place: &str, sealed: &[u8]) -> Result<Vec<u8>, SealingError> {
        let (nonce, rest) = sealed.split_first_chunk().ok_or(SealingError)?;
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_value_opens_only_with_its_authority_and_in_its_place() {
        let authority = Authority::create(ulid::Ulid::nil()).unwrap();
        let sealed = SealingKey::of(&authority)
            .unwrap()
            .seal("ann/a", b"token")
            .unwrap();
        let on_another_node = Authority::from_der(
            authority.cluster(),
            authority.certificate(),
            &authority.key_der(),
        );
        let key = SealingKey::of(&on_another_node.unwrap()).unwrap();
        assert_eq!(key.open("ann/a", &sealed).unwrap(), b"token");
        assert_eq!(key.open("bob/a", &sealed), Err(SealingError));
        let other = SealingKey::of(&authority.successor().unwrap().0).unwrap();
        assert_eq!(other.open("ann/a", &sealed), Err(SealingError));
    }
}
