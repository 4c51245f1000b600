//! Processes beside the agent. Guests depend on them, so they keep running while the agent restarts.

pub mod egress_proxy;
pub mod fence;
pub mod lazy_files;
pub mod log;
pub mod supervisor;
pub mod switch;
pub mod volume_server;
