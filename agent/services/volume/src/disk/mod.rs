//! Access to the host's file system. Nothing here follows a symbolic link.

pub mod beneath;
pub mod roots;
pub mod silly_names;
pub mod state_file;
pub mod walk;
