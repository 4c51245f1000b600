//! The protocol between a volume's server and its clients.
//!
//! A connection carries [`frame`]s: [`Request`]s to the server, and one [`Reply`] for each. The first request is a
//! [`Hello`]. Clients send requests without waiting for replies. The server carries them out and answers them in order.
//!
//! After a new connection, a client repeats its unanswered requests under their ids. The server keeps the replies to
//! [changes](Operation::is_change), so that each happens once. Clients check the permissions of users themselves.

pub mod frame;
pub mod port;
mod reply;
mod request;

use std::os::fd::AsFd;

pub use self::{reply::*, request::*};

/// A rename of a file with this suffix fails with `EBUSY` if it would replace an open file. `replace-file.sh` uses it, too.
pub const SWAP_SUFFIX: &str = ".fpswap.fpcp-part";
/// The unit in which a guest's kernel caches files, and writes their mappings.
pub const PAGE_BYTES: usize = 4096;

/// A short page counts as filled with zeros, so that a longer file does not change its checksum.
pub fn page_checksum(page: &[u8]) -> u32 {
    let mut hasher = crc32fast::Hasher::new();
    hasher.update(page);
    hasher.update(&[0; PAGE_BYTES][page.len().min(PAGE_BYTES)..]);
    hasher.finalize()
}

/// Waits until the writes to a file have arrived, if it is in a volume. Otherwise only close(2) would report a full
/// volume, and Rust ignores its result.
#[cfg(target_os = "linux")]
pub fn confirm_writes(file: impl AsFd) -> rustix::io::Result<()> {
    if rustix::fs::fstatfs(&file)?.f_type == libc::FUSE_SUPER_MAGIC {
        rustix::fs::fdatasync(file)?;
    }
    Ok(())
}

/// Only Linux mounts volumes.
#[cfg(not(target_os = "linux"))]
pub fn confirm_writes(_file: impl AsFd) -> rustix::io::Result<()> {
    Ok(())
}
