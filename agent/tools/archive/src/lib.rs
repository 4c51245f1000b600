//! The format in which snapshots leave a cluster. docs/internals/archive.md defines it.
//!
//! An archive is a sequence of [`record`]s: a [`manifest`], the [`part`]s of the snapshot's files, and an end. All
//! readers here take hostile input.

mod errors;
pub mod manifest;
pub mod part;
pub mod record;

pub use self::errors::BadArchive;

#[cfg(test)]
mod tests;
