//! API keys, and the tokens that are derived from them.

use std::io;

use domain::{CertificateId, State};
use ring::{digest, hmac, rand};

/// The beginning of every key and token.
const PREFIX: &str = "fp_";
/// Replaces [`PREFIX`] for those of E2B's clients that check the form of a key.
const E2B_PREFIX: &str = "e2b_";
/// Number of hexadecimal digits of a key. E2B's own keys have fewer.
const DIGITS: usize = 64;

/// True for a key in either spelling, and for a token. Such texts are kept from guests.
pub(crate) fn is_credential(text: &str) -> bool {
    text.starts_with(PREFIX)
        || text
            .strip_prefix(E2B_PREFIX)
            .is_some_and(|digits| digits.len() == DIGITS)
}

/// Spells a key as E2B's clients expect it.
pub fn for_e2b(key: &str) -> String {
    key.replacen(PREFIX, E2B_PREFIX, 1)
}

/// The hash of a key in either spelling.
pub(crate) fn key_hash(key: &str) -> [u8; 32] {
    match key.strip_prefix(E2B_PREFIX) {
        Some(digits) => sha256(format!("{PREFIX}{digits}").as_bytes()),
        None => sha256(key.as_bytes()),
    }
}

/// Creates an API key.
///
/// # Errors
/// The system has no random numbers.
pub fn new_key() -> io::Result<String> {
    let random = rand::generate::<[u8; 32]>(&rand::SystemRandom::new());
    let random = random.map_err(|_| io::Error::other("cannot get random numbers"))?;
    Ok(format!("{PREFIX}{}", hex(&random.expose())))
}

/// The hash by which the cluster knows a key. A fast hash is enough for 256 random bits.
pub fn sha256(bytes: &[u8]) -> [u8; 32] {
    let mut hash = [0; 32];
    hash.copy_from_slice(digest::digest(&digest::SHA256, bytes).as_ref());
    hash
}

pub(crate) fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// Compares two secrets. The time that this takes reveals nothing about them.
pub(crate) fn same(one: &str, other: &str) -> bool {
    sha256(one.as_bytes()) == sha256(other.as_bytes())
}

/// What a token permits.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Purpose {
    /// Commands and files.
    Guest = 1,
    /// Requests to ports.
    Ports = 2,
    /// The upload of one archive for a build.
    Upload = 3,
    /// The files of a volume.
    Volume = 4,
}

/// The token of a key for one sandbox, upload or volume, whose id is `subject`.
/// Every node can derive it, and it ends with its key.
pub(crate) fn token(
    state: &State,
    key: CertificateId,
    subject: u128,
    purpose: Purpose,
) -> Option<String> {
    let signer = hmac::Key::new(hmac::HMAC_SHA256, &state.certificates.get(&key)?.key_hash?);
    let tag = hmac::sign(
        &signer,
        &[&subject.to_be_bytes()[..], &[purpose as u8]].concat(),
    );
    Some(format!("{PREFIX}{key}_{}", hex(tag.as_ref())))
}

/// The key from which a token for this subject was derived.
pub(crate) fn key_of_token(
    state: &State,
    text: &str,
    subject: u128,
    purpose: Purpose,
) -> Option<CertificateId> {
    let key = text.strip_prefix(PREFIX)?.split_once('_')?.0.parse().ok()?;
    same(text, &token(state, key, subject, purpose)?).then_some(key)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_fits_one_key_one_sandbox_and_one_purpose() {
        let (mut state, key, other) = (State::new(), CertificateId(1), CertificateId(2));
        for (id, byte) in [(key, 1), (other, 2)] {
            let record = domain::Certificate {
                name: id.to_string(),
                owner: "ann".into(),
                role: domain::Role::Operator,
                created_at: 0,
                expires_at: 1,
                revoked_at: None,
                authority: [0; 32],
                key_hash: Some([byte; 32]),
                session: None,
            };
            state.certificates.insert(id, record);
        }
        let text = token(&state, key, 7, Purpose::Ports).unwrap();
        assert_eq!(key_of_token(&state, &text, 7, Purpose::Ports), Some(key));
        assert_eq!(key_of_token(&state, &text, 8, Purpose::Ports), None);
        assert_eq!(key_of_token(&state, &text, 7, Purpose::Guest), None);
        let forged = text.replace(&key.to_string(), &other.to_string());
        assert_eq!(key_of_token(&state, &forged, 7, Purpose::Ports), None);
    }
}
