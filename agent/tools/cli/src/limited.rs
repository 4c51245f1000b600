//! Reads a user's input into memory, up to a limit.

use std::{
    fs::File,
    io::{self, Read},
    path::Path,
};

/// Reads all of `from`. Fails as soon as it has more than `limit` bytes.
pub fn read(from: impl Read, limit: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    if from.take(limit + 1).read_to_end(&mut bytes)? as u64 > limit {
        let problem = format!("it is larger than {}", units::show_size(limit));
        return Err(io::Error::new(io::ErrorKind::FileTooLarge, problem));
    }
    Ok(bytes)
}

/// Reads a file, or standard input for `-`.
pub fn read_path(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    if path.as_os_str() == "-" {
        read(io::stdin(), limit)
    } else {
        read(File::open(path)?, limit)
    }
}
