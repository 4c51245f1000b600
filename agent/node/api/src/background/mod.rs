//! Work that runs without a caller, but uses the same code as the calls. The daemon starts these tasks.

pub mod guest_requests;
pub mod heartbeat;
pub mod map_driver;
pub mod unattended_steps;
pub mod worktrees;
