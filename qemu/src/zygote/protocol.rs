//! The numbers of the protocol between the agent and `preload/zygote.c`. `build.rs` makes a C header of this file.
//!
//! A zygote ends with its agent, so the protocol has no versions.

/// The environment variable that makes a process a zygote. Its value is the path of the program.
pub const VARIABLE: &str = "FP_ZYGOTE";
/// If this variable is set, the zygote also initializes QEMU's types.
pub const TYPES_VARIABLE: &str = "FP_ZYGOTE_TYPES";

// Limits of a request.
pub const MAX_DESCRIPTORS: usize = 24;
pub const MAX_STRING_BYTES: usize = 128 * 1024;

// Flags of a request.
pub const HAS_CGROUP: u32 = 1;
pub const HUGE_PAGES: u32 = 2;
