//! Encrypts a secret for the one process in a guest that has asked for it.
//!
//! A guest's kernel does not wipe the buffers of the channel and of sockets, nor the pages of a process that has ended.
//! Whatever passes through them can be found in later snapshots and forks. So each side makes a key pair for one request
//! (X25519), and only the public keys and the encrypted value travel. The asking process wipes its private key and the
//! value, after which the rest is useless.
//!
//! There is no authentication, because the channel has no third party. The cipher is BLAKE3's output stream.

use std::hint::black_box;

use curve25519_dalek::MontgomeryPoint;
#[cfg(target_os = "linux")]
use rustix::rand::{GetRandomFlags, getrandom};
use zeroize::{Zeroize as _, Zeroizing};

use super::message::EncryptedSecret;

/// How much of the stack the key exchange may have used, in words.
const STACK_WORDS: usize = 8 << 10;

/// The guest's key pair for one request. The private key is on the heap, so that a move leaves no copy.
pub struct OneTimeKey(Box<Zeroizing<[u8; 32]>>);

impl OneTimeKey {
    #[cfg(target_os = "linux")]
    pub fn generate() -> std::io::Result<Self> {
        let mut key = Box::new(Zeroizing::new([0; 32]));
        // The kernel never cuts a request of this size short.
        getrandom(&mut key[..], GetRandomFlags::empty())?;
        Ok(Self(key))
    }

    pub fn public_key(&self) -> Vec<u8> {
        let public_key = public_key(&self.0);
        wipe_stack();
        public_key
    }

    /// Returns `None` if the host's public key is malformed.
    pub fn decrypt(self, secret: &EncryptedSecret) -> Option<Zeroizing<Vec<u8>>> {
        let value = apply_cipher(&self.0, &secret.public_key, &secret.value);
        wipe_stack();
        value.map(Zeroizing::new)
    }
}

/// Encrypts a value for the owner of `guest_key`. `private_key` must be random, and is for this call only. Returns `None` if
/// `guest_key` is malformed.
pub fn encrypt(private_key: &[u8; 32], guest_key: &[u8], value: &[u8]) -> Option<EncryptedSecret> {
    Some(EncryptedSecret {
        value: apply_cipher(private_key, guest_key, value)?,
        public_key: public_key(private_key),
    })
}

#[inline(never)]
fn public_key(private_key: &[u8; 32]) -> Vec<u8> {
    MontgomeryPoint::mul_base_clamped(*private_key).0.to_vec()
}

/// Encrypts or decrypts `input`.
#[inline(never)]
fn apply_cipher(private_key: &[u8; 32], public_key: &[u8], input: &[u8]) -> Option<Vec<u8>> {
    let shared = MontgomeryPoint(public_key.try_into().ok()?).mul_clamped(*private_key);
    let mut output = vec![0; input.len()];
    blake3::Hasher::new_derive_key("forkypig secret for a guest")
        .update(shared.as_bytes())
        .finalize_xof()
        .fill(&mut output);

    // One byte at a time: the kernel saves vector registers in memory that nothing wipes.
    for (output, input) in output.iter_mut().zip(input) {
        *output ^= black_box(*input);
    }
    Some(output)
}

/// Overwrites the copies of keys that the caller's earlier calls have left below its frame.
#[inline(never)]
fn wipe_stack() {
    [0_u64; STACK_WORDS].zeroize();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_key_of_the_request_decrypts_its_answer() {
        let value = b"open sesame".repeat(100);
        let key = OneTimeKey::generate().unwrap();
        let secret = encrypt(&[7; 32], &key.public_key(), &value).unwrap();
        assert!(!secret.value.windows(6).any(|part| part == b"sesame"));

        let other = OneTimeKey::generate().unwrap();
        assert_ne!(*other.decrypt(&secret).unwrap(), value);
        assert_eq!(*key.decrypt(&secret).unwrap(), value);
        assert_eq!(encrypt(&[7; 32], &[9; 31], &value), None);
    }
}
