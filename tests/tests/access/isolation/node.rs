//! A node whose VMs run a probe instead of QEMU.

use std::{
    fs,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    fpagent,
    probe::{Attempt, ORDERS, Report},
    wait_for,
};
use qemu::record::VmRecord;
use rustix::process::Signal;

/// One node that runs the probe in place of QEMU. If the probe finds no orders, it starts the real QEMU.
pub(super) struct ProbedNode {
    pub(super) cluster: Cluster,
    /// Readable by all users, like a directory of installed programs.
    pub(super) programs: tempfile::TempDir,
}

impl ProbedNode {
    /// Starts the node.
    pub(super) fn start() -> anyhow::Result<Self> {
        let programs = tempfile::tempdir()?;
        fs::set_permissions(programs.path(), fs::Permissions::from_mode(0o755))?;
        let mut cluster = Cluster::start(1)?;
        let probe = programs.path().join("probe");
        fs::copy(env!("CARGO_BIN_EXE_probe"), &probe)?;
        // A setuid-root program: it would run as root if the VM's process were allowed to gain privileges.
        let id = programs.path().join("id");
        fs::copy("/usr/bin/id", &id)?;
        fs::set_permissions(&id, fs::Permissions::from_mode(0o4755))?;
        cluster
            .node_mut(1)
            .restart_with(&["--qemu", &probe.display().to_string()])?;
        cluster.wait_online(1)?;
        Ok(Self { cluster, programs })
    }

    fn probe(&self) -> PathBuf {
        self.programs.path().join("probe")
    }

    /// Path of the file with the attempts that new probes make.
    fn orders(&self) -> PathBuf {
        self.probe().with_extension(ORDERS)
    }

    /// The node's data directory.
    pub(super) fn data(&self) -> &Path {
        &self.cluster.node(1).data
    }

    /// Runs a command of `fpagent` that must succeed.
    pub(super) fn fp(&self, args: &[&str]) -> anyhow::Result<()> {
        self.cluster.node(1).fp(args)?.success()
    }

    /// Reads the agent's record of a VM.
    pub(super) fn record(&self, vm: &str) -> anyhow::Result<VmRecord> {
        let id = self.id(vm)?;
        Ok(serde_json::from_slice(&fs::read(
            self.data().join("vms").join(id).join("vm.json"),
        )?)?)
    }

    /// Returns a VM's id.
    pub(super) fn id(&self, vm: &str) -> anyhow::Result<String> {
        let vm = self.cluster.vm(1, vm)?;
        Ok(vm["id"].as_str().context("no id")?.to_owned())
    }

    /// Returns the id of a VM's process.
    pub(super) fn pid(&self, vm: &str) -> anyhow::Result<u32> {
        let vm = self.cluster.vm(1, vm)?;
        Ok(u32::try_from(vm["pid"].as_u64().context("no pid")?)?)
    }

    /// Sends `request`, which starts a VM. Its QEMU process is a probe that makes the attempts `wanted`. Returns the
    /// probe's report.
    pub(super) fn attempts_by_vm(
        &self,
        wanted: &[Attempt],
        request: &[&str],
    ) -> anyhow::Result<Report> {
        fs::write(self.orders(), serde_json::to_vec(wanted)?)?;
        fs::set_permissions(self.orders(), fs::Permissions::from_mode(0o644))?;
        let request = RunningRequest(
            Command::new(fpagent::binary())
                .args(request)
                .args(["--addr", &self.cluster.node(1).address()])
                .stdout(Stdio::null())
                .stderr(Stdio::null())
                .spawn()?,
        );
        let report = wait_for("the probe's report", TIMEOUT, || {
            for folder in fs::read_dir(self.data().join("vms"))? {
                let log = folder?.path().join("qemu.log");
                // The folder may be deleted in the meantime.
                let printed = fs::read(log).unwrap_or_default();
                if let Some(report) = Report::find(&String::from_utf8_lossy(&printed)) {
                    return Ok(Some(report));
                }
            }
            Ok(None)
        });
        fs::remove_file(self.orders())?;
        let report = report?;
        signal(report.pid, Signal::KILL)?;
        drop(request);
        Ok(report)
    }

    /// Makes the attempts as root, in QEMU's working directory.
    pub(super) fn attempts_by_root(&self, wanted: &[Attempt]) -> anyhow::Result<Report> {
        let orders = self.programs.path().join("root.orders");
        fs::write(&orders, serde_json::to_vec(wanted)?)?;
        let ran = Command::new(self.probe())
            .arg("--here")
            .arg(&orders)
            .current_dir(self.data())
            .output()?;
        ensure!(ran.status.success(), "{ran:?}");
        Report::find(&String::from_utf8_lossy(&ran.stdout))
            .context("root's probe printed no report")
    }
}

/// A running request that may never be answered.
struct RunningRequest(Child);

impl Drop for RunningRequest {
    fn drop(&mut self) {
        // The client may have ended.
        let _ended = self.0.kill();
        let _reaped = self.0.wait();
    }
}
