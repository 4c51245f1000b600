//! Carries out the desired state on one node: the reconciler, operations and builds, and the work of the leader.

pub mod builds;
pub mod cancellations;
pub mod copies;
pub mod leader;
pub mod node;
pub mod operations;
pub mod reconcile;
pub mod space;
