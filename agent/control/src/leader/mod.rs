//! Tasks that only the leader's agent carries out.

pub mod bucket;
pub mod newcomers;
pub mod upgrade;
pub mod upkeep;
