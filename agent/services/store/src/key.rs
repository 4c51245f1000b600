//! The administrator's key, and the encryption of objects with AES-256-GCM.
//!
//! Each object has a key of its own, derived from its name. An encrypted piece is a random nonce, the ciphertext, and a
//! tag that also covers the piece's offset. So a piece opens only at the place for which it was encrypted.

use std::fmt;

use base64::{Engine as _, engine::general_purpose::URL_SAFE_NO_PAD};
use ring::{
    aead::{AES_256_GCM, Aad, LessSafeKey, MAX_TAG_LEN, NONCE_LEN, Nonce},
    error::Unspecified,
    hkdf::{HKDF_SHA256, Salt},
    hmac,
    rand::{SystemRandom, generate},
};
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize as _, Zeroizing};

use crate::errors::BucketError;

/// Bytes by which an encrypted piece is longer than its content.
pub const ENCRYPTION_OVERHEAD: usize = NONCE_LEN + MAX_TAG_LEN;
const TEXT_PREFIX: &str = "fpstore1-";

#[derive(Clone, Serialize, Deserialize)]
pub struct Key([u8; 32]);

impl Key {
    pub fn generate() -> Result<Self, BucketError> {
        let random = generate(&SystemRandom::new()).map_err(|_| BucketError::NoRandomness)?;
        Ok(Self(random.expose()))
    }

    /// Reads what [`Self::to_text`] writes. Ignores empty lines, and comments that begin with `#`.
    pub fn parse(text: &str) -> Result<Self, BucketError> {
        let mut lines = text
            .lines()
            .map(|line| {
                line.split_once('#')
                    .map_or(line, |(content, _)| content)
                    .trim()
            })
            .filter(|line| !line.is_empty());
        let (Some(line), None) = (lines.next(), lines.next()) else {
            return Err(BucketError::BadKey);
        };

        line.strip_prefix(TEXT_PREFIX)
            .and_then(|text| URL_SAFE_NO_PAD.decode(text).ok())
            .and_then(|bytes| bytes.try_into().ok())
            .map(Self)
            .ok_or(BucketError::BadKey)
    }

    pub fn to_text(&self) -> Zeroizing<String> {
        Zeroizing::new(format!("{TEXT_PREFIX}{}", URL_SAFE_NO_PAD.encode(self.0)))
    }

    /// Identifies the key without revealing it.
    pub fn id(&self) -> String {
        let tag = hmac::sign(
            &hmac::Key::new(hmac::HMAC_SHA256, &self.0),
            b"forkypig store key id",
        );
        tag.as_ref()[..8]
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect()
    }

    pub(crate) fn encrypt(
        &self,
        object: &str,
        offset: u64,
        content: &[u8],
    ) -> Result<Vec<u8>, Unspecified> {
        let nonce: [u8; NONCE_LEN] = generate(&SystemRandom::new())?.expose();

        let mut encrypted = Vec::with_capacity(content.len() + ENCRYPTION_OVERHEAD);
        encrypted.extend_from_slice(&nonce);
        encrypted.extend_from_slice(content);

        let tag = self.of_object(object)?.seal_in_place_separate_tag(
            Nonce::assume_unique_for_key(nonce),
            Aad::from(offset.to_be_bytes()),
            &mut encrypted[NONCE_LEN..],
        )?;
        encrypted.extend_from_slice(tag.as_ref());
        Ok(encrypted)
    }

    pub(crate) fn open(
        &self,
        object: &str,
        offset: u64,
        encrypted: &[u8],
    ) -> Result<Vec<u8>, Unspecified> {
        let (nonce, rest) = encrypted.split_first_chunk().ok_or(Unspecified)?;
        let mut content = rest.to_vec();

        self.of_object(object)?.open_in_place(
            Nonce::assume_unique_for_key(*nonce),
            Aad::from(offset.to_be_bytes()),
            &mut content,
        )?;
        content.truncate(encrypted.len() - ENCRYPTION_OVERHEAD);
        Ok(content)
    }

    fn of_object(&self, object: &str) -> Result<LessSafeKey, Unspecified> {
        let secret = Salt::new(HKDF_SHA256, b"forkypig store 1").extract(&self.0);
        Ok(LessSafeKey::new(
            secret.expand(&[object.as_bytes()], &AES_256_GCM)?.into(),
        ))
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Key").field(&self.id()).finish()
    }
}

impl Drop for Key {
    fn drop(&mut self) {
        self.0.zeroize();
    }
}
