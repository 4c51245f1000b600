//! Connects the generated clients and servers to tonic.
//!
//! tonic's framing, bodies and futures are generic over a call's messages and its transport. With the stubs of
//! `tonic-build`, they are compiled again for each call, in each crate that makes it. Here
//! tonic sees only boxed messages, bytes and one boxed transport. Only received streams keep their type.

pub(crate) mod client;
pub(crate) mod codec;
mod needs;
pub(crate) mod server;

pub use self::{
    codec::Reply,
    needs::{FeatureCheck, Need, is_set},
    server::Answers,
};
