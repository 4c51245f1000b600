//! The HTTP gateway of `fpagent run --http`: the web console, the API as JSON, MCP, E2B's API, and web addresses of ports.
//!
//! The gateway is a client of its own agent. It changes nothing and reaches no guest except through calls of the API
//! with the rights of a key, so the agent's access table and audit log apply. It reads the replicated state directly,
//! and stores nothing: every node can answer every request. See docs/internals/gateway.md.

mod admission;
mod agent;
mod answer;
mod body;
mod caller;
mod connect;
mod console;
mod digests;
mod draining;
mod e2b;
pub mod fuzzing;
mod limits;
pub mod openapi;
mod options;
mod ports;
mod route;
mod sandbox;
mod server;
mod tls;
mod token;
mod tunnel;

use credentials::api_key as secret;

pub use self::{
    agent::Agent,
    limits::QUEUE_MS,
    options::{Options, StartError},
    sandbox::sandbox_message,
    server::{Running, start},
};
