//! Records [working sets](crate::working_set). A loaded process has no page of its snapshot's files in its page tables
//! until it touches the page. So one look at the tables shows what the guest has needed, at no cost to the guest.

use std::{
    io,
    sync::{Arc, OnceLock},
    time::Duration,
};

use tokio::time::sleep;
use tokio_util::task::AbortOnDropHandle;

use super::{
    engine::Engine,
    errors::{MachineError, in_thread, system},
    instance::Instance,
    prefault::{self, Scope},
};
use crate::{
    hardware::Accelerator,
    memory::MainMemory,
    memory_map::MemoryMap,
    names::StreamName,
    page_set::PageSet,
    qmp::QueryRamblock,
    working_set::{Faults, WorkingSet},
};

/// Pages that a guest touches within this time after its start count as its first ones.
const FIRST_MOMENTS: Duration = Duration::from_secs(2);

/// Observes the guest of one process.
#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The set of the snapshot that the process has loaded.
    inherited: WorkingSet,
    /// Set from the load until the guest starts.
    pending: Option<Sample>,
    sampling: Option<AbortOnDropHandle<()>>,
    /// The result of the sample.
    first: Arc<OnceLock<WorkingSet>>,
}

/// The look at a process after its first moments. Asks QEMU nothing, since QEMU may be waiting for a page.
#[derive(Debug)]
struct Sample {
    engine: Arc<Engine>,
    memory: MainMemory,
    mapped: MemoryMap,
    stream: StreamName,
    /// Whether the page tables have only what the guest needs, and later forks would gain from knowing it.
    records_faults: bool,
}

impl Sample {
    /// Stores the touched pages in `first`. They also become the set of a snapshot that has none, such as a template.
    fn take(self, first: &OnceLock<WorkingSet>) -> io::Result<()> {
        let touched = self.memory.touched(&self.mapped.stored_pages())?;
        let set = first.get_or_init(|| WorkingSet::of_first(&touched));
        if set.first.is_empty() {
            return Ok(());
        }

        let sets = &self.engine.working_sets;
        if self.records_faults {
            sets.offer_faults(
                &self.stream,
                Faults::new(&touched, self.memory.resident_pages()?),
            );
        }
        sets.note_relative(&self.mapped, set);
        sets.offer(&self.stream, self.mapped.pages(), set)
    }
}

impl Recorder {
    /// For a process that has loaded `stream`. Reads its set now, because a resume deletes the snapshot.
    pub fn after_load(vm: &Instance, stream: &StreamName, memory: MainMemory) -> Self {
        let inherited = vm
            .engine
            .working_sets
            .read(stream, vm.record.memory_pages());
        let pending = vm.record.mapped.clone().map(|mapped| Sample {
            engine: Arc::clone(&vm.engine),
            memory,
            mapped,
            stream: stream.clone(),
            // In emulation, faults take a hundredth of the time until a fork answers.
            records_faults: vm.record.hardware.accelerator == Accelerator::Kvm,
        });
        Self {
            inherited: inherited.unwrap_or_default(),
            pending,
            ..Self::default()
        }
    }

    /// Maps the pages that an earlier fork has touched. Acts at most once, and only before the guest first starts.
    pub async fn prefault(&mut self, vm: &Instance, scope: Scope) {
        if let Some(sample) = self.pending.as_mut().filter(|sample| sample.records_faults)
            && let Some(faults) = vm.engine.working_sets.faults(&sample.stream)
        {
            // Pages that were mapped ahead would count as touched in every later fork.
            sample.records_faults = false;
            if let Err(error) = prefault::run(vm, faults, scope).await {
                tracing::warn!(?error, "a fork starts without pages that were mapped ahead");
            }
        }
    }

    /// At the guest's first start since the load, reports the use of its files and schedules the sample.
    pub fn note_start(&mut self) {
        let Some(sample) = self.pending.take() else {
            return;
        };
        sample.engine.layer_use.note(sample.mapped.files());
        let first = Arc::clone(&self.first);

        self.sampling = Some(AbortOnDropHandle::new(tokio::spawn(async move {
            sleep(FIRST_MOMENTS).await;
            if let Err(error) =
                in_thread("cannot record a working set", move || sample.take(&first)).await
            {
                tracing::debug!(
                    ?error,
                    "a guest's first pages are unknown; its process may have ended"
                );
            }
        })));
    }

    /// Drops the sample of a guest that does what other forks of its snapshot will not do.
    pub fn cancel_sample(&mut self) {
        self.sampling = None;
    }

    /// Stores the set for `stream`, which is the machine's latest capture.
    pub async fn save(&self, vm: &Instance, stream: StreamName) -> Result<(), MachineError> {
        // A guest that has booted has touched all of its memory. Only its forks know better.
        let has_booted = vm.has_starter && !vm.record.stays_paused;
        let mapped = match &vm.record.mapped {
            Some(mapped) if !has_booted => mapped,
            _ => return Self::save_of_earlier_fork(vm, stream).await,
        };
        let loaded = mapped.stored_pages();
        let captured = vm.record.captured.as_ref().unwrap_or(mapped).stored_pages();
        let pages = mapped.pages();

        let blocks = vm.qmp.run(QueryRamblock).await?;
        let memory = MainMemory::open(vm.process_memory().await?, &blocks.human_readable_text)
            .map_err(system("cannot open the guest's memory"))?;

        let engine = Arc::clone(&vm.engine);
        let inherited = self.inherited.clone();
        let first = self.first.get().cloned();
        in_thread("cannot record a working set", move || {
            let touched = memory.touched(&loaded)?;
            let mut allocated = PageSet::of(&captured);
            allocated.remove_all(&loaded);

            // The best evidence comes first. `inherited.later` is left out, so that unused pages are forgotten.
            let mut set = first.unwrap_or_else(|| WorkingSet::of_first(&touched));
            set.add_later(&inherited.first);
            set.add_later(&touched);
            set.add_allocated(allocated.runs());
            engine.working_sets.offer(&stream, pages, &set)
        })
        .await
    }

    async fn save_of_earlier_fork(vm: &Instance, stream: StreamName) -> Result<(), MachineError> {
        let engine = Arc::clone(&vm.engine);
        let captured = vm.record.captured.as_ref();
        let Some(set) = captured.and_then(|map| engine.working_sets.of_relative(map)) else {
            return Ok(());
        };

        let pages = vm.record.memory_pages();
        in_thread("cannot record a working set", move || {
            engine.working_sets.offer(&stream, pages, &set)
        })
        .await
    }
}
