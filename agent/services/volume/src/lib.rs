//! The server of one volume: a confined process that speaks [`guest::volume`] with guests, and [`control`] with agents.
//!
//! Whatever must outlast a connection is in the volume's folder. So a server can be killed at any time, and several
//! servers can share a folder. docs/internals/volumes.md describes the folder and gives the reasons.

pub mod client;
mod confine;
mod connection;
pub mod control;
mod disk;
mod files;
mod server;
mod sessions;
#[cfg(test)]
mod tests;
mod transfer;
mod volume;
mod wire;

pub use self::{
    connection::Connection, disk::walk::remove, files::orphans::has_orphans, server::run,
    volume::Volume,
};
