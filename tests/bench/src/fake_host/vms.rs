//! The VMs of a simulated host, and forks of them. The host reports each step as if a guest had done it.

use std::time::{SystemTime, UNIX_EPOCH};

use domain::{
    Accelerator, Blob, Candidate, CaptureMode, CaptureReport, ChildResult, Constraints, Content,
    CreateVm, DeleteVm, DiskBlob, Fork, ForkSource, ImageId, ImportImage, Labels, Life,
    MAX_CHILDREN, ObjectId, OperationId, Phase, Placing, Purged, ReportChildren, ReportVms,
    RestartPolicy, Safety, SnapshotReady, VmId, VmReport, VmSpec,
};
use ulid::Ulid;

use super::FakeHost;

/// Memory of each VM, in bytes.
const MEMORY: u64 = 256 << 20;
/// Disk size of each VM, in bytes.
const DISK: u64 = 2 << 30;

impl FakeHost {
    /// Adds `vms` VMs and reports them as running. Boots a VM, forks it up to 999 times, and continues with the next.
    pub async fn add_vms(&self, vms: u32) -> anyhow::Result<()> {
        let image = ImageId(Ulid::generate().0);
        let blob = |byte: u8, size_bytes| Blob {
            sha256: [byte; 32],
            size_bytes,
        };
        self.commit(
            ImportImage {
                id: image,
                name: "none".to_owned(),
                kernel: Some(blob(1, 8 << 20)),
                initrd: Some(blob(2, 2 << 20)),
                disk: Some(DiskBlob {
                    blob: blob(3, 64 << 20),
                    virtual_bytes: DISK,
                    lower: Vec::new(),
                }),
                cmdline: String::new(),
                ready_line: None,
                boot_timeout_ms: 60_000,
                guest_agent: Default::default(),
                firmware: None,
                node: self.id,
                is_layer: false,
                hardware: Default::default(),
            }
            .into(),
        )
        .await?;
        let mut left = vms;
        for line in 0.. {
            if left == 0 {
                return Ok(());
            }
            let name = line_name(line);
            self.boot(&name).await?;
            let forks = (left - 1).min(MAX_CHILDREN - 1);
            if forks > 0 {
                let operation = self.fork(&name, forks).await?;
                self.complete_fork(operation, forks).await?;
            }
            left -= forks + 1;
        }
        Ok(())
    }

    fn candidates(&self) -> Vec<Candidate> {
        vec![Candidate {
            node: self.id,
            room: None,
        }]
    }

    async fn boot(&self, name: &str) -> anyhow::Result<()> {
        let id = VmId(Ulid::generate().0);
        self.commit(
            CreateVm {
                node: Some(self.id.to_string()),
                candidates: self.candidates(),
                labels: Labels::from([("team".to_owned(), "none-in-particular".to_owned())]),
                spec: VmSpec {
                    memory_bytes: MEMORY,
                    restart: RestartPolicy::Never,
                    ..VmSpec::default()
                },
                ..CreateVm::new(id, name, "none")
            }
            .into(),
        )
        .await?;
        let report = VmReport {
            failure: None,
            vm: id,
            boot: 1,
            phase: Phase::Running,
            reason: String::new(),
            ending: None,
            restarts: 0,
            next_start: None,
        };
        self.commit(
            ReportVms {
                node: self.id,
                reports: vec![report],
            }
            .into(),
        )
        .await
    }

    /// Commits a fork. The host must then call [`FakeHost::complete_fork`].
    pub async fn fork(&self, vm: &str, count: u32) -> anyhow::Result<OperationId> {
        let operation = OperationId::from_ulid(Ulid::generate().0);
        let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
        self.commit(
            Fork {
                operation,
                source: ForkSource::Vm(vm.to_owned()),
                count,
                name: None,
                mode: CaptureMode::Auto,
                paused: false,
                labels: Labels::new(),
                settings: Labels::new(),
                by_guest: false,
                resizes_template: false,
                boots_disk: false,
                has_secrets: false,
                secrets: Default::default(),
                placing: Placing::WithSource,
                life: Life::Unbounded,
                constraints: Constraints::default(),
                candidates: self.candidates(),
                expires_at: u64::try_from(now)? + 60_000,
                attach: Default::default(),
                serving: Default::default(),
                egress: None,
                size: Default::default(),
                disk_bytes: 0,
                rates: Default::default(),
                checkpoints: None,
            }
            .into(),
        )
        .await?;
        Ok(operation)
    }

    /// Reports a fork as completed, as a node does.
    pub async fn complete_fork(&self, operation: OperationId, count: u32) -> anyhow::Result<()> {
        self.commit(
            SnapshotReady {
                operation,
                content: content(operation),
            }
            .into(),
        )
        .await?;
        let result = ChildResult {
            running_us: 60_000,
            ready_us: 90_000,
            error: String::new(),
            lost_process: false,
            failed_steps: Vec::new(),
            cause: None,
        };
        self.commit(
            ReportChildren {
                operation,
                results: (0..count).map(|index| (index, result.clone())).collect(),
            }
            .into(),
        )
        .await
    }

    /// Deletes the only child of a fork, and the fork's snapshot.
    pub async fn delete_child(&self, operation: OperationId) -> anyhow::Result<()> {
        let child = operation.child(0);
        self.commit(
            DeleteVm {
                vm: child.to_string(),
                force: true,
            }
            .into(),
        )
        .await?;
        self.commit(
            Purged {
                node: self.id,
                objects: vec![
                    ObjectId::Vm(child),
                    ObjectId::Snapshot(operation.snapshot()),
                ],
            }
            .into(),
        )
        .await
    }
}

/// Name of the booted VM with this number. Numbers start at 0.
pub fn line_name(line: u32) -> String {
    format!("line-{line}")
}

/// Returns the result of a simulated capture.
pub fn content(operation: OperationId) -> Content {
    Content {
        processor: String::new(),
        base: operation.0 + 60_000,
        stream: operation.0 + 60_001,
        layers: (0..3).map(|layer| operation.0 + 60_002 + layer).collect(),
        accelerator: Accelerator::Tcg,
        cpu_model: "max".to_owned(),
        cpu_features: Default::default(),
        qemu_version: "10.0.2 (Debian 1:10.0.2+ds-2+deb13u1~bpo12+1)".to_owned(),
        machine: "microvm,x-option-roms=off,rtc=on,acpi=on,pcie=off,usb=off".to_owned(),
        devices: ["virtio-blk", "virtio-serial", "virtio-rng", "pvpanic"]
            .map(str::to_owned)
            .into(),
        agent: true,
        base_bytes: 92 << 20,
        stream_bytes: 1 << 20,
        stream_checksum: 7,
        safety: Safety::Memory,
        layer_bytes: 1 << 20,
        files: Default::default(),
        report: CaptureReport::default(),
    }
}
