//! The API of a node: its gRPC `services`, what their `calls` share, and the `background` work that needs the same code.
//! [`access`] decides who may call which method.

pub mod access;
mod background;
mod calls;
mod convert;
pub mod doctor;
pub mod errors;
pub mod metrics;
pub mod parts;
mod services;

pub use self::{
    background::{
        guest_requests::GuestRequests, heartbeat::Heartbeats, map_driver,
        unattended_steps::UnattendedSteps, worktrees::AbandonedWorktrees,
    },
    calls::vault,
    services::{cluster::authority, routes},
};
