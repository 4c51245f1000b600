//! Compares a file with the checksum that its publisher lists.

use std::{
    fs::File,
    io::{self, Read as _},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use builder::upload::LocalFile;
use client::{failure::Failure, progress::Progress};
use sha2::{Digest as _, Sha256};
use tokio::task::spawn_blocking;

/// Returns the SHA-256 of a file.
pub(super) async fn of(file: &LocalFile) -> Result<[u8; 32], Failure> {
    let shown = file.path().display();
    let progress = Progress::bytes(format!("checking {shown}"), file.size);
    let read = Arc::new(AtomicU64::new(0));
    let path = file.path().to_owned();
    let count = Arc::clone(&read);
    let mut hash = spawn_blocking(move || hash(&mut File::open(path)?, &count));

    let mut tick = tokio::time::interval(Duration::from_millis(100));
    let found = loop {
        tokio::select! {
            found = &mut hash => break found.map_err(io::Error::other).flatten(),
            _ = tick.tick() => progress.at(read.load(Ordering::Relaxed)),
        }
    };
    found.map_err(|error| Failure::refused(format!("{shown} cannot be read: {error}"), ""))
}

/// Fails if the SHA-256 of a file is not `expected`.
pub(super) async fn check(file: &LocalFile, expected: [u8; 32]) -> Result<(), Failure> {
    let shown = file.path().display();
    let found = of(file).await?;
    if found == expected {
        return Ok(());
    }

    Err(Failure::refused(
        format!(
            "{shown} has the SHA-256 {}, not {}",
            hex(found),
            hex(expected)
        ),
        "download it again, or check that the checksum belongs to this file",
    ))
}

pub(super) fn hex(hash: [u8; 32]) -> String {
    hash.iter().map(|byte| format!("{byte:02x}")).collect()
}

fn hash(file: &mut File, count: &AtomicU64) -> io::Result<[u8; 32]> {
    let mut hash = Sha256::new();
    let mut buffer = vec![0; 1 << 20];
    loop {
        match file.read(&mut buffer)? {
            0 => return Ok(hash.finalize().into()),
            read => {
                hash.update(&buffer[..read]);
                count.fetch_add(read as u64, Ordering::Relaxed);
            }
        }
    }
}
