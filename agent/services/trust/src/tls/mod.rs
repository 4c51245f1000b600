//! Mutual TLS 1.3 between agents and for clients, and plain connections over the local Unix socket.
//!
//! - [`server`] identifies peers.
//! - [`own`] holds the certificate that a node shows.
//! - [`accept`] turns listeners into streams of connections with known peers.
//! - [`connect`] creates channels to agents.
//! - [`within`] creates an agent's channels to itself.

pub mod accept;
pub mod client;
pub mod own;
pub mod server;
mod signatures;
pub mod trusted;
pub mod within;

pub use credentials::connect;
use credentials::tls::{ALPN_HTTP2, provider};

use crate::names::node_of_server_name;
pub use crate::names::{AGENT_SERVER_NAME, node_server_name};

/// HTTP/2 as well, for a connection that carries much data.
const ALPN_BULK: &[u8] = b"forkypig-bulk";

#[cfg(test)]
mod tests;
