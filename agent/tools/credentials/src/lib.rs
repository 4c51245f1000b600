//! What both ends of a connection need: certificates and keys in files, API keys, names, and channels to agents.
//!
//! Clients use only this crate. The crate `trust` adds the side of nodes: the authority, identities and the TLS server.

pub mod api_key;
pub mod certificate;
pub mod connect;
mod errors;
pub mod files;
pub mod keys;
pub mod names;
pub mod tls;

pub use self::errors::{TokenError, TrustError};
