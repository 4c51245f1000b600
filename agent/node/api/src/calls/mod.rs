//! What the calls of several services share.

pub mod call;
pub mod carry;
pub mod cluster_access;
pub mod completion;
pub mod coordinator;
pub mod disk_space;
pub mod follow;
pub mod lists;
pub mod steps;
pub mod subjects;
pub mod vault;
