//! Interfaces of the system that both hosts and clients need. Everything here works on Linux and on macOS, and without
//! `/proc`.

pub mod backoff;
pub mod compression;
pub mod files;
pub mod sys;

/// Size of a page in bytes, in hosts and in guests: 4 KiB on x86.
pub const PAGE: usize = 4096;
