//! Trust between nodes, users and clients: the cluster's certificate authority, a node's identity on disk, join tokens,
//! and mutual TLS.
//!
//! `fpagent init` and `fpagent join` write the files, the daemon serves with them, and the client connects with them.

pub mod audit;
pub mod authority;
pub mod encryption;
pub mod identity;
pub mod renewal;
pub mod replacement;
#[cfg(any(test, feature = "test-util"))]
pub mod test_util;
pub mod tls;
pub mod token;

pub use credentials::{TokenError, TrustError, files, names};

/// The name of the audit log in the data directory. Its rotated files begin with this name too.
const AUDIT_LOG: &str = "audit.log";

/// Invalid content in the stored form of a node's identity or of an authority's replacement.
#[derive(Debug, thiserror::Error)]
pub enum ContentError {
    /// The text is not the expected JSON.
    #[error(transparent)]
    Json(#[from] serde_json::Error),
    /// The format has an unknown version.
    #[error("version {0} is not supported: use the version of fpagent that wrote the file")]
    Version(u32),
    /// The field with this name holds an invalid id.
    #[error("{0} is not a ULID")]
    NotUlid(&'static str, #[source] ulid::DecodeError),
    /// A name or an address is malformed.
    #[error(transparent)]
    Name(#[from] names::NameError),
    /// A binary field is not Base64.
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    /// The hash of a node's key has the wrong length.
    #[error("a key's hash does not have 32 bytes")]
    KeyHash,
    /// A certificate is invalid.
    #[error(transparent)]
    Certificate(#[from] TrustError),
}
