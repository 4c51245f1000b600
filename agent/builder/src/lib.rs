//! The build engine. It is a client of the public API, and writes its progress to standard error.
//!
//! It has two front ends: [`dockerfile`] for `fpagent image build`, and `template` for builds on a node. Both run their
//! work as cached [`steps`]. docs/internals/containers.md has the design. [`snapshots`] moves the results between
//! clusters.

mod base;
pub mod cluster;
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
