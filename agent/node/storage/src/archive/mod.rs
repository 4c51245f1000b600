//! Snapshots as archives (crate `archive`): reads their files for an [`export`], and collects those of an import in a
//! [`staging`] folder.

pub mod export;
pub mod keys;
pub mod staging;
