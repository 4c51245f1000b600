//! What the commands of this crate print.

pub mod recovery;
pub mod store_restore;
