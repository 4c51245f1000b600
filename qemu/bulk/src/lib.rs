//! The fork engine's loops over every page of a guest's memory, or every pixel of its screen.
//!
//! They have their own crate so that development builds can optimize them without optimizing the whole engine. Keep generic
//! functions off hot paths: they are compiled in the caller's crate, at its optimization level.

pub mod pagemap;
pub mod pixels;
