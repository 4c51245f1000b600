//! Tests of whole volumes, in real folders.

mod files;
mod guards;
mod limit;
mod model;
mod sessions;
mod shared;
mod sockets;
mod support;
