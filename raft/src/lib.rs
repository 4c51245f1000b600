//! Replicates the [`domain`]'s state through Raft, and stores it.
//!
//! - [`log`]: persistent Raft log and vote, in sled.
//! - [`consensus`]: a Raft member with proposals and linearizable reads, for any state machine.
//! - [`node`]: runs the consensus over the domain's state. The agent uses only this module.

// Unit tests share support files with the integration tests, which refer to this crate as `raft`.
#[cfg(test)]
extern crate self as raft;

mod alone;
pub mod consensus;
pub mod log;
pub mod node;
pub mod records;
pub mod types;
