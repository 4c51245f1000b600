//! SHA-256 of large amounts of data. Uses ring: on processors without SHA instructions, its assembly code is faster
//! than the portable code of sha2.

use std::{fmt, fs::File, io, os::unix::fs::FileExt as _};

use ring::digest::{Context, SHA256};

/// The hash of the bytes that were added so far.
pub struct Sha256(Context);

impl Sha256 {
    /// Returns the hash of `bytes`.
    pub fn of(bytes: &[u8]) -> [u8; 32] {
        let mut hash = Self::default();
        hash.add(bytes);
        hash.value()
    }

    /// Returns the hash of a whole file. Does not move the file's position.
    pub fn of_file(file: &File) -> io::Result<[u8; 32]> {
        Self::read(file).map(|hash| hash.value())
    }

    /// Like [`Self::of_file`], but returns the state.
    pub fn read(file: &File) -> io::Result<Self> {
        let mut hash = Self::default();
        let mut buffer = vec![0; 256 << 10];
        let mut at = 0;
        loop {
            match file.read_at(&mut buffer, at) {
                Ok(0) => return Ok(hash),
                Ok(count) => {
                    hash.add(&buffer[..count]);
                    at += count as u64;
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) => return Err(error),
            }
        }
    }

    /// Appends `bytes`.
    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    /// Returns the hash. More bytes can be added afterwards.
    pub fn value(&self) -> [u8; 32] {
        let mut value = [0; 32];
        value.copy_from_slice(self.0.clone().finish().as_ref());
        value
    }
}

impl Default for Sha256 {
    fn default() -> Self {
        Self(Context::new(&SHA256))
    }
}

impl fmt::Debug for Sha256 {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Sha256").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use sha2::Digest as _;

    use super::*;

    #[test]
    fn a_file_is_hashed_from_its_start_to_its_end() {
        for length in [0, 1, 256 << 10, 600_001] {
            let content: Vec<u8> = (0..length).map(|at: u32| (at % 251) as u8).collect();
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(&content).unwrap();
            let expected: [u8; 32] = sha2::Sha256::digest(&content).into();
            assert_eq!(Sha256::of_file(&file).unwrap(), expected);
            assert_eq!(Sha256::of(&content), expected);
        }
    }
}
