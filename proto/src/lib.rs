//! Forky Pig's gRPC interfaces, generated from the `.proto` files in this crate by `deploy/generate.sh`.
//!
//! [`v1`] is the public API for clients. [`peer`] is the internal interface between agents and may change at any time.
//! The comments in the `.proto` files are the documentation of the API.

pub use forkypig::{peer::v1 as peer, v1};
pub use wording::Cause;

mod printed;
pub mod rpc;
mod secret;
pub mod wording;

/// The generated modules, nested like their packages, because generated code refers to other packages by these paths.
#[allow(clippy::all, unused_qualifications)]
mod forkypig {
    pub mod v1 {
        include!("../generated/forkypig.v1.rs");
        include!("../generated/needs.rs");
        include!("../generated/words.rs");
    }
    pub mod peer {
        pub mod v1 {
            include!("../generated/forkypig.peer.v1.rs");
        }
    }
}

/// Encoded file descriptors of all packages, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!("../generated/descriptors.bin");

/// Encoded file descriptors of the gateway's `sandbox.proto`, for E2B's clients.
pub const SANDBOX_DESCRIPTOR_SET: &[u8] = include_bytes!("../generated/sandbox.bin");

/// Start of the names of all VMs, snapshots and images that builds create for themselves.
pub const BUILD_PREFIX: &str = "fpbuild-";

/// The warning for a disk that was taken from a snapshot without the help of its guest.
pub const CACHE_MISSING: &str =
    "the disk lacks whatever the guest had only in its cache at the snapshot";

/// The values of `limit` in the details of an error, which `errors.proto` describes.
pub const LIMIT_OF_NODES: &str = "nodes";
pub const LIMIT_OF_MAXIMA: &str = "maxima";

/// The values of `cause` in the details of a `PENDING` error.
pub const CAUSE_DEADLINE: &str = "deadline";
pub const CAUSE_SHUTDOWN: &str = "shutdown";
