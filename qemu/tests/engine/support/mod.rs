//! A host for test machines: temporary directories and the guest image.

pub mod devices;
pub mod echo;
pub mod memory;
pub mod planted;
pub mod random;
pub mod records;

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::Context as _;
use os::cgroups::{Cgroups, Limits, NoCgroup};
use qemu::{
    TRACKING_LIBRARY,
    bases::Bases,
    checksum::{CheckedStream, StreamRef},
    confinement::Confinement,
    console::{ReadyLine, Wire},
    disk::Overlays,
    exits::ExitHistory,
    fork_server::{ForkServers, NoCopy, ServedFor},
    hardware::{Accelerator, Device, Hardware, MachineType},
    kvm,
    layout::Layout,
    machine::fork_server_for,
    machine::{
        Engine, Launch, Machine, MachineEvent,
        capture::{
            AfterCapture, CaptureRequest, Captured, EarlyBases, Expected, Mode, PrepareRequest,
        },
    },
    memory::Tracking,
    names::{BaseName, DiskLayerName, StreamName, VmName},
    port::Line,
    program::{Program, Qemu, Wanted},
    record::{HOST_BOOT, VmRecord, host_boot},
    shared_memory::Tmpfs,
    spec::{NetworkLine, Start, counter_words},
    working_sets::WorkingSets,
};
use tokio::{
    runtime::Runtime,
    time::{Instant, timeout_at},
};

pub const DISK: u64 = 1 << 30;

/// Machine type and number of processors of a test machine.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topology {
    pub machine: MachineType,
    pub cpus: u32,
}

impl From<u32> for Topology {
    /// A `microvm` with this number of processors.
    fn from(cpus: u32) -> Self {
        Self {
            machine: MachineType::Microvm,
            cpus,
        }
    }
}
const GID: u32 = 1_879_048_192;

/// This host's QEMU.
static QEMU: LazyLock<Arc<Program>> =
    LazyLock::new(|| match Qemu::new("qemu-system-x86_64").program() {
        Ok(program) => program,
        Err(problem) => panic!("{problem}"),
    });

/// KVM if this host supports it, so that test guests run like those of users.
static ACCELERATOR: LazyLock<Accelerator> = LazyLock::new(|| {
    let needs_kvm = std::env::var("FP_TEST_ACCELERATOR").as_deref() == Ok("kvm");

    // Runs in a separate thread: a thread inside an async runtime must not block on another runtime.
    let check = || check_kvm().unwrap_or_else(|error| panic!("cannot test KVM: {error}"));
    match std::thread::spawn(check).join() {
        Ok(Ok(())) => Accelerator::Kvm,
        Ok(Err(problem)) if needs_kvm => panic!("{problem}"),
        Ok(Err(_)) => Accelerator::Tcg,
        Err(panic) => std::panic::resume_unwind(panic),
    }
});

fn check_kvm() -> anyhow::Result<Result<(), kvm::KvmProblem>> {
    fs::create_dir_all(env!("CARGO_TARGET_TMPDIR"))?;
    let data = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR"))?;
    let layout = Layout::create(data.path(), None)?;
    layout.install_tracking_library(TRACKING_LIBRARY)?;

    let confinement = Confinement::new(&layout, Vec::new())?;
    Ok(Runtime::new()?.block_on(kvm::check(&QEMU, &confinement, Some((GID + 1, GID)))))
}

/// The request to prepare the capture `name`.
pub fn preparation(name: &str) -> PrepareRequest {
    PrepareRequest {
        stream: StreamName(name.into()),
        layer: DiskLayerName(format!("after-{name}")),
        mode: Mode::Auto,
        cancel: Default::default(),
    }
}

/// The newest `q35` type of this host's QEMU.
pub fn q35() -> MachineType {
    QEMU.machine(Wanted::Q35)
}

pub struct Host {
    pub engine: Arc<Engine>,
    /// Size of the guests' disks, bytes. The image's file system uses the first [`DISK`] bytes.
    pub disk: u64,
    /// Size of the guests' memory, bytes.
    pub memory: u64,
    /// Receives the connections to the guests' serial ports. `None` if the guests have none.
    pub port: Option<Line>,
    pub cmdline: String,
    _data: tempfile::TempDir,
}

fn image_dir() -> PathBuf {
    std::env::var_os("FP_TEST_IMAGE")
        .map(PathBuf::from)
        .unwrap_or_else(|| Path::new(env!("CARGO_MANIFEST_DIR")).join("../.local/image/tiny"))
}

impl Host {
    pub fn new() -> anyhow::Result<Self> {
        Self::with_tracking(true)
    }

    pub fn with_tracking(track_writes: bool) -> anyhow::Result<Self> {
        Self::with(track_writes, false)
    }

    /// A host whose captures start fork servers, unless its guests run under KVM.
    pub fn with_fork_servers() -> anyhow::Result<Self> {
        let mut host = Self::new()?;
        Arc::get_mut(&mut host.engine)
            .context("the engine is shared")?
            .fork_servers = ForkServers::new(2);
        Ok(host)
    }

    /// Allows KSM to merge the pages of the guests.
    pub fn merging(track_writes: bool) -> anyhow::Result<Self> {
        Self::with(track_writes, true)
    }

    fn with(track_writes: bool, merge_memory: bool) -> anyhow::Result<Self> {
        // Use a directory on disk, since a node's data directory is also on disk.
        let target = Path::new(env!("CARGO_TARGET_TMPDIR"));
        fs::create_dir_all(target)?;
        let data = tempfile::tempdir_in(target)?;
        let layout = Layout::create(data.path(), Some(GID))?;
        layout.install_tracking_library(TRACKING_LIBRARY)?;
        let image = image_dir();
        for name in ["vmlinuz", "initrd", "disk.qcow2"] {
            let from = image.join(name);
            fs::copy(&from, layout.image(name)).with_context(|| {
                format!(
                    "{}: run deploy/build-image.sh tiny .local/image/tiny",
                    from.display()
                )
            })?;
            layout.share_image(&layout.image(name))?;
        }
        let env = fs::read_to_string(image.join("image.env"))?;
        let cmdline = env
            .split('"')
            .nth(1)
            .context("image.env has no CMDLINE")?
            .to_owned();
        let confinement = Arc::new(Confinement::new(&layout, Vec::new())?);
        let engine = Engine {
            working_sets: WorkingSets::new(layout.clone()),
            bases: Bases::open(layout.clone())?,
            layer_use: Default::default(),
            tmpfs: Some(Tmpfs::new()?),
            overlays: Overlays::new(layout.clone(), "qemu-img".into()),
            layout,
            qemu: Qemu::new("qemu-system-x86_64"),
            zygotes: Some(Default::default()),
            fork_servers: Default::default(),
            tracking: track_writes.then(tracking),
            merge_memory,
            aslr: true,
            early_bases: Some(EarlyBases::new(0).at_once()),
            // Tests do not use control groups.
            cgroups: Cgroups::none(NoCgroup::NotMounted),
            priorities: Arc::default(),
            numa: Arc::default(),
            confinement,
            verifies_seals: true,
            search: Default::default(),
            host_boot: host_boot(Path::new(HOST_BOOT))?,
            naming: Default::default(),
        };
        let counter = match *ACCELERATOR {
            Accelerator::Kvm => None,
            Accelerator::Tcg => qemu::host::tsc_khz().map(counter_words),
        };
        let cmdline = format!("{cmdline} {}", counter.unwrap_or_default());
        Ok(Self {
            engine: Arc::new(engine),
            disk: DISK,
            memory: 256 << 20,
            port: None,
            cmdline,
            _data: data,
        })
    }

    pub fn launch(&self, name: &str, topology: Topology) -> Launch {
        // Derives a different user id for each VM from its name. This is sufficient for a handful of VMs.
        let uid = GID
            + 1
            + name
                .bytes()
                .fold(0u32, |n, b| (n * 31 + u32::from(b)) % 60_000);
        // Uses the same condition as the agent.
        let has_clock =
            topology.machine == MachineType::Microvm && *ACCELERATOR == Accelerator::Kvm;
        Launch {
            boot_size: None,
            vm: VmName(name.into()),
            boot: 1,
            has_run: false,
            exits: ExitHistory::default(),
            user: Some((uid, GID)),
            owner: Some("test".to_owned()),
            stream: None,
            copy_of: None,
            hardware: Hardware {
                machine: topology.machine,
                accelerator: *ACCELERATOR,
                cpu_model: ACCELERATOR.best_cpu().into(),
                cpu_features: Default::default(),
                cpus: topology.cpus,
                memory_bytes: self.memory,
                devices: [Device::Disk, Device::Rng]
                    .into_iter()
                    .chain(
                        self.port
                            .iter()
                            .flat_map(|_| [Device::Port, Device::FewPorts]),
                    )
                    .chain(has_clock.then_some(Device::Rtc))
                    .chain([Device::Balloon])
                    .collect(),
            },
            limits: Limits::default(),
            start: Start::Incoming,
            layers: vec![DiskLayerName(name.into())],
            disk_bytes: self.disk,
            new_layer: true,
            image_disk: Some("disk.qcow2".into()),
            image_layers: Vec::new(),
            ready_line: ReadyLine::None,
            console: Wire::default(),
            network: NetworkLine {
                mac: [2, 0, 0, 0, 0, 1],
                group_mac: [2, 0, 0, 0, 1, 1],
            },
            network_link: Default::default(),
            port: self.port.clone(),
            seed: None,
            cdrom: None,
            priority: qemu::machine::StartPriority::Normal,
        }
    }

    pub async fn boot(
        &self,
        name: &str,
        topology: impl Into<Topology>,
        flag: &str,
    ) -> anyhow::Result<Machine> {
        let topology = topology.into();
        for attempt in 1..=3 {
            let mut machine = self
                .start(name, topology.clone(), flag, attempt == 1)
                .await?;
            machine.resume().await?;
            let mut ready = machine.ready();
            // A cold boot under TCG occasionally hangs. This is not the subject of these tests, so try again.
            if tokio::time::timeout(Duration::from_secs(90), ready.wait_for(|ready| *ready))
                .await
                .is_ok()
            {
                return Ok(machine);
            }
            eprintln!("{name} did not boot in attempt {attempt}");
            machine.kill().await?;
        }
        anyhow::bail!("the guest did not boot in three attempts")
    }

    /// Starts a machine with a kernel. Its guest has not run yet.
    pub async fn start(
        &self,
        name: &str,
        topology: Topology,
        flag: &str,
        new_layer: bool,
    ) -> anyhow::Result<Machine> {
        let mut launch = self.launch(name, topology);
        launch.start = Start::Boot {
            kernel: "images/vmlinuz".into(),
            initrd: Some("images/initrd".into()),
            cmdline: format!("{} {flag}", self.cmdline),
        };
        launch.new_layer = new_layer;
        launch.ready_line = ReadyLine::Text("forkypig-guest ready".into());
        Ok(Machine::launch(&self.engine, launch).await?)
    }

    pub async fn capture(
        &self,
        machine: &mut Machine,
        name: &str,
        mode: Mode,
        running: bool,
        after_capture: AfterCapture,
    ) -> Result<Captured, qemu::machine::capture::CaptureError> {
        let request = CaptureRequest {
            served_for: Some(ServedFor {
                purpose: qemu::fork_server::Purpose::Snapshot,
                owner: "test".to_owned(),
                snapshot: name.to_owned(),
            }),
            stream: StreamName(name.into()),
            layer: DiskLayerName(format!("after-{name}")),
            disk_bytes: self.disk,
            mode,
            after_capture,
            ticket: None,
            cancel: Default::default(),
        };
        machine.capture(request, running).await
    }

    pub async fn load(
        &self,
        name: &str,
        captured: &Captured,
        stream: &str,
    ) -> anyhow::Result<Machine> {
        let expected = Expected {
            can_be_served: false,
            layers: captured.layers.clone(),
            hardware: captured.hardware.clone(),
        };
        let topology = Topology {
            machine: captured.hardware.machine.clone(),
            cpus: captured.hardware.cpus,
        };
        let mut child = self.wait(name, &expected, topology).await?;
        let stream = self.checked(stream, captured).await?;
        child.load(&stream).await?;
        Ok(child)
    }

    /// Starts a fork as a copy of its snapshot's fork server.
    pub async fn copy(
        &self,
        name: &str,
        captured: &Captured,
        stream: &str,
    ) -> anyhow::Result<Result<Machine, NoCopy>> {
        let topology = Topology {
            machine: captured.hardware.machine.clone(),
            cpus: captured.hardware.cpus,
        };
        let mut launch = self.launch(name, topology);
        launch.layers.extend(captured.layers.clone());

        let stream_name = StreamName(stream.into());
        match fork_server_for(&self.engine, &launch, &stream_name) {
            Ok(server) => launch.copy_of = Some(server),
            Err(reason) => return Ok(Err(reason)),
        }
        launch.stream = Some(stream_name);

        let mut child = Machine::launch(&self.engine, launch).await?;
        child.load(&self.checked(stream, captured).await?).await?;
        Ok(Ok(child))
    }

    /// Starts a fork from a stream that the test has written or changed.
    pub async fn load_edited(
        &self,
        name: &str,
        captured: &Captured,
        stream: &str,
    ) -> anyhow::Result<Machine> {
        let path = self.engine.layout.stream(&StreamName(stream.into()));
        let edited = Captured {
            stream_checksum: crc32fast::hash(&fs::read(path)?),
            ..captured.clone()
        };
        self.load(name, &edited, stream).await
    }

    /// Verifies the checksum of a stream.
    pub async fn checked(
        &self,
        stream: &str,
        captured: &Captured,
    ) -> anyhow::Result<CheckedStream> {
        let reference = StreamRef {
            name: StreamName(stream.into()),
            checksum: captured.stream_checksum,
            base: captured.memory[0].0.clone(),
        };
        Ok(CheckedStream::check(&self.engine.bases, reference).await?)
    }

    /// Starts a process that waits for a stream.
    pub async fn wait(
        &self,
        name: &str,
        with: &Expected,
        topology: impl Into<Topology>,
    ) -> anyhow::Result<Machine> {
        let mut launch = self.launch(name, topology.into());
        launch.layers = std::iter::once(DiskLayerName(name.into()))
            .chain(with.layers.clone())
            .collect();
        Ok(Machine::launch(&self.engine, launch).await?)
    }

    pub async fn adopt(&self, name: &str, record: VmRecord) -> anyhow::Result<Option<Machine>> {
        let vm = VmName(name.into());
        let loaded =
            VmRecord::load(&self.engine.layout.vm(&vm))?.context("the VM has no record")?;
        assert_eq!(loaded, record);
        Ok(Machine::adopt(
            &self.engine,
            &vm,
            loaded,
            Wire::default(),
            None,
            &Default::default(),
        )
        .await?)
    }
}

impl Drop for Host {
    fn drop(&mut self) {
        // Kill the guests that a failed test has left.
        let root = self.engine.layout.root();
        for pid in qemu::host::processes_of(root).unwrap_or_default() {
            let raw = i32::try_from(pid)
                .ok()
                .and_then(rustix::process::Pid::from_raw);
            if let Some(raw) = raw {
                // Fails if the process has ended meanwhile.
                let _gone = rustix::process::kill_process(raw, rustix::process::Signal::KILL);
            }
        }
        drop(fs::set_permissions(root, fs::Permissions::from_mode(0o700)));
    }
}

/// How the kernel tracks writes. `FP_TEST_TRACKING=marks` tests the method of kernels before Linux 6.7.
fn tracking() -> Tracking {
    match std::env::var("FP_TEST_TRACKING").as_deref() {
        Ok("marks") => Tracking::Marks,
        _ => Tracking::Protection,
    }
}

/// Limit for merging a chain.
const MERGE_TIMEOUT: Duration = Duration::from_secs(60);

/// Merges a machine's layers as its owner would, until the time `until`, or until nothing is left to merge if that is
/// `None`. Returns the number of steps.
pub async fn merge(
    machine: &mut Machine,
    name: &mut u32,
    until: Option<Instant>,
) -> anyhow::Result<u32> {
    let deadline = until.unwrap_or_else(|| Instant::now() + MERGE_TIMEOUT);
    let mut steps = 0;
    loop {
        machine.request_merge();
        if until.is_none() && !machine.is_merging() {
            return Ok(steps);
        }
        match timeout_at(deadline, machine.next_event()).await {
            Ok(MachineEvent::Merge) => {
                *name += 1;
                steps += 1;
                machine
                    .continue_merge(DiskLayerName(format!("merged{name}")))
                    .await?;
            }
            Ok(MachineEvent::CopyEarly) => {
                *name += 1;
                machine.copy_early(BaseName(format!("early{name}"))).await?;
            }
            Ok(MachineEvent::FreeSealed) => machine.free_sealed_pages().await?,
            Ok(MachineEvent::ShareLayer) => _ = machine.share_layer().await?,
            Ok(MachineEvent::GuestStopped) => {}
            Ok(MachineEvent::Ended(ending)) => anyhow::bail!("the machine ended: {ending:?}"),
            Err(_) if until.is_some() => return Ok(steps),
            Err(_) => anyhow::bail!("a merge did not end in time"),
        }
    }
}
