//! Carries out operations on the node of their VM: captures and forks, and resets, suspensions and moves of VMs.
//!
//! [`Operations::start`] starts every operation, once it is committed in the replicated state. Each kind has a file of
//! its own, whose `run` lists its phases. `job`, `capture`, `children` and `start` have the steps that they share.
//!
//! Some work can be done before the commit: flushing the disk, copying memory, starting processes. The node that
//! received the request announces the operation for this purpose ([`Operations::prepare`]). The guest is stopped only
//! after the commit.

mod boot_disk;
mod capture;
mod children;
mod claim;
mod fork;
mod group_fork;
mod inbox;
mod job;
mod move_source;
mod move_target;
mod phases;
mod prepare;
mod reset;
mod resume;
mod runner;
mod snapshot;
mod start;
mod suspend;

pub use self::{
    inbox::{Arrival, Delivery},
    job::{LONGEST_QUEUE, Services},
    prepare::{ExpectedChildren, Parent},
    runner::Operations,
};
