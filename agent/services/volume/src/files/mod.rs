//! The file system that guests see, on top of a folder of the host. It knows nothing of clients.

pub mod content;
pub mod count;
pub mod dirty;
pub mod inode;
pub mod ledger;
pub mod listing;
pub mod names;
pub mod orphans;
mod places;
pub mod records;
pub mod search;
pub mod tree;
