//! The encrypted objects of a cluster, in an S3 bucket or in a folder that all nodes mount. The agent and
//! `fpagent store restore` use this crate. It does not know what the objects contain.

mod backend;
mod credentials;
mod errors;
mod key;
mod objects;
mod owner;
mod s3;
mod secrets;
#[cfg(test)]
mod tests;
mod transport;

pub use self::{
    backend::{Listed, check_location, clusters},
    credentials::Credentials,
    errors::BucketError,
    key::{ENCRYPTION_OVERHEAD, Key},
    objects::Objects,
    secrets::Secrets,
};
