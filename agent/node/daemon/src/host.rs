//! The host: its capabilities, the resources that the agent takes, and processes that an earlier agent left.

use std::{collections::BTreeSet, path::Path, sync::Arc};

use anyhow::Context as _;
use client::failure::chain;
use common::{
    host::{
        Host, NoTracking, Reserves,
        density::{self, Density, MergeMemory, NoMerging},
        fitness::HostFitness,
        group_name,
    },
    options::{Accel, RunOptions, Switch, WriteTracking},
};
use control::node::Node;
use egress::resolver::HostConfig;
use os::{
    cgroups::Cgroups, memory_limit::MemoryLimits, numa::Numa, privileges::Privilege, sys::spawn,
};
use parking_lot::RwLock;
use qemu::{
    bases::Bases,
    confinement::Confinement,
    disk::Overlays,
    fork_server::ForkServers,
    host,
    layout::Layout,
    machine::{Engine, capture::EarlyBases},
    memory::Tracking,
    names::VmName,
    program::Qemu,
    record::VmRecord,
    record::{HOST_BOOT, host_boot},
    shared_memory::Tmpfs,
    working_sets::WorkingSets,
    zygote::Zygotes,
};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use super::users::User;

/// Nice value of the agent, so that it runs before guests: see nice(2).
const NICE: i32 = -20;

/// The host's capabilities, and the engine that runs its VMs. `Err` holds the reason why a capability is missing.
pub(super) struct Capabilities {
    write_tracking: Result<Tracking, NoTracking>,
    can_merge: Result<(), NoMerging>,
    engine: Engine,
}

/// Prepares the data directory, and tests what this host can do.
pub(super) async fn inspect_host(options: &RunOptions) -> anyhow::Result<Capabilities> {
    let layout = Layout::create(&options.data_dir, Some(options.vm_uid_base))
        .context("cannot create the directories of the data directory")?;
    layout
        .install_tracking_library(qemu::TRACKING_LIBRARY)
        .context("cannot install the library that is preloaded into QEMU")?;
    storage::blobs::remove_parts(&layout)
        .context("cannot remove partial files of earlier imports")?;

    let write_tracking = match options.write_tracking {
        WriteTracking::Off => Err(NoTracking::Off),
        WriteTracking::Marks => Ok(Tracking::Marks),
        WriteTracking::Auto => match host::write_tracking(&layout.tracking_library()).await {
            Ok(Some(tracking)) => Ok(tracking),
            Ok(None) => Err(NoTracking::Unsupported),
            Err(error) => Err(NoTracking::Probe(error)),
        },
    };
    if let (WriteTracking::Auto, Err(problem)) = (options.write_tracking, &write_tracking) {
        tracing::warn!(
            problem = chain(problem),
            "VMs are paused while their memory is copied"
        );
    }

    let can_merge = match options.merge_memory {
        MergeMemory::Off => Ok(()),
        MergeMemory::On | MergeMemory::Auto => match host::memory_merging().await {
            Ok(true) => Ok(()),
            Ok(false) => Err(NoMerging::Unsupported),
            Err(error) => Err(NoMerging::Probe(error)),
        },
    };

    // The agent starts without each of these, so that `doctor` can say what is missing.
    let qemu = Qemu::new(&options.qemu);
    if let Err(problem) = qemu.program() {
        tracing::warn!(%problem, "no VM can run on this node");
    }
    let tmpfs = Tmpfs::new().inspect_err(|error| {
        tracing::warn!(%error, "cannot create a tmpfs for guests' memory; the first fork of a VM will copy its memory");
    });
    let confinement = Confinement::new(&layout, options.qemu_allow_calls.clone())
        .context("cannot resolve the path of the data directory")?;
    if let Some(error) = confinement.namespace_problem() {
        tracing::warn!(%error, "cannot create namespaces; a compromised QEMU will see the host's files");
    }

    let numa = match options.numa {
        Switch::On => Numa::of_host()
            .context("cannot read the host's NUMA nodes; --numa off does without them")?,
        Switch::Off => Numa::default(),
    };

    let search = HostConfig::parse(&std::fs::read(&options.resolv_conf).unwrap_or_default()).search;
    let engine = Engine {
        working_sets: WorkingSets::new(layout.clone()),
        bases: Bases::open(layout.clone()).context("cannot inspect the files of memory")?,
        layer_use: Default::default(),
        tmpfs: tmpfs.ok(),
        overlays: Overlays::new(layout.clone(), options.qemu_img.clone()),
        qemu,
        zygotes: (options.zygotes == Switch::On).then(Zygotes::default),
        fork_servers: ForkServers::new(options.fork_servers),
        tracking: write_tracking.as_ref().ok().copied(),
        merge_memory: options.merge_memory != MergeMemory::Off && can_merge.is_ok(),
        aslr: options.qemu_aslr == Switch::On,
        early_bases: (options.copy_early == Switch::On)
            .then(|| EarlyBases::new(options.reserve_disk)),
        cgroups: Cgroups::open(options.cgroup.as_deref(), &group_name(layout.root())),
        priorities: Arc::default(),
        numa: Arc::new(numa),
        confinement: Arc::new(confinement),
        verifies_seals: options.verify_seal == Switch::On,
        search: RwLock::new(search),
        host_boot: host_boot(&options.host_boot_file).context("cannot read the host's boot id")?,
        naming: RwLock::default(),
        layout,
    };
    Ok(Capabilities {
        write_tracking,
        can_merge,
        engine,
    })
}

/// Finds out what the host can run, and applies its limits.
pub(super) async fn open_host(
    options: &RunOptions,
    setup: Capabilities,
    name: &str,
) -> anyhow::Result<Arc<Host>> {
    let engine = Arc::new(setup.engine);
    let processor = os::cpu::describe().context("cannot identify the CPU")?;
    let fitness = HostFitness::new(
        Arc::clone(&engine),
        User::Helper.with_shared_group(options),
        processor,
        host::tsc_khz(),
        options.accel != Accel::Tcg,
    )
    .await;
    if options.accel == Accel::Kvm {
        fitness
            .now()
            .kvm
            .context("--accel kvm cannot be met; --accel auto falls back to software emulation")?;
    }

    let pressure = density::Bounds {
        some: options.pressure_some.into(),
        high: options.pressure_high.into(),
    };
    Ok(Arc::new(Host {
        name: name.to_owned(),
        density: Density::new(options.merge_memory, setup.can_merge, pressure),
        memory_limits: MemoryLimits::find(engine.cgroups.path())
            .context("cannot find the agent's control groups")?,
        reserves: Reserves {
            memory: options.reserve_memory,
            disk: options.reserve_disk,
        },
        engine,
        fitness,
        write_tracking: setup.write_tracking,
    }))
}

/// Logs what is weaker or slower for lack of a capability, as in a container.
pub(super) fn report_missing_privileges() {
    for privilege in Privilege::missing() {
        let name = privilege.name();
        tracing::warn!(
            "without CAP_{name}, {}; a container gets it with --cap-add {name}",
            privilege.loss()
        );
    }
}

/// Gives the agent priority over guests: it answers their requests and starts them. Failures are only logged.
pub(super) fn raise_priority() {
    let own = std::process::id();
    if let Err(error) = spawn::set_oom_score(own, os::oom::AGENT) {
        tracing::warn!(%error, "the kernel may kill the agent before its VMs when memory is short");
    }
    if let Err(error) = spawn::set_nice(own, NICE) {
        tracing::warn!(%error, "cannot give the agent priority over guests");
    }
    if !spawn::leads_session(own).unwrap_or(true) {
        // The kernel groups processes by session for scheduling: without its own session, the agent shares its priority
        // with others.
        tracing::warn!(
            "the agent may have no priority over guests: start it as a service, or with setsid"
        );
    }

    // Each VM takes about six file descriptors.
    let files = getrlimit(Resource::Nofile);
    let most = Rlimit {
        current: files.maximum,
        ..files
    };
    if let Err(error) = setrlimit(Resource::Nofile, most) {
        tracing::warn!(%error, "the agent may run out of file descriptors with many VMs");
    }
}

/// Fails while a QEMU process from 0.4.0 or earlier runs. It has its own network stack and opens its own files, and this
/// agent supports neither. Call this before the log is opened, so that the older agent can still start.
pub(super) fn refuse_old_processes(data_dir: &Path) -> anyhow::Result<()> {
    let layout = Layout::at(data_dir);
    if !layout.vms().exists() {
        return Ok(());
    }

    let this_boot = host_boot(HOST_BOOT.as_ref())?;
    let mut old = Vec::new();
    for entry in std::fs::read_dir(layout.vms())? {
        let name = VmName(entry?.file_name().display().to_string());
        if let Ok(Some(record)) = VmRecord::load(&layout.vm(&name))
            && let Some(process) = record.process.filter(|_| !record.is_confined)
            && record.host_boot == this_boot
            && os::process::Process::adopt(process)?.is_some()
        {
            old.push(format!("{} (process {})", name.0, process.pid));
        }
    }
    anyhow::ensure!(
        old.is_empty(),
        "these VMs run in processes from 0.4.0 or earlier: {}. Start the previous agent, suspend or stop them, and upgrade \
         again. If that agent no longer starts, kill the processes, which loses the VMs' memory",
        old.join(", ")
    );
    Ok(())
}

/// Kills QEMU processes of this data directory that no record mentions: an earlier agent was killed after it started
/// the process and before it wrote the record. The guests of such processes never ran.
pub(super) fn end_strays(node: &Node) -> anyhow::Result<()> {
    let known: BTreeSet<u32> = node
        .vms
        .all()
        .iter()
        .map(|(_, handle)| handle.pid())
        .collect();
    let layout = &node.vms.engine().layout;
    for pid in host::processes_of(layout.root())? {
        if known.contains(&pid) || recorded(node, pid)? {
            continue;
        }
        tracing::warn!(pid, "killing a QEMU process that has no record");
        let Some(raw) = i32::try_from(pid)
            .ok()
            .and_then(rustix::process::Pid::from_raw)
        else {
            continue;
        };
        if let Err(error) = rustix::process::kill_process(raw, rustix::process::Signal::KILL) {
            tracing::debug!(pid, %error, "the process had already ended");
        }
    }
    Ok(())
}

/// True if a VM's record names this process. The process may just not answer at the moment.
fn recorded(node: &Node, pid: u32) -> anyhow::Result<bool> {
    for (vm, _) in node.vms.all() {
        let dir = node.vms.engine().layout.vm(&vms::vm_name(vm));
        let record = VmRecord::load(&dir)?;
        if record
            .and_then(|record| record.process)
            .is_some_and(|process| process.pid == pid)
        {
            return Ok(true);
        }
    }
    Ok(false)
}
