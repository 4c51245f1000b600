//! The egress proxy: the process `fpagent egress-proxy`, one for each node.
//!
//! QEMU processes run in a network namespace without links. The agent gives the proxy a socket with the frames of each
//! guest's network card, and says what the guest may reach ([`control`]). The crate `netstack` turns the frames into
//! connections and datagrams, and the proxy connects on the guest's behalf. It runs as a user of its own, and outlives
//! the agent.

pub mod control;
mod datagram;
pub mod dns;
mod guest_port;
mod guest_stream;
mod http;
mod journal;
mod link;
mod names;
pub mod opening;
mod proxy;
mod relay;
pub mod resolver;
pub mod serve;
mod server_stream;
pub mod socks;
mod target;
mod tcp;
pub mod tls;
pub mod upstream;
mod vm;
