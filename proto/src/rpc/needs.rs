//! Keeps a request from an agent that would ignore one of its fields. `options.proto` declares what a field needs.

use std::{fmt::Debug, pin::Pin};

use tonic::Status;

/// A field of a request that is set, and the feature of the agents that know it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Need {
    pub field: &'static str,
    pub feature: &'static str,
}

/// For the generated code.
pub fn is_set<T: Default + PartialEq>(field: &T) -> bool {
    *field != T::default()
}

/// Is asked before a request with needs is sent. For a stream, that is its first message.
pub trait FeatureCheck: Debug + Send + Sync {
    fn require(&self, need: Need) -> Pin<Box<dyn Future<Output = Result<(), Status>> + Send + '_>>;
}
