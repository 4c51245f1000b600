//! A QEMU process with its connections and its record. All other parts of a machine act through it.

use std::{
    collections::BTreeSet,
    fs::File,
    io::{Read as _, Seek as _, SeekFrom},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use os::{
    numa::Resident, own_time::OwnTimer, priority::RaisedPriority, privileges::Privilege,
    process::Process,
};
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout, timeout_at},
};

use super::{
    engine::Engine,
    errors::{MachineError, in_thread, system},
};
use crate::{
    confinement,
    console::Console,
    cpu_features,
    hardware::{Accelerator, Device},
    layout::VmDir,
    loan::Loan,
    memory_slots::Grant,
    network_link::Card,
    port::{Port, PortBlock},
    preload::Library,
    process_memory::ProcessMemory,
    program::features::Supports,
    qmp::{
        Cont, Event, JobStatus, Qmp, QmpCommand, QmpError, QueryCpuModelExpansion, QueryStatus,
        RunState, ShutdownCause, Stop,
    },
    record::VmRecord,
    spec::SEED,
};

/// How long to wait for the process to end after its QMP session has failed.
const ENDING_TIMEOUT: Duration = Duration::from_secs(1);
/// How long to wait until the traffic of the port has stopped. It takes a few milliseconds.
const PORT_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of bytes from the end of QEMU's log that are added to an error.
const LOG_TAIL: u64 = 600;
/// Number of bytes from the end of QEMU's log in which refused system calls are searched.
const REFUSALS_TAIL: u64 = 16 << 10;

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

/// Limits a second, for reads and writes of all disks together. 0 means no limit.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskRates {
    pub operations: u64,
    pub bytes: u64,
}

/// Connections to a QEMU process.
pub(super) struct Connections {
    pub console: Console,
    pub port: Option<Port>,
    pub card: Option<Arc<Card>>,
    pub qmp: Qmp,
    pub events: mpsc::Receiver<Event>,
}

/// What QEMU's events have reported. Any part of the machine may receive an event that another part needs.
#[derive(Debug, Default)]
pub(super) struct Reported {
    pub shutdown: Option<ShutdownCause>,
    /// The guest was stopped, and the machine's owner does not know that yet.
    pub guest_stopped: bool,
    /// The guest has released the disk for the first boot.
    pub seed_released: bool,
    /// The job of the current merge has copied all data, or has failed.
    pub merge_job_ended: bool,
}

/// A running QEMU process.
pub(super) struct Instance {
    pub engine: Arc<Engine>,
    pub dir: VmDir,
    pub record: VmRecord,
    pub process: Process,
    pub qmp: Qmp,
    pub events: mpsc::Receiver<Event>,
    pub reported: Reported,
    pub console: Console,
    /// The port of the agent in the guest, if it is connected.
    port: Option<Port>,
    /// The VM's network link leads to this process while the card is kept.
    _card: Option<Arc<Card>>,
    /// Path of the process's control group.
    pub cgroup: Option<PathBuf>,
    /// Counts the process on its NUMA node.
    pub resident: Option<Resident>,
    /// Raises the priority of the process. Held while a stream is loaded, since a client waits for that.
    pub raised_priority: Option<RaisedPriority>,
    /// Whether the agent has killed the process.
    pub was_killed: bool,
    /// Whether this agent has loaded a starter into the process.
    pub has_starter: bool,
    /// The kvmclock of the stream that this agent has loaded, until the process becomes the VM.
    pub loaded_clock: Option<u64>,
    /// The limits of the disks. `None` if an earlier agent has set them, or a change has failed.
    pub disk_rates: Option<DiskRates>,
    /// The grant of a guest with maxima, if this agent knows it.
    pub grant: Option<Grant>,
    /// Optional features of the QEMU binary. All off for a process that an earlier agent started: only new processes
    /// load streams, so the features are not needed.
    pub supports: Supports,
}

impl Instance {
    pub fn new(
        engine: &Arc<Engine>,
        dir: VmDir,
        record: VmRecord,
        process: Process,
        connections: Connections,
        cgroup: Option<PathBuf>,
    ) -> Self {
        Self {
            engine: Arc::clone(engine),
            dir,
            record,
            process,
            qmp: connections.qmp,
            events: connections.events,
            reported: Reported::default(),
            console: connections.console,
            port: connections.port,
            _card: connections.card,
            cgroup,
            resident: None,
            raised_priority: None,
            was_killed: false,
            has_starter: false,
            loaded_clock: None,
            disk_rates: None,
            grant: None,
            supports: Supports::default(),
        }
    }

    pub fn pid(&self) -> u32 {
        self.process.id().pid
    }

    pub fn has_device(&self, device: Device) -> bool {
        self.record.hardware.devices.contains(&device)
    }

    pub fn save_record(&self) -> Result<(), MachineError> {
        Ok(self.record.save(&self.dir)?)
    }

    /// Changes the record and saves it.
    pub fn update_record(
        &mut self,
        change: impl FnOnce(&mut VmRecord),
    ) -> Result<(), MachineError> {
        change(&mut self.record);
        self.save_record()
    }

    /// The library that is preloaded into the process. Processes of released agents do not answer.
    pub fn library(&self) -> Library {
        Library::new(self.dir.clone(), self.record.hardware.memory_bytes)
    }

    /// Opens the address space of the process.
    pub async fn process_memory(&self) -> Result<ProcessMemory, MachineError> {
        let pid = self.pid();
        if Privilege::SysPtrace.is_held() {
            return Ok(ProcessMemory::direct(pid));
        }

        let library = self.library();
        in_thread("cannot open the guest's memory", move || {
            ProcessMemory::handed_over(pid, &library)
        })
        .await
    }

    /// Lets the process open these files, instead of those that it was lent before.
    pub async fn lend(&self, loans: Vec<Loan>) -> Result<(), MachineError> {
        let library = self.library();
        let data = self.engine.layout.root().to_owned();
        in_thread("cannot pass files to QEMU", move || {
            library.lend(&data, &loans)
        })
        .await
    }

    /// Runs a command that opens the files of `loans`. Afterwards the process has only those that QEMU keeps open.
    pub async fn run_with<C: QmpCommand>(
        &self,
        loans: Vec<Loan>,
        command: C,
    ) -> Result<C::Answer, MachineError> {
        let is_any_reusable = loans.iter().any(|loan| loan.is_reusable);
        self.lend(loans).await?;

        let answer = self.qmp.run(command).await;
        let is_refused = matches!(answer, Err(QmpError::Refused { .. }));
        if is_refused || (is_any_reusable && answer.is_ok()) {
            self.lend(Vec::new()).await?;
        }
        Ok(answer?)
    }

    /// Gives the process priority over those of other guests until the result is dropped.
    pub fn raise_priority(&self) -> RaisedPriority {
        let cgroup = self.cgroup.as_deref();
        self.engine.priorities.first(self.process.id(), cgroup)
    }

    /// Starts a timeout for the guest, which leaves out the time in which the host starves it.
    pub fn timer(&self, timeout: Duration) -> OwnTimer {
        OwnTimer::start(self.pid(), self.cgroup.as_deref(), timeout)
    }

    /// Notes the features of a guest under KVM in its record, unless they are known. Without them, its snapshots load
    /// only on a processor like this one.
    pub async fn learn_cpu_features(&mut self) {
        let hardware = &mut self.record.hardware;
        if hardware.accelerator != Accelerator::Kvm || !hardware.cpu_features.is_unknown() {
            return;
        }

        let model = &hardware.cpu_model;
        match self
            .qmp
            .run(QueryCpuModelExpansion::of(cpu_features::base_name(model)))
            .await
        {
            Ok(expanded) => {
                hardware.cpu_features.present = cpu_features::names(model, expanded).join(",")
            }
            Err(error) => {
                tracing::warn!(%error, "cannot ask for the features of a guest's CPU")
            }
        }
    }

    /// Pauses the guest.
    pub async fn pause(&self) -> Result<(), MachineError> {
        let _priority = self.raise_priority();
        self.qmp.run(Stop).await?;
        Ok(())
    }

    /// Sends `cont`. Right after a load QEMU may reject the command until it has finished its cleanup, so this retries
    /// for up to 2 s.
    pub async fn cont(&self) -> Result<(), MachineError> {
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

    /// Sends bytes to Forky Pig's agent in the guest. Does nothing if the machine has no port for that agent.
    pub fn send_to_agent(&self, bytes: &[u8]) -> std::io::Result<()> {
        match &self.port {
            Some(port) if self.record.hardware.devices.contains(&Device::Port) => {
                port.send_now(bytes)
            }
            _ => Ok(()),
        }
    }

    /// Stops the traffic between the host and the agent in the guest until the result is dropped. Returns once QEMU no
    /// longer writes to the guest's memory because of it.
    pub async fn block_port(&self) -> Result<Option<PortBlock>, MachineError> {
        let Some(port) = &self.port else {
            return Ok(None);
        };
        let block = port.block();

        let failure = "cannot read a port's state";
        let deadline = Instant::now() + PORT_TIMEOUT;
        let mut before = port.on_the_way().map_err(system(failure))?;
        // A guest that keeps writing fills the socket, and then waits.
        while Instant::now() < deadline {
            // QEMU answers after it has handled what is ready. Data moves in two steps.
            self.qmp.run(QueryStatus).await?;
            self.qmp.run(QueryStatus).await?;
            let now = port.on_the_way().map_err(system(failure))?;
            if now == before {
                break;
            }
            before = now;
        }
        Ok(Some(block))
    }

    /// Returns the next QMP event. Fails when the process ends or the deadline passes.
    pub async fn event(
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
    pub async fn explained(
        &self,
        result: Result<(), MachineError>,
        what: &'static str,
    ) -> Result<(), MachineError> {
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

    /// Keeps what an event reports.
    pub fn note(&mut self, event: &Event) {
        let reported = &mut self.reported;
        match event {
            Event::Shutdown { reason } => reported.shutdown = Some(*reason),
            Event::Stop { .. } => reported.guest_stopped = true,
            Event::Resume { .. } => reported.guest_stopped = false,
            Event::DeviceDeleted { device } => {
                reported.seed_released |= device.as_deref() == Some(SEED)
            }
            Event::JobStatusChange { id, status } => {
                if let Some(merge) = &self.record.merge {
                    reported.merge_job_ended |=
                        *status != JobStatus::Other && *id == merge.job_id();
                }
            }
            Event::Migration { .. } => {}
        }
    }

    /// Notes all events that have arrived.
    pub fn drain_events(&mut self) {
        while let Ok(event) = self.events.try_recv() {
            self.note(&event);
        }
    }
}

/// Returns the end of QEMU's log on one line.
pub(super) fn log_tail(dir: &VmDir) -> String {
    read_log_end(dir, LOG_TAIL)
        .trim()
        .lines()
        .map(str::trim)
        // Every process says this at its start.
        .filter(|line| !line.contains("QEMU waiting for connection"))
        .collect::<Vec<_>>()
        .join("; ")
}

/// Returns the system calls that were refused to a VM's current or last process.
pub fn refused_calls(dir: &VmDir) -> BTreeSet<String> {
    confinement::refused_calls(&read_log_end(dir, REFUSALS_TAIL))
}

/// Reads only the end, because QEMU can write any amount to its log. A log that cannot be read counts as empty.
fn read_log_end(dir: &VmDir, most: u64) -> String {
    let mut bytes = Vec::new();
    let _unreadable = File::open(dir.qemu_log()).and_then(|mut log| {
        let length = log.metadata()?.len();
        log.seek(SeekFrom::Start(length.saturating_sub(most)))?;
        log.take(most).read_to_end(&mut bytes)
    });
    String::from_utf8_lossy(&bytes).into_owned()
}
