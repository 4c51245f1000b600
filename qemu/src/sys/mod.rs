//! Kernel interfaces that no safe crate provides, one module for each. All `unsafe` code of this crate is here.

pub mod descriptors;
pub mod page_scan;
pub mod socket;
pub mod tsc;
pub mod uffd;
pub mod vm_read;

pub use bulk::pagemap;
