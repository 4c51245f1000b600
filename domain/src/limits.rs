//! Limits for the share of the replicated state that maps and checkpoints may occupy.

use crate::model::{Map, MapJob};

/// Maximum number of checkpoints that all VMs keep together. Beyond it, those of the VMs with the most are thinned.
/// The unit tests exceed a lower one.
pub const MAX_CHECKPOINTS: i64 = if cfg!(test) { 100 } else { 1 << 18 };

/// Maximum number of items of a map.
pub const MAP_ITEMS: u32 = 10_000;
/// Maximum stored size of each output (stdout, stderr) of an item, in bytes.
pub const MAP_ITEM_OUTPUT: usize = 64 << 10;
/// Maximum stored size of each output of the reduce program, in bytes.
pub const MAP_REDUCED_OUTPUT: usize = 256 << 10;
/// Maximum stored size of all items' outputs of a map, in bytes.
pub const MAP_OUTPUT: u64 = 4 << 20;
/// Maximum size of a map's job (program and items' input), in bytes.
pub const MAP_JOB: u64 = 512 << 10;
/// Maximum number of maps of an owner, including ended ones.
pub const MAPS_OF_OWNER: u64 = 100;
/// Maximum size of an owner's maps, in bytes.
pub const MAPS_BYTES_OF_OWNER: u64 = 32 << 20;
/// Maximum size of all maps together, in bytes.
pub const MAPS_BYTES: u64 = 64 << 20;

/// Estimated overhead of a map or result record, in bytes.
const RECORD: u64 = 256;
/// Maximum size of a result's text fields, in bytes.
const TEXTS: u64 = 512;

/// The largest size that a map with this job can reach, in bytes.
pub(super) fn most_of(job: &MapJob) -> u64 {
    let count = u64::from(job.count);
    let reduced = job.reduce.as_ref().map_or(0, |_| MAP_REDUCED_OUTPUT as u64);
    let outputs = (count * 2 * MAP_ITEM_OUTPUT as u64).min(MAP_OUTPUT);
    RECORD + job.bytes() + outputs + 2 * reduced + (count + 1) * (RECORD + TEXTS)
}

impl Map {
    /// The map's size in bytes. For a running map, the largest size that it can reach.
    pub fn reserved_bytes(&self) -> u64 {
        if self.is_running() {
            return most_of(&self.job);
        }
        let reduced = self.reduced.as_ref().map_or(0, |one| one.output_bytes());
        let results = self.results.len() as u64 + 1;
        RECORD + self.job.bytes() + self.output_bytes + reduced + results * (RECORD + TEXTS)
    }
}
