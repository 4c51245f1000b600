//! Recognizes and checks disk files.

pub mod complete;
mod errors;
pub mod format;
pub mod partitions;
