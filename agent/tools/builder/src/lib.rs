//! The build engine. It is a client of the public API, and writes its progress to standard error.
//!
//! Its front ends are [`dockerfile`], [`compose`], and `template` for builds on a node. All run their work as cached
//! [`steps`]. docs/internals/containers.md has the design. [`snapshots`] moves the results between clusters.

mod base;
pub mod cluster;
pub mod compose;
mod copy;
pub mod dockerfile;
pub mod import;
pub mod machine;
pub mod pull;
pub mod snapshots;
pub mod steps;
mod template;
pub mod tiny;
pub mod upload;
pub mod work;
pub mod worker;
