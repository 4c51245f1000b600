//! Code shared by `fpguest`, the program inside a guest, and the host: the [`channel`] between their agents, and
//! copying [`files`] over the channel.

pub mod channel;
pub mod container;
pub mod devices;
pub mod files;
pub mod group;
pub mod layers;
pub mod ports;
pub mod processes;
pub mod sandbox;
pub mod shutdown;
pub mod starter;
pub mod steps;
pub mod temporary;
pub mod volume;
