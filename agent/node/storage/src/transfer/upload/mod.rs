//! Uploads images and snapshots to the bucket. `control::copies` decides which, and when.

mod errors;
mod files;
mod job;
mod put;
mod status;
mod uploader;

pub use self::status::{UploadStatus, Uploads};
