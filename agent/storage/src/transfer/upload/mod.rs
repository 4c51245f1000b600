//! Uploads this node's images and snapshots to the bucket, in the background.

mod backlog;
mod errors;
mod job;
mod plan;
mod put;
mod status;
mod uploader;

pub use self::{
    status::{UploadStatus, Uploads},
    uploader::run_uploads,
};
