//! The cluster's desired state, replicated through Raft.
//!
//! - [`state`]: data model, commands and their application. Pure.
//! - `layout` and [`codec`]: encoding for disk and network.
//! - [`version`] and [`features`]: what agents of different releases may write.
//! - [`log`]: persistent Raft log and vote, in sled.
//! - [`consensus`]: a Raft member with proposals and linearizable reads, for any state machine.
//! - [`node`]: combines [`consensus`] and [`state`]. The agent uses only this module.
//! - [`ticks`]: the schedule that the periodic tasks of a process share.

// Unit tests share support files with the integration tests, which refer to this crate as `raft`.
#[cfg(test)]
extern crate self as raft;

mod alone;
pub mod codec;
pub mod consensus;
pub mod features;
mod layout;
pub mod log;
pub mod node;
pub mod records;
pub mod state;
pub mod ticks;
pub mod types;
pub mod version;
