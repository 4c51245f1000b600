//! A client of the API: connects to agents, repeats calls that failed, and classifies failures. Also contains the
//! engine of maps. The commands of `fpagent` use this crate, and the daemon, which runs the maps that were left to the
//! cluster.

pub mod bisect;
mod calls;
mod compatibility;
pub mod diff;
pub mod exec;
pub mod failure;
pub mod forward;
pub mod gateway;
pub mod installed;
pub mod map;
pub mod progress;
pub mod pulled;
pub mod reach;
pub mod retry;
pub mod throwaway;
