//! Models of what is outside an agent.

pub mod disk;
pub mod guest;
pub mod log;
pub mod machine;
pub mod network;
pub mod processes;
pub mod store;
pub mod task;
pub mod watchdog;
