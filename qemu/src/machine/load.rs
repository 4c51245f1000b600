//! Loads migration streams, and turns a waiting process into a running VM.

use std::{
    fs,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use os::{failpoint, oom, sys::spawn::set_oom_score};
use serde_json::Value;
use tokio::time::{Instant, sleep};

use super::{Machine, MachineError, in_thread, log_tail, system};
use crate::{
    checksum::CheckedStream,
    disk, layout,
    memory_map::MemoryMap,
    names::{LayerName, StreamName, VmName},
    qmp::{
        BlockdevAdd, BlockdevSetActive, Capability, Cont, Event, ExitPreconfig, MigrateIncoming,
        MigrateSetCapabilities, MigrationStatus, Qmp, QmpError, QueryMigrate,
    },
    record::{Claim, Stage},
    spec,
};

/// Limit for loading a stream.
const LOAD_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a guest that moved here keeps its raised priority after it has started.
const ARRIVAL: Duration = Duration::from_millis(300);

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

impl Machine {
    /// Adds the disk to a machine that was started without one, and creates its devices. After this the machine can
    /// load a stream.
    pub async fn shape(&mut self, shape: Shape) -> Result<(), MachineError> {
        let begun = Instant::now();
        self.raised_priority = Some(self.raise_priority());
        let shaped = self.take_shape(shape).await;
        self.explained(shaped, "the setup of the disk").await?;
        tracing::debug!(
            dir = %self.dir.path().display(), took = ?begun.elapsed(),
            "added disk and devices to a waiting machine"
        );
        Ok(())
    }

    async fn take_shape(&mut self, shape: Shape) -> Result<(), MachineError> {
        self.record.layers.extend(shape.below);
        self.known_disk_bytes = Some(shape.disk_bytes);
        // Save the record before creating the overlay: it shows that the file belongs to this VM.
        self.record.save(&self.dir)?;
        failpoint::reached("shape.saved");
        let added = match self.record.layers.first() {
            Some(top) => Some(self.new_disk(top, shape.disk_bytes).await?),
            None => None,
        };
        let add = async {
            match added {
                Some(chain) => self.qmp.run(BlockdevAdd(chain)).await.map(drop),
                None => Ok(()),
            }
        };
        let create_devices = async {
            // QEMU reads the second command while it executes the first. The first error causes the second.
            let (added, created) = tokio::join!(biased; add, self.qmp.run(ExitPreconfig));
            added.and(created).map_err(MachineError::from)
        };

        // The library answers only once the devices exist, so a failure of QMP must end the wait for it.
        (_, self.mapped_ahead) =
            tokio::try_join!(biased; create_devices, self.map_ahead(shape.stream))?;
        failpoint::reached("shape.taken");
        Ok(())
    }

    /// Maps the memory of a stream, and returns its map. Leaves flat and unreadable streams to [`Self::load`].
    async fn map_ahead(
        &self,
        stream: Option<StreamName>,
    ) -> Result<Option<MemoryMap>, MachineError> {
        let Some(stream) = stream else {
            return Ok(None);
        };
        let (bases, library) = (self.engine.bases.clone(), self.library());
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
    async fn new_disk(&self, top: &LayerName, bytes: u64) -> Result<Value, MachineError> {
        let overlays = &self.engine.overlays;
        overlays.prepare(bytes).await?;
        overlays.create(top, bytes, self.record.user)?;
        failpoint::reached("shape.overlay-made");
        let image = disk::image_node(self.record.image_disk.as_deref());
        let below = image.as_ref().map(|image| image.node.as_str());
        Ok(spec::disk_chain(
            &disk::layer_nodes(&self.record.layers),
            below,
        ))
    }

    /// Loads a stream. The machine must have been started for one.
    pub async fn load(&mut self, stream: &CheckedStream) -> Result<(), MachineError> {
        let begun = Instant::now();
        self.raised_priority = Some(self.raise_priority());
        let loaded = self.load_stream(stream).await;
        self.explained(loaded, "the load of a snapshot").await?;
        tracing::debug!(dir = %self.dir.path().display(), took = ?begun.elapsed(), "loaded a stream");
        Ok(())
    }

    /// Maps the files of a snapshot as the guest's memory.
    async fn map_memory(&mut self, stream: &CheckedStream) -> Result<(), MachineError> {
        self.record.base = Some(stream.base.clone());
        self.record.delta_base = Some(stream.base.clone());
        self.record.mapped = stream.map.clone();
        let map = self
            .record
            .builds_on()
            .filter(|map| map.pages() == self.record.memory_pages());
        let map =
            map.ok_or_else(|| MachineError::Load("its memory has another size".to_owned()))?;
        match self.mapped_ahead.take() {
            Some(mapped) if mapped == map => {}
            Some(_) => {
                let problem = "the process has the memory of another snapshot";
                return Err(MachineError::Load(problem.to_owned()));
            }
            None => {
                let (bases, library) = (self.engine.bases.clone(), self.library());
                in_thread("cannot map the snapshot's memory", move || {
                    library.map(&map, &bases.read_all(&map)?)
                })
                .await?;
            }
        }
        failpoint::reached_by("restore.mapped", self.process.id().pid);
        Ok(())
    }

    async fn load_stream(&mut self, stream: &CheckedStream) -> Result<(), MachineError> {
        let begun = Instant::now();
        self.map_memory(stream).await?;
        tracing::debug!(dir = %self.dir.path().display(), took = ?begun.elapsed(), "mapped the memory");
        let uri = format!("file:{}", layout::stream(stream.name()));
        // QEMU reports the end of a load as an event only with this capability.
        let events = MigrateSetCapabilities {
            capabilities: vec![Capability {
                capability: "events",
                state: true,
            }],
        };
        let load = MigrateIncoming {
            uri,
            exit_on_error: self.supports.exit_on_error.then_some(false),
        };
        let (events, loading) = tokio::join!(biased; self.qmp.run(events), self.qmp.run(load));
        events?;
        loading?;
        // Saved while QEMU loads. Until then, the operation or the snapshot keeps the files of the memory.
        self.record.save(&self.dir)?;
        failpoint::reached_by("restore.loading", self.process.id().pid);
        let deadline = Instant::now() + LOAD_TIMEOUT;
        loop {
            match self.event(deadline, "the load of a snapshot").await? {
                Event::Migration { status } => match status {
                    MigrationStatus::Completed => {
                        failpoint::reached_by("restore.loaded", self.process.id().pid);
                        if self.supports.set_active && !self.record.layers.is_empty() {
                            activate_disk(&self.qmp).await?;
                        }
                        return Ok(());
                    }
                    MigrationStatus::Failed | MigrationStatus::Cancelled => {
                        return Err(MachineError::Load(self.load_problem().await));
                    }
                    MigrationStatus::Other => {}
                },
                other => self.note(&other),
            }
        }
    }

    async fn load_problem(&self) -> String {
        let said = match self.qmp.run(QueryMigrate).await {
            Ok(info) => info.error_desc,
            Err(error) => Some(error.to_string()),
        };
        said.filter(|text| !text.is_empty())
            .unwrap_or_else(|| log_tail(&self.dir))
    }

    /// Renames the VM: a process from the pool becomes the VM `vm`. This renames its folder. The QEMU process is not
    /// affected, since it does not use the folder's path: it received its sockets as open descriptors.
    pub fn rename(&mut self, vm: &VmName) -> Result<(), MachineError> {
        let dir = self.engine.layout.vm(vm);
        let _nobody_looks = self.engine.naming.write();
        fs::rename(self.dir.path(), dir.path()).map_err(system("cannot rename a VM's folder"))?;
        failpoint::reached("restore.folder-renamed");
        self.dir = dir;
        Ok(())
    }

    /// Sets the boot number of a process from the pool. The number is saved when the process is claimed.
    pub fn set_boot(&mut self, boot: u64) {
        self.record.boot = boot;
    }

    /// Starts the guest. From now on the process is the VM, and an agent that restarts keeps it. Returns the time at
    /// which the guest started.
    pub async fn resume(&mut self) -> Result<Instant, MachineError> {
        self.raised_priority = Some(self.raise_priority());
        let runs = self.claim_and_resume().await;
        self.raised_priority = None;
        runs
    }

    /// Starts a guest that ran on another node until now. Like [`Self::resume`], but the process keeps its raised priority
    /// for a moment longer, because clients wait for the guest's first response.
    pub async fn arrive(&mut self) -> Result<Instant, MachineError> {
        let runs = self.claim_and_resume().await?;
        if let Some(raised_priority) = self.raised_priority.take() {
            raised_priority.for_longer(ARRIVAL);
        }
        Ok(runs)
    }

    async fn claim_and_resume(&mut self) -> Result<Instant, MachineError> {
        let begun = Instant::now();
        let claim = self.new_claim();
        if let Some(claim) = &claim {
            claim.write(&self.dir)?;
            failpoint::reached_by("restore.claimed", self.process.id().pid);
        }
        let claimed = Instant::now();
        let resumed = self.cont().await;
        let runs = Instant::now();
        self.explained(resumed, "cont").await?;
        failpoint::reached("restore.resumed");
        tracing::debug!(
            dir = %self.dir.path().display(), claim = ?claimed - begun, cont = ?runs - claimed,
            "started the guest"
        );
        let was_held = std::mem::take(&mut self.record.held);
        if let Some(claim) = claim {
            self.record_claim(&claim)?;
            failpoint::reached("restore.recorded");
        } else if was_held {
            self.record.save(&self.dir)?;
        }
        Ok(runs)
    }

    /// Makes the process the VM without starting its guest.
    pub fn claim(&mut self) -> Result<(), MachineError> {
        self.raised_priority = None;
        match self.new_claim() {
            Some(claim) => self.record_claim(&claim),
            None => Ok(()),
        }
    }

    /// Returns the claim for a process that is not the VM yet, otherwise `None`.
    fn new_claim(&self) -> Option<Claim> {
        (self.record.stage != Stage::Running).then(|| Claim {
            process: self.process.id(),
            boot: self.record.boot,
            at: now_ms(),
        })
    }

    fn record_claim(&mut self, claim: &Claim) -> Result<(), MachineError> {
        self.record.take(claim);
        self.record.save(&self.dir)?;
        let score = match self.record.base {
            None => oom::BOOTED,
            Some(_) => oom::FORK,
        };
        set_oom_score(claim.process.pid, score)
            .map_err(system("cannot set the out-of-memory score of QEMU"))
    }

    /// Sends `cont`. Right after a load QEMU may reject the command until it has finished its cleanup, so this retries
    /// for up to 2 s.
    pub(crate) async fn cont(&self) -> Result<(), MachineError> {
        let deadline = Instant::now() + Duration::from_secs(2);
        loop {
            match self.qmp.run(Cont).await {
                Ok(_) => return Ok(()),
                Err(QmpError::Refused { reason, .. })
                    if Instant::now() < deadline && reason.contains("not finalized") =>
                {
                    sleep(Duration::from_micros(200)).await;
                }
                Err(error) => return Err(error.into()),
            }
        }
    }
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

/// Current time, milliseconds since the epoch.
fn now_ms() -> u64 {
    let since = SystemTime::now().duration_since(UNIX_EPOCH);
    // A clock before the epoch counts as 0.
    since.map_or(0, |since| since.as_millis() as u64)
}
