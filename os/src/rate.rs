//! Limits on bytes a second that many connections share, and that can change while they are in use. The agent, the
//! egress proxy and the switch limit the traffic of a guest with one [`Bandwidth`] that they all map.

mod bandwidth;
mod bucket;
mod limit;
mod stream;

pub use self::{bandwidth::Bandwidth, limit::RateLimit, stream::Throttled};

#[cfg(test)]
mod tests;
