//! Advances the early base of a machine.

use std::{fs::File, io, mem, sync::Arc};

use os::{failpoint, process::cpu_time};
use tokio::{sync::Semaphore, time::Instant};

use super::{LONGEST, PART_OF_DISK, Phase, Step, is_outgrown};
use crate::{
    host,
    machine::{
        Machine, MachineError,
        capture::{
            CaptureError,
            draft::large_holes,
            tasks::{blocking, lock},
            write,
        },
    },
    memory::Delta,
    memory_map::MemoryMap,
    names::BaseName,
    record::Stage,
    sparse,
};

impl Machine {
    /// Semaphore for early bases. `None` if the node creates none.
    pub(crate) fn early_turns(&self) -> Option<Arc<Semaphore>> {
        let settings = self.engine.early_bases.as_ref()?;
        Some(Arc::clone(&settings.turns))
    }

    /// Checks whether the machine needs a base and its guest is quiet.
    pub(crate) fn look_for_early_base(&mut self) {
        let wanted = self.wants_early_base().unwrap_or_else(|error| {
            // The process may have just ended.
            tracing::debug!(vm = %self.dir.path().display(), %error, "cannot examine a VM's process");
            false
        });
        if wanted {
            self.early.phase = Phase::Waiting;
        }
        self.early.look_at = Instant::now() + self.early.interval;
    }

    fn wants_early_base(&mut self) -> io::Result<bool> {
        let Some(settings) = &self.engine.early_bases else {
            return Ok(false);
        };
        let pid = self.process.id().pid;
        let (now, cpu) = (Instant::now(), cpu_time(pid)?);
        let (since, before) = mem::replace(&mut self.early.last, (now, cpu));
        let own = host::own_memory(pid)?;
        let layout = &self.engine.layout;
        let covered = *self.early.covered.get_or_insert_with(|| {
            let base = self.record.delta_base.as_ref();
            let exists = base.is_some_and(|base| layout.base(base).exists());
            if exists { own } else { 0 }
        });
        if !is_outgrown(own, covered) {
            self.early.interval = (self.early.interval * 2).min(LONGEST);
            return Ok(false);
        }
        self.early.interval = settings.inspect;
        let busy = cpu.saturating_sub(before).as_secs_f64() / (now - since).as_secs_f64();
        Ok(busy <= settings.quiet
            && self.record.stage == Stage::Running
            && self.prepared.is_none()
            && host::free_bytes(layout.root())? >= settings.reserve + own * PART_OF_DISK)
    }

    /// Copies the next part of the guest's memory. `name` is the name for the base, and must never have been used.
    pub async fn copy_early(&mut self, name: BaseName) -> Result<(), CaptureError> {
        let Phase::Copying(copying) = mem::replace(&mut self.early.phase, Phase::Watching) else {
            return Ok(());
        };
        self.early.look_at = Instant::now() + LONGEST;
        if !self.open_memory().await? {
            self.early.phase = Phase::Off;
            return Ok(());
        }
        if copying.file.is_none() {
            self.remove_many_marks().await?;
        }
        let (guest, bases, lineage) = (
            self.memory_ref()?,
            self.engine.bases.clone(),
            self.record.lineage(),
        );
        let step = blocking(move || copying.resume(&mut lock(&guest), &bases, lineage)).await?;
        match step {
            Step::More(copying) => self.early.phase = Phase::Copying(copying),
            Step::Done { file, since } => self.use_early_base(name, &file, since)?,
        }
        Ok(())
    }

    fn use_early_base(
        &mut self,
        name: BaseName,
        file: &File,
        since: Delta,
    ) -> Result<(), CaptureError> {
        let mut map = MemoryMap::of_base(name.clone(), self.record.memory_pages());
        map.zero(&large_holes(
            sparse::holes(file, 0..map.pages()).map_err(write("base"))?,
        ));
        failpoint::reached("early.copied");
        // Save the record before the file gets its name. Otherwise the garbage collection would remove it as an unused
        // base. If the agent ends in between, the next capture finds no base and creates one.
        let old = self.record.delta_base.replace(name.clone());
        self.record.save(&self.dir).map_err(MachineError::from)?;
        failpoint::reached("early.saved");
        if let Err(error) = self.engine.bases.give_name(file, &name) {
            self.record.delta_base = old;
            self.record.save(&self.dir).map_err(MachineError::from)?;
            return Err(write("base")(error));
        }
        lock(&*self.memory_ref()?).set_delta(since);
        failpoint::reached("early.named");
        (self.early.covered, self.early.map) = (None, Some(map));
        self.early.look_at = Instant::now() + self.early.interval;
        tracing::debug!(vm = %self.dir.path().display(), base = name.0, "created a base early");
        Ok(())
    }
}
