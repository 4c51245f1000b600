//! The PCI devices of this host.

pub mod binding;
pub mod inventory;
mod names;
mod reporting;

pub use self::reporting::report;
