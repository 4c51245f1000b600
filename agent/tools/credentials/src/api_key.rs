//! API keys: their form and their hash.

use std::io;

use ring::{digest, rand};

/// The beginning of every key and token.
pub const PREFIX: &str = "fp_";
/// Replaces [`PREFIX`] for those of E2B's clients that check the form of a key.
const E2B_PREFIX: &str = "e2b_";
/// Number of hexadecimal digits of a key. E2B's own keys have fewer.
const DIGITS: usize = 64;

/// True for a key in either spelling, and for a token. Such texts are kept from guests.
pub fn is_credential(text: &str) -> bool {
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
pub fn key_hash(key: &str) -> [u8; 32] {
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

pub fn hex(bytes: &[u8]) -> String {
    bytes
        .iter()
        .flat_map(|byte| [byte >> 4, byte & 15])
        .filter_map(|digit| char::from_digit(digit.into(), 16))
        .collect()
}

/// Compares two secrets. The time that this takes reveals nothing about them.
pub fn same(one: &str, other: &str) -> bool {
    sha256(one.as_bytes()) == sha256(other.as_bytes())
}
