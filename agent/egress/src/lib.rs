//! The egress proxy: the process `fpagent egress-proxy`, one for each node.
//!
//! QEMU processes run in a network namespace without links. The library that is preloaded into them turns each socket
//! of QEMU's user-mode network into a Unix socket to this proxy ([`request`]). The kernel says which process is at the
//! other end, the agent says what that process may reach ([`control`]), and the proxy connects on its behalf. It runs
//! as a user of its own, and outlives the agent.

pub mod control;
mod datagram;
pub mod dns;
mod http;
mod journal;
mod names;
pub mod opening;
mod protocol;
mod proxy;
mod relay;
pub mod request;
pub mod resolver;
pub mod serve;
pub mod socks;
mod target;
mod tcp;
pub mod tls;
pub mod upstream;
mod vm;
