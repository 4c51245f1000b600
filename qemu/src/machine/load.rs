//! Gives a waiting process its disk, maps the memory of a snapshot, and loads its stream.

use std::{fs, time::Duration};

use os::failpoint;
use serde_json::Value;
use tokio::time::Instant;

use super::{
    errors::{LoadProblem, MachineError, in_thread, system},
    instance::{Instance, log_tail},
    size,
};
use crate::{
    bases::Bases,
    checksum::CheckedStream,
    disk,
    hardware::Device,
    layout,
    memory::MainMemory,
    memory_map::MemoryMap,
    names::{LayerName, StreamName},
    preload::Library,
    qmp::{
        BlockdevAdd, BlockdevSetActive, Capability, Event, ExitPreconfig, MigrateIncoming,
        MigrateSetCapabilities, MigrationStatus, Qmp, QmpError, QueryMigrate, QueryRamblock,
    },
    spec,
};

/// Limit for loading a stream.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);

/// The disk for a machine that was started without one ([`spec::Start::Shapeless`]).
#[derive(Debug, Clone)]
pub struct Shape {
    /// Layers between the VM's own layer and the image's disk.
    pub below: Vec<LayerName>,
    /// Size of the disk, bytes.
    pub disk_bytes: u64,
    /// The stream that the machine will load, if it exists already. Its memory is then mapped while QEMU creates the
    /// devices, which write nothing to the memory of a machine that waits for a stream.
    pub stream: Option<StreamName>,
}

/// Loads a snapshot into a new process.
#[derive(Debug, Default)]
pub(super) struct Loader {
    /// The memory that was mapped before the stream is loaded: see [`Shape::stream`].
    mapped_ahead: Option<MemoryMap>,
    /// The memory into which a stream was loaded.
    pub memory: Option<MainMemory>,
}

impl Loader {
    /// For a new process, with the result of [`map_ahead`].
    pub fn new(mapped_ahead: Option<MemoryMap>) -> Self {
        Self {
            mapped_ahead,
            memory: None,
        }
    }

    /// Loads the stream of a starter. That belongs to no lineage, so the process gets a copy.
    pub async fn load_starter(
        &mut self,
        vm: &mut Instance,
        stream: &CheckedStream,
    ) -> Result<(), MachineError> {
        let file = vm.dir.starter_for_qemu();
        let copy = vm.engine.layout.root().join(&file);
        vm.has_starter = true;

        let loading = async {
            fs::copy(vm.engine.layout.stream(stream.name()), &copy)
                .and_then(|_| layout::share(&copy, vm.record.lineage()))
                .and_then(|()| failpoint::write("starter.stream-copied"))
                .map_err(system("cannot copy the starter's stream"))?;
            self.load(vm, stream, &file).await
        };
        let loaded = loading.await;

        loaded.and(
            layout::remove_if_there(&copy).map_err(system("cannot remove the copy of a stream")),
        )
    }

    /// Loads a stream from `file`, relative to the data directory. The machine must have been started for one.
    pub async fn load(
        &mut self,
        vm: &mut Instance,
        stream: &CheckedStream,
        file: &str,
    ) -> Result<(), MachineError> {
        let begun = Instant::now();
        vm.raised_priority = Some(vm.raise_priority());
        let loaded = self.load_stream(vm, stream, file).await;
        vm.explained(loaded, "the load of a snapshot").await?;
        tracing::debug!(dir = %vm.dir.path().display(), took = ?begun.elapsed(), "loaded a stream");
        Ok(())
    }

    async fn load_stream(
        &mut self,
        vm: &mut Instance,
        stream: &CheckedStream,
        file: &str,
    ) -> Result<(), MachineError> {
        let begun = Instant::now();
        self.map_memory(vm, stream).await?;
        tracing::debug!(dir = %vm.dir.path().display(), took = ?begun.elapsed(), "mapped the memory");

        let (blocks, started) =
            tokio::join!(biased; vm.qmp.run(QueryRamblock), start_migration(vm, file));
        started?;
        let memory = MainMemory::open(&vm.process, &blocks?.human_readable_text);
        self.memory = Some(memory.map_err(system("cannot open the guest's memory"))?);

        // Saved while QEMU loads. Until then, the operation or the snapshot keeps the files of the memory.
        vm.save_record()?;
        failpoint::reached_by("restore.loading", vm.pid());

        wait_for_migration(vm).await?;
        failpoint::reached_by("restore.loaded", vm.pid());

        if vm.has_device(Device::MemorySlots) {
            vm.grant = Some(size::load_grant(vm).await?);
        }
        if vm.supports.set_active && !vm.record.layers.is_empty() {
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

    /// Adds the disk to a machine that was started without one, and creates its devices. After this the machine can
    /// load a stream.
    pub async fn attach_disk(
        &mut self,
        vm: &mut Instance,
        shape: Shape,
    ) -> Result<(), MachineError> {
        let begun = Instant::now();
        vm.raised_priority = Some(vm.raise_priority());
        let attached = self.add_disk_and_devices(vm, shape).await;
        vm.explained(attached, "the setup of the disk").await?;
        tracing::debug!(
            dir = %vm.dir.path().display(), took = ?begun.elapsed(),
            "added disk and devices to a waiting machine"
        );
        Ok(())
    }

    async fn add_disk_and_devices(
        &mut self,
        vm: &mut Instance,
        shape: Shape,
    ) -> Result<(), MachineError> {
        vm.record.layers.extend(shape.below);
        // Save the record before creating the overlay: it shows that the file belongs to this VM.
        vm.save_record()?;
        failpoint::reached("shape.saved");

        let chain = match vm.record.layers.first() {
            Some(top) => Some(new_disk(vm, top, shape.disk_bytes).await?),
            None => None,
        };

        // A failure of QMP must end the wait for the library.
        let mapping = map_ahead(&vm.engine.bases, vm.library(), shape.stream);
        (_, self.mapped_ahead) = tokio::try_join!(biased; create_devices(&vm.qmp, chain), mapping)?;
        failpoint::reached("shape.taken");
        Ok(())
    }
}

/// Adds the block nodes of the disk, if there is one, and lets QEMU leave its `-preconfig` state.
async fn create_devices(qmp: &Qmp, chain: Option<Value>) -> Result<(), MachineError> {
    let add_disk = async {
        match chain {
            Some(chain) => qmp.run(BlockdevAdd(chain)).await.map(drop),
            None => Ok(()),
        }
    };

    // QEMU reads the second command while it executes the first. The first error causes the second.
    let (added, created) = tokio::join!(biased; add_disk, qmp.run(ExitPreconfig));
    added.and(created)?;
    Ok(())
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

/// Creates the machine's own overlay. Returns the block nodes of its disk.
async fn new_disk(vm: &Instance, top: &LayerName, bytes: u64) -> Result<Value, MachineError> {
    let overlays = &vm.engine.overlays;
    overlays.prepare(bytes).await?;
    overlays.create(top, bytes, vm.record.user)?;
    failpoint::reached("shape.overlay-made");
    let image = disk::image_node(vm.record.image_disk.as_deref());
    let below = image.as_ref().map(|image| image.node.as_str());
    Ok(spec::disk_chain(
        &disk::layer_nodes(&vm.record.layers),
        below,
    ))
}

async fn start_migration(vm: &Instance, file: &str) -> Result<(), QmpError> {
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

    let (events, loading) = tokio::join!(biased; vm.qmp.run(events), vm.qmp.run(load));
    events.and(loading).map(drop)
}

async fn wait_for_migration(vm: &mut Instance) -> Result<(), MachineError> {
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

/// Activates the disk's block nodes: all of them after a stream was loaded, or only the image's disk in a process that
/// has no disk of its own yet.
///
/// Without this, `cont` would activate them while a client waits for the guest. Reading the header and tables of every
/// layer takes 2 ms on a busy host. QEMU before 10.0 does it at the end of a load and does not have this command.
pub(super) async fn activate_disk(qmp: &Qmp) -> Result<(), QmpError> {
    qmp.run(BlockdevSetActive { active: true }).await?;
    failpoint::reached("restore.disk-active");
    Ok(())
}
