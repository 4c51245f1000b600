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
};
use crate::{
    memory::MainMemory, memory_map::MemoryMap, names::StreamName, page_set::PageSet,
    qmp::QueryRamblock, working_set::WorkingSet,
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
}

impl Sample {
    /// Stores the touched pages in `first`. They also become the set of a snapshot that has none, such as a template.
    fn take(self, first: &OnceLock<WorkingSet>) -> io::Result<()> {
        let touched = self.memory.touched(&self.mapped.stored_pages())?;
        let set = first.get_or_init(|| WorkingSet::of_first(&touched));
        if set.first.is_empty() {
            return Ok(());
        }
        self.engine
            .working_sets
            .offer(&self.stream, self.mapped.pages(), set)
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
        });
        Self {
            inherited: inherited.unwrap_or_default(),
            pending,
            ..Self::default()
        }
    }

    /// Schedules the sample, if the guest has started for the first time since the load.
    pub fn note_start(&mut self) {
        let Some(sample) = self.pending.take() else {
            return;
        };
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

    /// Stores the set for `stream`, which is the machine's latest capture.
    pub async fn save(&self, vm: &Instance, stream: StreamName) -> Result<(), MachineError> {
        // A guest that has booted has touched all of its memory. The first fork of its snapshot will know better.
        let has_booted = vm.has_starter && !vm.record.held;
        let Some(mapped) = vm.record.mapped.as_ref().filter(|_| !has_booted) else {
            return Ok(());
        };
        let loaded = mapped.stored_pages();
        let captured = vm.record.captured.as_ref().unwrap_or(mapped).stored_pages();
        let pages = mapped.pages();

        let blocks = vm.qmp.run(QueryRamblock).await?;
        let memory = MainMemory::open(&vm.process, &blocks.human_readable_text)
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
}
