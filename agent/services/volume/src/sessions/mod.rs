//! What the server keeps for its clients: locks, open files, replies and leases.

pub mod host_locks;
pub mod leases;
pub mod locks;
pub mod open_files;
pub mod ranges;
pub mod registry;
pub mod replies;
