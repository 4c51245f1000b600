//! Clusters for tests. The members run in the test's process, have their logs on disk, and communicate over gRPC on the
//! loopback interface.

pub mod app;
pub mod cluster;
pub mod device;
#[expect(dead_code, reason = "the unit tests of the log use the rest")]
pub mod disk;
