//! Forky Pig's gRPC interfaces, generated from the `.proto` files in this crate.
//!
//! [`v1`] is the public API for clients. [`peer`] is the internal interface between agents and may change at any time.
//! The comments in the `.proto` files are the documentation of the API.

pub use cause::Cause;
pub use forkypig::{peer::v1 as peer, v1};

mod cause;
mod printed;
pub mod rpc;
mod secret;

/// The generated modules, nested like their packages, because generated code refers to other packages by these paths.
#[allow(clippy::all, unused_qualifications)]
mod forkypig {
    pub mod v1 {
        tonic::include_proto!("forkypig.v1");
        include!(concat!(env!("OUT_DIR"), "/words.rs"));
    }
    pub mod peer {
        pub mod v1 {
            tonic::include_proto!("forkypig.peer.v1");
        }
    }
}

/// Encoded file descriptors of all packages, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Start of the names of all VMs, snapshots and images that builds create for themselves.
pub const BUILD_PREFIX: &str = "fpbuild-";
