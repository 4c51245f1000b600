//! The formats of disk files and of a snapshot's memory. The fork engine uses them, and so do clients, which check a disk
//! before its upload and an archive before its push.

pub mod disk;
pub mod memory_map;
pub mod names;
pub mod page_set;
pub mod sizes;
