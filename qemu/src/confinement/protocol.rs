//! The constants that the agent shares with `preload/confinement.c` and `preload/system_calls.c`. `build.rs` makes a C
//! header of this file, so each constant takes one line, and its value must also be valid in C.

/// An argument that only the library accepts. Without the library, QEMU ends instead of running with the agent's user.
pub const MARKER: &str = "--needs-forkypig-library";

/// The environment variable with the settings: the user id, the group id, the limit for the size of files, the
/// descriptor of the mount namespace or -1, the descriptor with the first loans, and further allowed system calls.
pub const SETTINGS_VARIABLE: &str = "FP_CONFINEMENT";
/// If this variable is set, the process hands its descriptors over to the agent on request.
pub const HAND_OVER_VARIABLE: &str = "FP_HAND_OVER";
/// If this variable is set, the process may become a fork server.
pub const COPYABLE_VARIABLE: &str = "FP_COPYABLE";
/// The user id of a process that keeps the agent's user.
pub const SAME_USER: u32 = 0xffffffff;

/// The line of QEMU's log about a refused system call, up to the call's name.
pub const REFUSAL_PREFIX: &str = "forkypig: refused the system call ";
