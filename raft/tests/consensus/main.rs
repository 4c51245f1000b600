//! Tests members of the consensus and their logs, in the test's process.

// clippy does not recognize helpers of tests as test code. A panic in them is a test failure.
#![allow(clippy::unwrap_used, clippy::expect_used)]

mod disks;
mod log_end;
mod membership;
mod offline;
mod power_cut;
mod replication;
mod size;
mod support;
