//! SHA-256 as container tools write it.

use std::io::{self, Read};

use ring::digest::{Context, SHA256};

/// Start of a digest. 64 hexadecimal digits follow.
pub const PREFIX: &str = "sha256:";

/// Returns the digest of some bytes.
pub fn of(bytes: &[u8]) -> String {
    show(&ring::digest::digest(&SHA256, bytes))
}

fn show(hash: &ring::digest::Digest) -> String {
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    format!("{PREFIX}{}", digits.collect::<String>())
}

/// Computes the digest of all that is read through it.
pub(crate) struct Hashing<R> {
    inner: R,
    hash: Context,
}

impl<R: Read> Hashing<R> {
    pub(crate) fn new(inner: R) -> Self {
        let hash = Context::new(&SHA256);
        Self { inner, hash }
    }

    pub(crate) fn digest(self) -> String {
        show(&self.hash.finish())
    }
}

impl<R: Read> Read for Hashing<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        self.hash.update(&buffer[..count]);
        Ok(count)
    }
}
