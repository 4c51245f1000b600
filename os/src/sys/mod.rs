//! Kernel interfaces that no safe crate provides, one module for each. All `unsafe` code of this crate is here.

pub mod boot_clock;
pub mod cpuid;
pub mod file_handle;
pub mod icmp_errors;
pub mod range_lock;
pub mod readiness;
pub mod seccomp;
pub mod shared_words;
pub mod spawn;
pub mod write_back;
pub mod writers;

pub use portable::sys::loopback;
