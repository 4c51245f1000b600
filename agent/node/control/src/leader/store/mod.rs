//! The upkeep of the bucket: backups of the state, the deletion of garbage, and checks. The leader does it by schedule,
//! but each step is safe on any node, and on several at once.

mod check;
mod errors;
mod schedule;
mod session;

pub use self::{check::check, errors::UpkeepError, schedule::run, session::backup_now};
