//! The directory with the library and the counter. `build.rs` passes these paths to the library.

pub const IN_GUEST: &str = "/run/forkypig/reseed";
/// In a service of a Compose project. Of all its directories, only `/dev` is always in memory.
pub const IN_CONTAINER: &str = "/dev/.forkypig/reseed";
