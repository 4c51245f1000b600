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

use rustix::fs::{fdatasync, fstatfs};

pub use self::{reply::*, request::*};

/// Waits until the writes to a file have arrived, if it is in a volume. Otherwise only close(2) would report a full
/// volume, and Rust ignores its result.
pub fn confirm_writes(file: impl AsFd) -> rustix::io::Result<()> {
    if fstatfs(&file)?.f_type == libc::FUSE_SUPER_MAGIC {
        fdatasync(file)?;
    }
    Ok(())
}
