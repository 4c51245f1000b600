//! The agent: the daemon that runs on every host of a cluster.

pub mod api;
pub mod backup;
mod blocking;
pub mod builds;
pub mod cluster;
pub mod convert;
pub mod daemon;
pub mod doctor;
pub mod errors;
pub mod foreground;
pub mod helpers;
pub mod host;
pub mod leader;
mod map_driver;
pub mod metrics;
pub mod node;
pub mod operations;
pub mod reconcile;
pub mod space;
pub mod storage;
pub mod tasks;
pub mod vms;
pub mod volumes;
