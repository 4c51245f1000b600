//! The numbers of the protocol between the agent and `preload/guest_memory.c`. `build.rs` makes a C header of this
//! file, so each constant takes one line, and its value must also be valid in C.
//!
//! A process keeps its library through upgrades of the agent. So a new version only adds operations.

/// The version of this build's library.
pub const VERSION: u32 = 9;

/// The environment variable with the library's settings.
pub const VARIABLE: &str = "FP_MEMORY";
/// If this variable is set, a guest under KVM gets huge pages once it works.
pub const LATE_HUGE_PAGES_VARIABLE: &str = "FP_LATE_HUGE_PAGES";
/// The unit in which guests report free memory, pages.
pub const BLOCK_PAGES: u32 = 512;
/// The most descriptors that one request can carry (`SCM_MAX_FD`).
pub const MAX_FILES: usize = 253;
/// The file of an extent that is anonymous memory.
pub const NO_FILE: u32 = 0xffffffff;

// Operations of version 1.
pub const STATUS: u32 = 0;
pub const TAKE_STATUS: u32 = 1;
pub const MAP: u32 = 2;
pub const SEAL: u32 = 3;
/// Since version 2.
pub const OVERLAY: u32 = 4;
/// Since version 3.
pub const GET_VERSION: u32 = 5;
// Operations of version 4.
pub const POPULATE_READ: u32 = 6;
pub const POPULATE_WRITE: u32 = 7;
// Operations of version 5.
pub const SET_LIMIT: u32 = 8;
pub const LOAD_LIMIT: u32 = 9;
/// Since version 6.
pub const LEND: u32 = 10;
/// Since version 7.
pub const FREEZE_CLOCK: u32 = 11;
/// Since version 8.
pub const HAND_OVER: u32 = 12;
// Operations of version 9.
pub const SERVE_FORKS: u32 = 13;
pub const THAW: u32 = 14;

// What a [`HAND_OVER`] request can name, beside the number of a descriptor.
pub const OWN_MEMORY: u32 = 0x80000000;
pub const OWN_PAGEMAP: u32 = 0x80000001;
pub const OWN_USERFAULTFD: u32 = 0x80000002;

// The byte before each path of a [`LEND`] request.
pub const SINGLE_USE: u8 = 1;
pub const REUSABLE: u8 = 2;

// Flags in the state of a block. The library uses the flag 4 for itself.
pub const FREED: u8 = 1;
/// Removed by [`TAKE_STATUS`].
pub const NEWLY_FREED: u8 = 2;
