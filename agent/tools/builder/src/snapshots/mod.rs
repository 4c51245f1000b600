//! Moves snapshots out of a cluster and into one: the [`calls`] that stream archives, and archives in a [`registry`].

mod artifact;
pub mod calls;
pub mod registry;
