//! A Raft member: openraft with the log in [`crate::log`], a state machine, and gRPC between the members.
//!
//! Knows the replicated state only through the trait [`App`]. [`start`] returns a [`Handle`] for proposals and
//! linearizable reads from any node, with the published state and the gRPC service for other members.

mod app;
mod core;
mod elections;
mod errors;
mod handle;
mod health;
mod machine;
mod membership;
mod network;
mod node;
mod notices;
pub mod offline;
mod pace;
mod peers;
mod proposals;
mod reads;
mod replica;
mod service;
mod snapshots;
#[cfg(test)]
mod store_tests;
mod voters;
pub mod wire;

pub use self::{
    app::{App, AppError, Member, Members},
    errors::{BeginError, InitializeError, ProposeError, StartError, Unavailable},
    handle::{Handle, Leading, Proposed},
    health::Status,
    node::{AWAY, Config, start, start_on},
    peers::{DialError, Dialer},
    service::{Caller, Service},
    snapshots::SnapshotError,
};
