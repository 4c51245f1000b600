//! Limits on bytes a second that many connections share, and that can change while they are in use. The agent, the
//! egress proxy and the switch limit the traffic of guests with them.

mod limit;
mod stream;

pub use self::{
    limit::RateLimit,
    stream::{Bandwidth, Throttled},
};

#[cfg(test)]
mod tests;
