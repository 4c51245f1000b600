//! Decides when to delete orphans and to count the usage.

use std::{
    io,
    time::{Duration, Instant},
};

use crate::{files::orphans, volume::Volume};

pub const INTERVAL: Duration = Duration::from_secs(5);
/// Counting takes at most one in so many parts of the time.
const COUNT_SHARE: u32 = 100;

#[derive(Default)]
pub struct Upkeep {
    /// The ledger's revision in the previous round.
    revision: Option<u64>,
    next_count: Option<Instant>,
}

impl Upkeep {
    pub fn round(&mut self, volume: &Volume) -> io::Result<()> {
        let tree = &volume.tree;
        orphans::expire(tree, &|| volume.sessions.open_files())?;

        let balance = tree.ledger.balance()?;
        let is_quiet = self.revision.replace(balance.revision) == Some(balance.revision);
        let is_useful = if tree.is_host_folder() {
            tree.ledger.limits().size.is_some()
        } else {
            balance.counted.is_none() || is_quiet && !balance.is_verified()
        };

        let started = Instant::now();
        if is_useful && self.next_count.is_none_or(|time| time <= started) {
            let result = volume.recount();
            self.next_count = Some(started + started.elapsed() * COUNT_SHARE);
            result?;
        }
        Ok(())
    }
}
