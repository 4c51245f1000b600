//! Moves a volume from one server to another, with its ids, links, holes and sessions.
//!
//! Content travels first, by id, while guests work. The source then freezes, and sends the content that has changed
//! since, the names, and the sessions. The target makes each name as a hard link to the content.

pub mod export;
pub mod import;
mod item;
