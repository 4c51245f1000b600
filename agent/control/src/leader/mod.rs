//! Tasks that only the leader's agent carries out.

pub mod bucket;
mod dead_nodes;
pub mod newcomers;
pub mod upgrade;
pub mod upkeep;
