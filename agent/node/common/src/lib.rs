//! What all parts of the daemon build on: its options, its host, its membership in the cluster, and its tasks and metrics.
//! The command line uses the options and the backups, without waiting for the rest of the daemon to compile.

pub mod backup;
pub mod blocking;
pub mod cluster;
pub mod foreground;
pub mod host;
pub mod metrics;
pub mod options;
pub mod store_contents;
pub mod tasks;
pub mod turns;
