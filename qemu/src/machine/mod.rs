//! One machine: a QEMU process with its QMP session, console and disk chain. The owner of a [`Machine`] is the only one
//! that changes it.

pub mod capture;
mod denied;
mod devices;
mod end;
mod errors;
mod events;
mod firmware;
mod initrd;
mod launch;
mod layer_disk;
mod load;
pub mod merge;
mod network;
mod rescue;
mod resize;
mod rest;
mod seed;
mod start;

use std::{
    collections::BTreeSet,
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::PathBuf,
    sync::{Arc, atomic::AtomicBool},
    time::Duration,
};

use os::{
    cgroups::Cgroups,
    jail::NetworkJail,
    priority::{Priorities, RaisedPriority},
    process::{Process, ProcessId},
};
use parking_lot::{Mutex, RwLock};
use tokio::{
    sync::{broadcast, mpsc, watch},
    time::{Instant, timeout, timeout_at},
};

use self::{
    capture::{Early, EarlyBases, Freeing, prepared::Prepared},
    errors::system,
    merge::progress::Merging,
};
use crate::{
    bases::Bases,
    console::Console,
    disk::Overlays,
    layout::{Layout, VmDir},
    memory::{MainMemory, Memory, Tracking},
    names::LayerName,
    port::{Port, PortHold},
    preload::Library,
    program::{Qemu, features::Supports},
    qmp::{
        Event, Qmp, QmpError, QueryBlock, QueryBlockstats, QueryRamblock, QueryStatus, RunState,
        ShutdownCause, Stop, SystemPowerdown,
    },
    record::VmRecord,
    shared_memory::{SharedMemory, Tmpfs},
};

pub use self::errors::MachineError;

pub use self::{
    end::Ending,
    launch::{Launch, StartPriority},
    load::Shape,
    rescue::{Rescue, RescueOutcome},
    rest::freeze_disk,
};

/// How long to wait for the process to end after its QMP session has failed.
const ENDING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait until the traffic of the port has stopped. It takes a few milliseconds.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of bytes from the end of QEMU's log that are added to an error.
const LOG_TAIL: u64 = 600;

/// Runs blocking system calls on a separate thread. `what` describes their failure.
pub(crate) async fn in_thread<T: Send + 'static>(
    what: &'static str,
    work: impl FnOnce() -> io::Result<T> + Send + 'static,
) -> Result<T, MachineError> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(io::Error::other)
        .flatten()
        .map_err(system(what))
}

/// State of a guest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum GuestState {
    /// The guest runs.
    Running,
    /// The guest is paused or was not started yet.
    Paused,
    /// QEMU paused the guest because the host's disk is full. `cont` repeats the failed write.
    DiskFull,
    /// QEMU paused the guest after an internal KVM error. The guest cannot continue. Contains the end of QEMU's log.
    Broken(String),
}

/// State that all machines of a node share.
#[derive(Debug)]
pub struct Engine {
    /// Paths in the data directory.
    pub layout: Layout,
    /// The files of guests' memory.
    pub bases: Bases,
    /// Whether snapshots may have memory layers. False while other nodes could not load them; never false again.
    pub memory_layers: AtomicBool,
    /// Provides the memory of booted guests. `None` if they get anonymous memory.
    pub tmpfs: Option<Tmpfs>,
    pub overlays: Overlays,
    /// The QEMU binary.
    pub qemu: Qemu,
    /// How the kernel tracks writes to guests' memory. `None` if it does not.
    pub tracking: Option<Tracking>,
    /// Whether the kernel may merge equal pages of processes that are started from now on.
    pub merge_memory: bool,
    /// Whether processes that are started from now on have a randomised address space.
    pub aslr: bool,
    /// Creates the control groups of QEMU processes.
    pub cgroups: Cgroups,
    /// The network namespace of QEMU processes. `None` if the host lets the agent create none.
    pub jail: Option<NetworkJail>,
    /// The DNS search domains of guests that are started from now on.
    pub search: RwLock<Vec<String>>,
    /// Sets the scheduling priorities of QEMU processes.
    pub priorities: Arc<Priorities>,
    /// How the bases of booted machines are created before a capture needs them. `None` to create none.
    pub early_bases: Option<EarlyBases>,
    /// Boot id of the host.
    pub host_boot: String,
    /// Locked for writing while a VM's folder is renamed, and for reading while all VM folders are listed.
    pub naming: RwLock<()>,
}

/// A machine with a running QEMU process.
pub struct Machine {
    pub(crate) engine: Arc<Engine>,
    pub(crate) dir: VmDir,
    pub(crate) record: VmRecord,
    pub(crate) process: Process,
    pub(crate) qmp: Qmp,
    pub(crate) events: mpsc::Receiver<Event>,
    pub(crate) memory: Option<Arc<Mutex<Memory>>>,
    /// The memory that was mapped before the stream is loaded: see [`Shape::stream`].
    mapped_ahead: Option<crate::memory_map::MemoryMap>,
    /// The memory that the guest was booted on, once it was needed.
    pub(crate) shared_memory: Option<Arc<SharedMemory>>,
    /// When to search that memory for unused pages.
    pub(crate) freeing: Freeing,
    /// An overlay that is open in QEMU but not in use yet.
    pub(crate) spare: Option<LayerName>,
    /// Size of the disk, bytes. `None` if QEMU must be asked.
    known_disk_bytes: Option<u64>,
    /// Work done ahead for a capture.
    pub(crate) prepared: Option<Prepared>,
    /// State of the base that is created before a capture needs it.
    pub(crate) early: Early,
    /// State of merging the disk's layers.
    pub(crate) merging: Merging,
    console: Console,
    /// The port of the agent in the guest, if it is connected.
    port: Option<Port>,
    cause: Option<ShutdownCause>,
    /// Path of the process's control group.
    group: Option<PathBuf>,
    /// Raises the priority of the process. Held while a stream is loaded, since a client waits for that.
    raised_priority: Option<RaisedPriority>,
    /// Whether the agent has killed the process.
    asked_to_end: bool,
    /// True if this agent started the process, so no earlier agent can have scanned its memory.
    pub(crate) fresh: bool,
    /// Whether the guest's kernel is known to have started, or needs nothing from QEMU to start.
    kernel_ran: bool,
    /// Optional features of the QEMU binary. All off for a process that an earlier agent started: only new processes
    /// load streams, so the features are not needed.
    supports: Supports,
    /// Whether QEMU has reported that the guest was stopped, and [`Machine::happened`] has not returned that yet.
    pub(crate) stood_still: bool,
    /// Whether the guest has released the disk for the first boot.
    seed_is_gone: bool,
    /// The files on the disk for layers. `None` if they are unknown.
    layer_disk: Option<crate::layer_disk::LayerDisk>,
}

impl Machine {
    /// The VM's record in its current state.
    pub fn record(&self) -> &VmRecord {
        &self.record
    }

    /// Identity of the QEMU process.
    pub fn process(&self) -> ProcessId {
        self.process.id()
    }

    /// Version of QEMU, such as "10.0.2".
    pub fn qemu_version(&self) -> &str {
        self.qmp.version()
    }

    /// Becomes true when the guest has printed its ready line.
    pub fn ready(&self) -> watch::Receiver<bool> {
        self.console.ready()
    }

    /// Subscribes to the guest's console output from now on.
    pub fn follow_console(&self) -> broadcast::Receiver<Vec<u8>> {
        self.console.follow()
    }

    /// Pauses the guest.
    pub async fn pause(&self) -> Result<(), MachineError> {
        let _priority = self.raise_priority();
        self.qmp.run(Stop).await?;
        Ok(())
    }

    /// Asks QEMU whether the guest runs, and if not, whether QEMU itself stopped it.
    pub async fn state(&self) -> Result<GuestState, MachineError> {
        Ok(match self.qmp.run(QueryStatus).await?.status {
            RunState::Running => GuestState::Running,
            // By default QEMU stops a guest on a write error only if the host's disk is full. It reports other errors
            // to the guest.
            RunState::IoError => GuestState::DiskFull,
            RunState::InternalError => GuestState::Broken(log_tail(&self.dir)),
            _ => GuestState::Paused,
        })
    }

    /// Asks QEMU whether the guest runs.
    pub async fn is_running(&self) -> Result<bool, MachineError> {
        Ok(self.state().await? == GuestState::Running)
    }

    /// Presses the VM's power button (ACPI).
    pub async fn press_power_button(&self) -> Result<(), MachineError> {
        self.qmp.run(SystemPowerdown).await?;
        Ok(())
    }

    /// Opens the guest's main memory for reading.
    pub async fn main_memory(&self) -> Result<MainMemory, MachineError> {
        let blocks = self.qmp.run(QueryRamblock).await?;
        MainMemory::open(&self.process, &blocks.human_readable_text)
            .map_err(system("cannot open the guest's memory"))
    }

    /// The library that is preloaded into the process. Processes of released agents do not answer.
    pub(crate) fn library(&self) -> Library {
        Library::new(self.dir.clone(), self.record.hardware.memory_bytes)
    }

    /// Stops the traffic between the host and the agent in the guest until the result is dropped. Returns once QEMU no
    /// longer writes to the guest's memory because of it.
    pub(crate) async fn hold_port(&self) -> Result<Option<PortHold>, MachineError> {
        let Some(port) = &self.port else {
            return Ok(None);
        };
        let held = port.hold();
        let on_the_way = || {
            port.on_the_way()
                .map_err(system("cannot read a port's state"))
        };
        let deadline = Instant::now() + PORT_TIMEOUT;
        let mut before = on_the_way()?;
        // A guest that keeps writing fills the socket, and then waits.
        while Instant::now() < deadline {
            // QEMU answers after it has handled what is ready. Data moves in two steps.
            self.qmp.run(QueryStatus).await?;
            self.qmp.run(QueryStatus).await?;
            let now = on_the_way()?;
            if now == before {
                break;
            }
            before = now;
        }
        Ok(Some(held))
    }

    /// Gives the process priority over those of other guests until the result is dropped.
    pub fn raise_priority(&self) -> RaisedPriority {
        let group = self.group.as_deref();
        self.engine.priorities.first(self.process.id(), group)
    }

    /// Changes the record and saves it.
    pub fn update_record(
        &mut self,
        change: impl FnOnce(&mut VmRecord),
    ) -> Result<(), MachineError> {
        change(&mut self.record);
        Ok(self.record.save(&self.dir)?)
    }

    /// Returns the next QMP event. Fails when the process ends or the deadline passes.
    pub(crate) async fn event(
        &mut self,
        deadline: Instant,
        what: &'static str,
    ) -> Result<Event, MachineError> {
        let next = async {
            tokio::select! {
                biased;
                event = self.events.recv() => match event {
                    Some(event) => Ok(event),
                    // QEMU closes the session when it ends.
                    None => Err(self.process.wait().await),
                },
                exit = self.process.wait() => Err(exit),
            }
        };
        match timeout_at(deadline, next).await {
            Err(_) => Err(MachineError::TimedOut(what)),
            Ok(Ok(event)) => Ok(event),
            Ok(Err(exit)) => {
                let exit = exit.map_err(system("cannot wait for QEMU"))?;
                Err(MachineError::Ended {
                    what,
                    exit,
                    log: log_tail(&self.dir),
                })
            }
        }
    }

    /// Replaces the error of a failed connection by the exit status, if it failed because the process ended.
    async fn explained<T>(
        &self,
        result: Result<T, MachineError>,
        what: &'static str,
    ) -> Result<T, MachineError> {
        let Err(MachineError::Qmp(QmpError::Connection { .. }) | MachineError::System { .. }) =
            &result
        else {
            return result;
        };
        match timeout(ENDING_TIMEOUT, self.process.wait()).await {
            Ok(Ok(exit)) => Err(MachineError::Ended {
                what,
                exit,
                log: log_tail(&self.dir),
            }),
            // The process is still running, or its exit status cannot be read.
            Ok(Err(_)) | Err(_) => result,
        }
    }

    pub(crate) fn note(&mut self, event: &Event) {
        match event {
            Event::Shutdown { reason } => self.cause = Some(*reason),
            Event::Stop { .. } => self.stood_still = true,
            Event::Resume { .. } => self.stood_still = false,
            Event::DeviceDeleted { .. }
            | Event::JobStatusChange { .. }
            | Event::Migration { .. } => {}
        }
        self.note_seed(event);
        self.merging.note(event, self.record.merge.as_ref());
    }
}

/// Returns the names of all block nodes.
///
/// The names are taken from the nodes' statistics. `query-named-block-nodes` crashes QEMU 10.0 between the end of a
/// `block-stream` job and its `job-dismiss`, since the job's filter node then has no child.
pub(crate) async fn block_nodes(qmp: &Qmp) -> Result<BTreeSet<String>, QmpError> {
    let query_nodes = true;
    let nodes = qmp.run(QueryBlockstats { query_nodes }).await?;
    Ok(nodes
        .into_iter()
        .filter_map(|node| node.node_name)
        .collect())
}

/// Returns the block node that a device uses, among the nodes whose names begin with `prefix`.
async fn used_node(qmp: &Qmp, prefix: &str) -> Result<Option<String>, QmpError> {
    let devices = qmp.run(QueryBlock).await?.into_iter();
    let mut nodes = devices.filter_map(|device| device.inserted?.node_name);
    Ok(nodes.find(|node| node.starts_with(prefix)))
}

/// Returns the end of QEMU's log on one line.
fn log_tail(dir: &VmDir) -> String {
    // If the log cannot be read, the error just lacks this part. Read only the end: QEMU can write any amount to its
    // log.
    let tail = || -> io::Result<Vec<u8>> {
        let mut log = File::open(dir.qemu_log())?;
        let length = log.metadata()?.len();
        log.seek(SeekFrom::Start(length.saturating_sub(LOG_TAIL)))?;
        let mut bytes = Vec::new();
        log.take(LOG_TAIL).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let text = String::from_utf8_lossy(&tail().unwrap_or_default()).into_owned();
    text.trim()
        .lines()
        .map(str::trim)
        // Every process says this at its start.
        .filter(|line| !line.contains("QEMU waiting for connection"))
        .collect::<Vec<_>>()
        .join("; ")
}
