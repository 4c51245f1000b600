//! SHA-256 as container tools write it.

use std::io::{self, Read};

use ring::digest::{Context, SHA256, SHA512};

/// Start of a digest. 64 hexadecimal digits follow.
pub const PREFIX: &str = "sha256:";
const SHA512_PREFIX: &str = "sha512:";

/// Returns the digest of some bytes.
pub fn of(bytes: &[u8]) -> String {
    show(&ring::digest::digest(&SHA256, bytes))
}

/// Returns the digest of all that `content` yields.
pub(crate) fn of_reader(content: impl Read) -> io::Result<String> {
    let mut content = Hashing::new(content);
    io::copy(
        &mut io::BufReader::with_capacity(1 << 17, &mut content),
        &mut io::sink(),
    )?;
    Ok(content.digest())
}

/// Returns the digits of a digest.
pub fn digits(digest: &str) -> &str {
    digest.trim_start_matches(PREFIX)
}

/// True if the content has this digest, which may also be one of SHA-512.
pub(crate) fn matches(digest: &str, content: impl Read) -> io::Result<bool> {
    let algorithm = if digest.starts_with(SHA512_PREFIX) {
        &SHA512
    } else {
        &SHA256
    };
    let mut content = Hashing {
        inner: content,
        hash: Context::new(algorithm),
    };
    io::copy(&mut content, &mut io::sink())?;
    Ok(content.digest() == digest)
}

fn show(hash: &ring::digest::Digest) -> String {
    let prefix = if *hash.algorithm() == SHA512 {
        SHA512_PREFIX
    } else {
        PREFIX
    };
    let digits = hash.as_ref().iter().map(|byte| format!("{byte:02x}"));
    format!("{prefix}{}", digits.collect::<String>())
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
