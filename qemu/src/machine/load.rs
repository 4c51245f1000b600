//! Maps the memory of a snapshot into a new process, and loads its stream.

use std::time::Duration;

use os::{failpoint, process::Paging};
use tokio::time::Instant;

use super::{
    copy,
    errors::{LoadProblem, MachineError, in_thread, system},
    instance::{Instance, log_tail},
    size, uefi,
};
use crate::{
    bases::Bases,
    checksum::CheckedStream,
    fork_server::Captured,
    hardware::Device,
    layout,
    loan::{Loan, Mode},
    memory::MainMemory,
    memory_map::MemoryMap,
    names::StreamName,
    preload::Library,
    qmp::{
        BlockdevSetActive, Capability, Event, MAX_PERIODS, MigrateIncoming, MigrateSetCapabilities,
        MigrationStatus, Qmp, QmpError, QueryMigrate, QueryRamblock,
    },
    shared_memory,
};

/// Limit for loading a stream.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// Loads a snapshot into a new process.
#[derive(Debug, Default)]
pub(super) struct Loader {
    /// The memory that was mapped before the stream is loaded: see [`super::Launch::stream`].
    mapped_ahead: Option<MemoryMap>,
    /// What the process has of its parent, if it is a copy. It then needs only its own disk.
    pub copied: Option<Captured>,
    /// The memory into which a stream was loaded.
    pub memory: Option<MainMemory>,
}

impl Loader {
    /// For a new process, with the result of [`map_ahead`].
    pub fn new(mapped_ahead: Option<MemoryMap>, copied: Option<Captured>) -> Self {
        Self {
            mapped_ahead,
            copied,
            memory: None,
        }
    }

    /// Loads a stream. The machine must have been started for one.
    pub async fn load(
        &mut self,
        vm: &mut Instance,
        stream: &CheckedStream,
    ) -> Result<(), MachineError> {
        let begun = Instant::now();
        vm.raised_priority = Some(vm.raise_priority());
        let loaded = self.load_stream(vm, stream).await;
        vm.explained(loaded, "the load of a snapshot").await?;
        tracing::debug!(dir = %vm.dir.path().display(), took = ?begun.elapsed(), "loaded a stream");
        Ok(())
    }

    async fn load_stream(
        &mut self,
        vm: &mut Instance,
        stream: &CheckedStream,
    ) -> Result<(), MachineError> {
        let begun = Instant::now();
        self.map_memory(vm, stream).await?;
        tracing::debug!(dir = %vm.dir.path().display(), took = ?begun.elapsed(), "mapped the memory");

        let starting = async {
            match &self.copied {
                Some(copied) => copy::take_disk(vm, copied, stream.name()).await,
                None => start_migration(vm, stream).await,
            }
        };
        let (blocks, started) = tokio::join!(biased; vm.qmp.run(QueryRamblock), starting);
        started?;
        let memory = MainMemory::open(vm.process_memory().await?, &blocks?.human_readable_text);
        let memory = memory.map_err(system("cannot open the guest's memory"))?;
        let memory = self.memory.insert(memory);

        // Saved while QEMU loads. Until then, the operation or the snapshot keeps the files of the memory.
        vm.save_record()?;
        failpoint::reached_by("restore.loading", vm.pid());

        let is_loaded = self.copied.is_none();
        if is_loaded {
            wait_for_migration(vm).await?;
        }
        vm.loaded_clock = stream.kvmclock;
        failpoint::reached_by("restore.loaded", vm.pid());

        if vm.has_device(Device::MemorySlots) {
            vm.grant = Some(size::load_grant(vm).await?);
        }
        if vm.has_device(Device::UefiFlash) {
            uefi::save_loaded(&vm.dir, memory)?;
        }
        if is_loaded && vm.supports.set_active && !vm.record.layers.is_empty() {
            activate_disk(&vm.qmp).await?;
        }
        Ok(())
    }

    /// Maps the files of a snapshot as the guest's memory.
    async fn map_memory(
        &mut self,
        vm: &mut Instance,
        stream: &CheckedStream,
    ) -> Result<(), MachineError> {
        vm.record.base = Some(stream.base.clone());
        vm.record.delta_base = Some(stream.base.clone());
        vm.record.mapped = stream.map.clone();

        let map = vm
            .record
            .builds_on()
            .filter(|map| map.pages() == vm.record.memory_pages())
            .ok_or(MachineError::Load(LoadProblem::OtherMemorySize))?;

        match self.mapped_ahead.take() {
            Some(mapped) if mapped == map => {}
            Some(_) => return Err(MachineError::Load(LoadProblem::OtherMemory)),
            None => {
                let bases = vm.engine.bases.clone();
                let library = vm.library();
                in_thread("cannot map the snapshot's memory", move || {
                    library.map(&map, &bases.read_all(&map)?)
                })
                .await?;
            }
        }
        failpoint::reached_by("restore.mapped", vm.pid());
        Ok(())
    }
}

/// Maps the memory of a stream, and returns its map. Leaves flat and unreadable streams to [`Loader::load`].
pub(super) async fn map_ahead(
    bases: &Bases,
    library: Library,
    stream: Option<StreamName>,
) -> Result<Option<MemoryMap>, MachineError> {
    let Some(stream) = stream else {
        return Ok(None);
    };
    let bases = bases.clone();
    in_thread("cannot map the snapshot's memory", move || {
        let Ok(Some(map)) = bases.map_of(&stream) else {
            return Ok(None);
        };
        library.map(&map, &bases.read_all(&map)?)?;
        Ok(Some(map))
    })
    .await
}

async fn start_migration(vm: &Instance, stream: &CheckedStream) -> Result<(), MachineError> {
    let file = layout::stream(stream.name());
    let mut loan = Loan::once(&file, Mode::Read);
    if let Some(converted) = &stream.converted {
        loan = loan.of(shared_memory::path(converted));
    }

    // QEMU reports the end of a load as an event only with this capability.
    let events = MigrateSetCapabilities {
        capabilities: vec![Capability {
            capability: "events",
            state: true,
        }],
    };
    let load = MigrateIncoming {
        uri: format!("file:{file}"),
        exit_on_error: vm.supports.exit_on_error.then_some(false),
    };

    let (events, loading) = tokio::join!(biased; vm.qmp.run(events), vm.run_with(vec![loan], load));
    events?;
    loading.map(drop)
}

/// Devices read guest memory while they are loaded, which may come over a slow link.
async fn wait_for_migration(vm: &mut Instance) -> Result<(), MachineError> {
    let mut paging = Paging::of(vm.process.id().pid);
    for _ in 1..MAX_PERIODS {
        match wait_one_period(vm).await {
            Err(MachineError::TimedOut(_)) if paging.has_advanced() || paging.is_waiting() => {}
            outcome => return outcome,
        }
    }
    wait_one_period(vm).await
}

async fn wait_one_period(vm: &mut Instance) -> Result<(), MachineError> {
    let deadline = Instant::now() + LOAD_TIMEOUT;
    loop {
        match vm.event(deadline, "the load of a snapshot").await? {
            Event::Migration { status } => match status {
                MigrationStatus::Completed => return Ok(()),
                MigrationStatus::Failed | MigrationStatus::Cancelled => {
                    let reason = load_problem(vm).await;
                    return Err(MachineError::Load(LoadProblem::Refused(reason)));
                }
                MigrationStatus::Other => {}
            },
            other => vm.note(&other),
        }
    }
}

async fn load_problem(vm: &Instance) -> String {
    let reason = match vm.qmp.run(QueryMigrate).await {
        Ok(info) => info.error_desc,
        Err(error) => Some(error.to_string()),
    };
    reason
        .filter(|text| !text.is_empty())
        .unwrap_or_else(|| log_tail(&vm.dir))
}

/// Activates the disk's block nodes after a stream was loaded.
///
/// Without this, `cont` would activate them while a client waits for the guest. Reading the header and tables of every
/// layer takes 2 ms on a busy host. QEMU before 10.0 does it at the end of a load and does not have this command.
async fn activate_disk(qmp: &Qmp) -> Result<(), QmpError> {
    qmp.run(BlockdevSetActive { active: true }).await?;
    failpoint::reached("restore.disk-active");
    Ok(())
}
