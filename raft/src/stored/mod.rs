//! Storage and wire formats of commands, outcomes and states, separate from the types that the code uses.
//!
//! bincode does not support missing fields, so a released format never changes. A new format is a new module beside
//! [`v1`]. The golden files in `tests/golden` check that the old formats stay readable. Called only by
//! [`crate::codec`].

mod attachments;
mod gateway;
mod mirror;
pub mod v1;
pub mod v2;

pub use mirror::Mirror;
