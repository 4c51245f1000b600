//! Tasks that only the leader's agent carries out.

mod dead_nodes;
pub mod newcomers;
pub mod store;
pub mod upgrade;
pub mod upkeep;
