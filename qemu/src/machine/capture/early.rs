//! Creates the base of a machine that was booted on anonymous memory, while its guest is quiet. The first capture then
//! copies only what was written since, as later captures do.
//!
//! The machine's owner waits for [`Machine::happened`] and then calls [`Machine::copy_early`], which copies a part. So
//! the owner can carry out commands in between. A capture that begins meanwhile discards the unfinished base.

mod steps;

use std::{fs::File, io, ops::Range, sync::Arc, time::Duration};

use os::{PAGE, sys::write_back::write_back};
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use super::{
    CaptureError,
    draft::{FLAT_STREAM_PAGES, copy_pages},
    memory, write,
};
use crate::{
    bases::Bases,
    memory::{Delta, Memory},
    memory_map::MemoryMap,
    page_set::{PageSet, page_count},
    record::VmRecord,
    sparse,
};

/// A guest must grow by this much at least to get another base, bytes.
const NEW_BASE_BYTES: u64 = (FLAT_STREAM_PAGES * PAGE) as u64;
/// Pages copied per step: 16 MiB.
const STEP_PAGES: u32 = 4096;
/// The base is complete when at most this many pages were written during the last round.
const FEW_PAGES: usize = 512;
/// Maximum number of rounds. Pages that were written in the last one belong to the next stream.
const MAX_ROUNDS: u32 = 4;
/// Time until the first look at a machine, and the time over which its guest must be quiet.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum time between two looks at a machine that needs no base.
const LONGEST: Duration = Duration::from_secs(60);
/// The part of one processor that the process of a quiet guest uses at most.
const QUIET: f64 = 0.25;
/// A base may take this part of the free disk space.
const PART_OF_DISK: u64 = 8;

/// Settings for creating bases early.
#[derive(Debug, Clone)]
pub struct EarlyBases {
    /// Limits how many machines of a node copy their memory at the same time.
    turns: Arc<Semaphore>,
    /// Disk space that must stay free, bytes.
    reserve: u64,
    /// Time until the first look at a machine, and the time over which its guest must be quiet.
    inspect: Duration,
    /// The part of one processor that the process of a quiet guest uses at most.
    quiet: f64,
}

impl EarlyBases {
    /// Allows bases that leave `reserve` bytes of disk space free.
    pub fn new(reserve: u64) -> Self {
        Self {
            turns: Arc::new(Semaphore::new(1)),
            reserve,
            inspect: POLL_INTERVAL,
            quiet: QUIET,
        }
    }

    /// Does not wait until guests are quiet.
    pub fn at_once(self) -> Self {
        Self {
            inspect: Duration::from_millis(10),
            quiet: f64::INFINITY,
            ..self
        }
    }
}

/// State of a machine's early base.
#[derive(Debug)]
pub(crate) struct Early {
    phase: Phase,
    /// Time of the next look at the machine.
    pub(crate) look_at: Instant,
    interval: Duration,
    last: (Instant, Duration),
    /// Memory of the process when its newest base was created, bytes. `None` if it must be determined again.
    covered: Option<u64>,
    /// The map of the newest base, as long as no snapshot has used it.
    map: Option<MemoryMap>,
}

#[derive(Debug)]
enum Phase {
    /// The machine never needs an early base.
    Off,
    Watching,
    /// Waits for its turn.
    Waiting,
    Copying(Copying),
}

/// An unfinished base. Its file has no name yet, so it disappears if it is not finished.
#[derive(Debug)]
struct Copying {
    _turn: OwnedSemaphorePermit,
    file: Option<File>,
    left: Vec<Range<u32>>,
    round: u32,
}

impl Early {
    /// `settings` is `None` if the node creates no early bases.
    pub(crate) fn new(settings: Option<&EarlyBases>, record: &VmRecord) -> Self {
        let needs_none =
            record.base.is_some() || record.captured.is_some() || record.has_shared_memory;
        let settings = settings.filter(|_| !needs_none && !record.has_devices);
        let now = Instant::now();
        let interval = settings.map_or(LONGEST, |settings| settings.inspect);
        Self {
            phase: match settings {
                Some(_) => Phase::Watching,
                None => Phase::Off,
            },
            look_at: now + interval,
            interval,
            last: (now, Duration::ZERO),
            covered: None,
            map: None,
        }
    }

    pub(crate) fn is_watching(&self) -> bool {
        matches!(self.phase, Phase::Watching)
    }

    pub(crate) fn is_waiting(&self) -> bool {
        matches!(self.phase, Phase::Waiting)
    }

    pub(crate) fn is_copying(&self) -> bool {
        matches!(self.phase, Phase::Copying(_))
    }

    pub(crate) fn begin(&mut self, turn: OwnedSemaphorePermit) {
        self.phase = Phase::Copying(Copying {
            _turn: turn,
            file: None,
            left: Vec::new(),
            round: 0,
        });
    }

    /// Discards an unfinished base.
    pub(crate) fn discard(&mut self) {
        if !matches!(self.phase, Phase::Off) {
            self.phase = Phase::Watching;
            self.look_at = Instant::now() + self.interval;
        }
    }

    /// The map of an early base that no snapshot has used yet, and that therefore is not flat.
    pub(super) fn map(&self) -> Option<MemoryMap> {
        self.map.clone()
    }

    /// Must be called after a capture. Memory layers make further bases unnecessary.
    pub(super) fn was_captured(&mut self, record: &VmRecord) {
        (self.covered, self.map) = (None, None);
        if record.captured.is_some() {
            self.phase = Phase::Off;
        }
    }
}

/// Returns whether a process with `own` bytes of memory needs another base than the one that it had with `covered`
/// bytes. The sum of all bases that a growing guest gets is at most three times its memory.
fn is_outgrown(own: u64, covered: u64) -> bool {
    own >= covered + (covered / 2).max(NEW_BASE_BYTES) || covered == 0
}

/// Result of copying a part.
enum Step {
    More(Copying),
    Done {
        file: File,
        /// Changes that are not in the base.
        since: Delta,
    },
}

impl Copying {
    fn resume(
        mut self,
        guest: &mut Memory,
        bases: &Bases,
        lineage: Option<u32>,
    ) -> Result<Step, CaptureError> {
        let Some(file) = self.file.take() else {
            // Protect the pages before listing them: pages that are written between the two are then found by the next
            // scan.
            guest.scan().map_err(memory("scan the guest's memory"))?;
            self.left = guest
                .own_pages()
                .map_err(memory("scan the guest's memory"))?;
            let file = bases
                .unnamed(guest.main().used, lineage)
                .map_err(write("base"))?;
            self.file = Some(file);
            return Ok(Step::More(self));
        };
        let part = take_pages(&mut self.left, STEP_PAGES);
        let placed: Vec<_> = part.iter().map(|run| (run.clone(), run.start)).collect();
        let mut read = |page: u32, content: &mut [u8]| guest.read(page, content);
        copy_pages(&mut read, &file, &placed, self.round == 0)
            .and_then(|_| flush(&file, &part))
            .map_err(write("base"))?;
        if self.left.is_empty() {
            let changes = guest.scan().map_err(memory("scan the guest's memory"))?;
            sparse::punch(&file, &changes.freed).map_err(write("base"))?;
            self.round += 1;
            if page_count(&changes.written) <= FEW_PAGES || self.round == MAX_ROUNDS {
                let since = Delta::written(PageSet::of(&changes.written));
                return Ok(Step::Done { file, since });
            }
            self.left = changes.written;
        }
        self.file = Some(file);
        Ok(Step::More(self))
    }
}

/// Writes a part to disk at once, so that the cluster's log never waits for a whole base.
fn flush(file: &File, part: &[Range<u32>]) -> io::Result<()> {
    if let (Some(first), Some(last)) = (part.first(), part.last()) {
        let offset = |page: u32| i64::from(page) * PAGE as i64;
        write_back(file, offset(first.start), offset(last.end - first.start))?;
    }
    Ok(())
}

/// Removes up to `count` pages from the beginning of `runs`, and returns them.
fn take_pages(runs: &mut Vec<Range<u32>>, count: u32) -> Vec<Range<u32>> {
    let mut room = count;
    let mut taken = Vec::new();
    let mut rest = Vec::new();
    for run in runs.drain(..) {
        let cut = run.start + (run.len() as u32).min(room);
        room -= cut - run.start;
        if cut > run.start {
            taken.push(run.start..cut);
        }
        if cut < run.end {
            rest.push(cut..run.end);
        }
    }
    *runs = rest;
    taken
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_are_taken_in_parts_of_a_size() {
        let mut left = vec![0..3, 10..20, 30..31];
        let mut take = |count| -> Vec<(u32, u32)> {
            let part = take_pages(&mut left, count);
            part.iter().map(|run| (run.start, run.end)).collect()
        };
        assert_eq!(take(5), [(0, 3), (10, 12)]);
        assert_eq!(take(8), [(12, 20)]);
        assert_eq!(take(8), [(30, 31)]);
        assert_eq!(take(8), []);
    }

    #[test]
    fn a_guest_that_grows_needs_few_bases() {
        const MIB: u64 = 1 << 20;
        let (mut covered, mut sum) = (0, 0);
        for own in (80 * MIB..8192 * MIB).step_by(MIB as usize) {
            if is_outgrown(own, covered) {
                covered = own;
                sum += own;
            }
        }
        assert!(sum <= 3 * 8192 * MIB, "{} MiB", sum / MIB);
        assert!(!is_outgrown(covered + NEW_BASE_BYTES / 2, covered));
    }
}
