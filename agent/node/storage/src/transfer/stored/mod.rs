//! The format of a file in the bucket: an encrypted [part](super::pack) for each block with data, in chunks of a few MiB,
//! and an index. `docs/internals/store.md` describes it.

mod check;
mod index;
mod read;
#[cfg(test)]
mod tests;
mod write;

pub use self::{
    check::{Depth, check_upload},
    index::{BLOCK, StoredError},
    read::{Run, StoredFile},
    write::{Limits, Object, Writer},
};
