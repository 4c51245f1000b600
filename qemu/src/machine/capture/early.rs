//! Creates the base of a machine that was booted on anonymous memory, while its guest is quiet. The first capture then
//! copies only what was written since, as later captures do.
//!
//! The machine's owner waits for `Machine::next_event` and then calls `Machine::copy_early`, which copies a part. So
//! the owner can carry out commands in between. A capture that begins meanwhile discards the unfinished base.

pub(super) mod settings;

use std::{fs::File, future::pending, io, mem, ops::Range, sync::Arc, time::Duration};

use os::{failpoint, process::cpu_time, sys::write_back::write_back};
use tokio::{
    sync::OwnedSemaphorePermit,
    time::{Instant, sleep_until},
};

use super::{
    draft::large_holes,
    errors::{CaptureError, memory, write},
    guest_memory::GuestMemory,
    page_copy::{PageReader, copy_pages},
    tasks::blocking,
};
use crate::{
    bases::Bases,
    host,
    machine::{engine::Engine, instance::Instance},
    memory::{Delta, Memory},
    memory_map::MemoryMap,
    names::BaseName,
    page_set::{PageSet, page_count},
    record::{Stage, VmRecord},
    sparse,
};

/// A guest must grow by this much at least to get another base, bytes.
const NEW_BASE_BYTES: u64 = 32 << 20;

/// Pages copied per step: 16 MiB.
const STEP_PAGES: u32 = 4096;

/// The base is complete when at most this many pages were written during the last round.
const FEW_PAGES: usize = 512;

/// Maximum number of rounds. Pages that were written in the last one belong to the next stream.
const MAX_ROUNDS: u32 = 4;

/// Maximum time between two looks at a machine that needs no base.
const LONGEST: Duration = Duration::from_secs(60);

/// A base may take this part of the free disk space.
const PART_OF_DISK: u64 = 8;

/// State of a machine's early base.
#[derive(Debug)]
pub(super) struct EarlyBase {
    phase: Phase,
    /// Time of the next look at the machine.
    check_at: Instant,
    interval: Duration,
    /// Time of the last look, and the processor time that the process had used until then.
    last_check: (Instant, Duration),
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
    /// The copy has its permit, but has not created its file yet.
    Starting(OwnedSemaphorePermit),
    Copying(Copying),
}

/// An unfinished base. Its file has no name yet, so it disappears if it is not finished.
#[derive(Debug)]
struct Copying {
    _turn: OwnedSemaphorePermit,
    file: File,
    left: Vec<Range<u32>>,
    round: u32,
}

impl EarlyBase {
    /// Watches the machine, if the node creates early bases and the machine can need one.
    pub fn new(vm: &Instance) -> Self {
        let record = &vm.record;
        let needs_none =
            record.base.is_some() || record.captured.is_some() || record.has_shared_memory;
        match &vm.engine.early_bases {
            Some(settings) if !needs_none && !record.has_devices => {
                Self::in_phase(Phase::Watching, settings.poll_interval)
            }
            _ => Self::off(),
        }
    }

    pub fn off() -> Self {
        Self::in_phase(Phase::Off, LONGEST)
    }

    fn in_phase(phase: Phase, interval: Duration) -> Self {
        let now = Instant::now();
        Self {
            phase,
            check_at: now + interval,
            interval,
            last_check: (now, Duration::ZERO),
            covered: None,
            map: None,
        }
    }

    /// Waits until it is time for [`Self::check`].
    pub async fn next_check(&self) {
        match self.phase {
            Phase::Watching => sleep_until(self.check_at).await,
            _ => pending().await,
        }
    }

    /// Checks whether the machine needs a base and its guest is quiet.
    pub fn check(&mut self, vm: &Instance, is_capture_prepared: bool) {
        let should_begin = self.should_begin(vm).unwrap_or_else(|error| {
            // The process may have just ended.
            tracing::debug!(vm = %vm.dir.path().display(), %error, "cannot examine a VM's process");
            false
        });
        if should_begin && !is_capture_prepared {
            self.phase = Phase::Waiting;
        }
        self.check_at = Instant::now() + self.interval;
    }

    fn should_begin(&mut self, vm: &Instance) -> io::Result<bool> {
        let Some(settings) = &vm.engine.early_bases else {
            return Ok(false);
        };

        let pid = vm.pid();
        let now = Instant::now();
        let cpu = cpu_time(pid)?;
        let (since, before) = mem::replace(&mut self.last_check, (now, cpu));

        let own = host::own_memory(pid)?;
        let layout = &vm.engine.layout;
        let covered = *self.covered.get_or_insert_with(|| {
            let base = vm.record.delta_base.as_ref();
            let exists = base.is_some_and(|base| layout.base(base).exists());
            if exists { own } else { 0 }
        });
        if !is_outgrown(own, covered) {
            self.interval = (self.interval * 2).min(LONGEST);
            return Ok(false);
        }

        self.interval = settings.poll_interval;
        let busy = cpu.saturating_sub(before).as_secs_f64() / (now - since).as_secs_f64();
        Ok(busy <= settings.quiet
            && vm.record.stage == Stage::Running
            && host::free_bytes(layout.root())? >= settings.reserve + own * PART_OF_DISK)
    }

    /// Waits for the turn to [begin](Self::begin). Returns `None` at once if the machine needs no turn.
    pub async fn next_turn(&self, engine: &Engine) -> Option<OwnedSemaphorePermit> {
        let Phase::Waiting = self.phase else {
            return None;
        };
        let turns = Arc::clone(&engine.early_bases.as_ref()?.turns);
        turns.acquire_owned().await.ok()
    }

    pub fn begin(&mut self, turn: OwnedSemaphorePermit) {
        self.phase = Phase::Starting(turn);
    }

    pub fn is_copying(&self) -> bool {
        matches!(self.phase, Phase::Starting(_) | Phase::Copying(_))
    }

    /// Creates the file, or copies the next part into it. `name` is used if that completes the base.
    pub async fn step(
        &mut self,
        vm: &mut Instance,
        guest: &mut GuestMemory,
        name: BaseName,
    ) -> Result<(), CaptureError> {
        // After a failure, the machine is watched again.
        self.check_at = Instant::now() + LONGEST;
        match mem::replace(&mut self.phase, Phase::Watching) {
            Phase::Starting(turn) => self.phase = start_copying(vm, guest, turn).await?,
            Phase::Copying(copying) => {
                let opened = guest.opened()?;
                match blocking(move || copying.copy_part(&mut opened.lock())).await? {
                    EarlyStep::More(copying) => self.phase = Phase::Copying(copying),
                    EarlyStep::Done { file, since } => {
                        self.complete(vm, guest, name, &file, since)?
                    }
                }
            }
            Phase::Off | Phase::Watching | Phase::Waiting => {}
        }
        Ok(())
    }

    fn complete(
        &mut self,
        vm: &mut Instance,
        guest: &GuestMemory,
        name: BaseName,
        file: &File,
        since: Delta,
    ) -> Result<(), CaptureError> {
        let mut map = MemoryMap::of_base(name.clone(), vm.record.memory_pages());
        map.zero(&large_holes(
            sparse::holes(file, 0..map.pages()).map_err(write("base"))?,
        ));
        failpoint::reached("early.copied");

        // Save the record before the file gets its name. Otherwise the garbage collection would remove it as an unused
        // base. If the agent ends in between, the next capture finds no base and creates one.
        let old = vm.record.delta_base.replace(name.clone());
        vm.save_record()?;
        failpoint::reached("early.saved");

        if let Err(error) = vm.engine.bases.give_name(file, &name) {
            vm.record.delta_base = old;
            vm.save_record()?;
            return Err(write("base")(error));
        }
        guest.opened()?.lock().set_delta(since);
        failpoint::reached("early.named");

        self.covered = None;
        self.map = Some(map);
        self.check_at = Instant::now() + self.interval;
        tracing::debug!(vm = %vm.dir.path().display(), base = name.0, "created a base early");
        Ok(())
    }

    /// Discards an unfinished base.
    pub fn discard(&mut self) {
        if !matches!(self.phase, Phase::Off) {
            self.phase = Phase::Watching;
            self.check_at = Instant::now() + self.interval;
        }
    }

    /// The map of an early base that no snapshot has used yet, and that therefore is not flat.
    pub fn map(&self) -> Option<MemoryMap> {
        self.map.clone()
    }

    /// Must be called after a capture. Memory layers make further bases unnecessary.
    pub fn note_capture(&mut self, record: &VmRecord) {
        self.covered = None;
        self.map = None;
        if record.captured.is_some() {
            self.phase = Phase::Off;
        }
    }
}

/// Returns the next phase of a machine that has got its turn.
async fn start_copying(
    vm: &Instance,
    guest: &mut GuestMemory,
    turn: OwnedSemaphorePermit,
) -> Result<Phase, CaptureError> {
    let opened = guest.open(vm).await?;
    if !opened.lock().is_tracked() {
        return Ok(Phase::Off);
    }
    guest.remove_many_marks(vm).await?;

    let bases = vm.engine.bases.clone();
    let lineage = vm.record.lineage();
    blocking(move || Copying::new(turn, &mut opened.lock(), &bases, lineage))
        .await
        .map(Phase::Copying)
}

/// Returns whether a process with `own` bytes of memory needs another base than the one that it had with `covered`
/// bytes. The sum of all bases that a growing guest gets is at most three times its memory.
fn is_outgrown(own: u64, covered: u64) -> bool {
    own >= covered + (covered / 2).max(NEW_BASE_BYTES) || covered == 0
}

/// Result of copying a part.
enum EarlyStep {
    More(Copying),
    Done {
        file: File,
        /// Changes that are not in the base.
        since: Delta,
    },
}

impl Copying {
    fn new(
        turn: OwnedSemaphorePermit,
        guest: &mut Memory,
        bases: &Bases,
        lineage: Option<u32>,
    ) -> Result<Self, CaptureError> {
        // Protect the pages before listing them: the next scan then finds pages that are written between the two.
        guest.scan().map_err(memory("scan the guest's memory"))?;
        let left = guest
            .own_pages()
            .map_err(memory("scan the guest's memory"))?;

        let file = bases
            .unnamed(guest.main().used, lineage)
            .map_err(write("base"))?;
        Ok(Self {
            _turn: turn,
            file,
            left,
            round: 0,
        })
    }

    fn copy_part(mut self, guest: &mut Memory) -> Result<EarlyStep, CaptureError> {
        let part = take_pages(&mut self.left, STEP_PAGES);
        let placed: Vec<_> = part.iter().map(|run| (run.clone(), run.start)).collect();
        copy_pages(PageReader::of(guest), &self.file, &placed, self.round == 0)
            .and_then(|_| flush(&self.file, &part))
            .map_err(write("base"))?;

        if self.left.is_empty() {
            let changes = guest.scan().map_err(memory("scan the guest's memory"))?;
            sparse::punch(&self.file, &changes.freed).map_err(write("base"))?;
            self.round += 1;
            if page_count(&changes.written) <= FEW_PAGES || self.round == MAX_ROUNDS {
                let since = Delta::written(PageSet::of(&changes.written));
                return Ok(EarlyStep::Done {
                    file: self.file,
                    since,
                });
            }
            self.left = changes.written;
        }

        Ok(EarlyStep::More(self))
    }
}

/// Writes a part to disk at once, so that the cluster's log never waits for a whole base.
fn flush(file: &File, part: &[Range<u32>]) -> io::Result<()> {
    if let (Some(first), Some(last)) = (part.first(), part.last()) {
        let offset = sparse::bytes(first.start);
        let length = sparse::bytes(last.end - first.start);
        write_back(file, offset as i64, length as i64)?;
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
