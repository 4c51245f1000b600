//! Samples of commands about images and VMs.

use domain::*;

use super::{candidates, constraints};
use crate::samples::{blob, disk, ending, labels, schedule};

pub fn commands() -> Vec<(&'static str, Command)> {
    let image = |kernel, initrd, disk, ready_line| {
        ImportImage {
            id: ImageId(0x31),
            name: "tiny".into(),
            kernel,
            initrd,
            disk,
            cmdline: "console=ttyS0".into(),
            ready_line,
            boot_timeout_ms: 30_000,
            guest_agent: GuestAgent::Qemu,
            firmware: None,
            node: 1,
            is_layer: false,
            hardware: Default::default(),
        }
        .into()
    };
    let vm = |node, cpu_model, accelerator, machine, restart, network| {
        CreateVm {
            node,
            constraints: constraints(),
            candidates: candidates(),
            labels: labels(),
            schedule: Some(schedule()),
            ha: true,
            group: Some("app".into()),
            spec: VmSpec {
                cpus: 4,
                memory_bytes: 256 << 20,
                machine,
                accelerator,
                cpu_model,
                cmdline: "quiet".into(),
                limits: Limits {
                    memory_bytes: Some(512 << 20),
                    ..Limits::default()
                },
                restart,
                network,
                publish: match network {
                    Network::None => Vec::new(),
                    Network::User { .. } => vec![22, 65_535],
                },
                self_fork: 1_000,
                unready: Unready::Hold,
                ..VmSpec::default()
            },
            ..CreateVm::new(VmId(0x41), "a", "tiny")
        }
        .into()
    };
    let phases = [
        Phase::Pending,
        Phase::Running,
        Phase::Paused,
        Phase::Stopped,
        Phase::Failed,
        Phase::Restarting,
    ];
    let report = |phase| VmReport {
        failure: None,
        vm: VmId(0x41),
        boot: 3,
        phase,
        reason: "because".into(),
        ending: None,
        restarts: 0,
        next_start: None,
    };
    let causes = [
        EndCause::Stopped,
        EndCause::Poweroff,
        EndCause::Reboot,
        EndCause::Panic,
        EndCause::Crash,
        EndCause::OutOfMemory,
        EndCause::BootFailed,
        EndCause::StartFailed,
        EndCause::HostLost,
        EndCause::Unseen,
        EndCause::Exited,
    ];
    let ended = |cause| VmReport {
        ending: Some(ending(cause)),
        restarts: 300,
        next_start: Some(1_700_000_001_000),
        ..report(Phase::Restarting)
    };
    let power = |action| {
        SetPower {
            vm: "a".into(),
            action,
        }
        .into()
    };
    vec![
        (
            "import-full",
            image(
                Some(blob(1)),
                Some(blob(2)),
                Some(disk()),
                Some("ready".into()),
            ),
        ),
        ("import-bare", image(Some(blob(1)), None, None, None)),
        (
            "create-vm-full",
            vm(
                Some("n1".into()),
                Some("max".into()),
                Accelerator::Kvm,
                MachineModel::Q35,
                RestartPolicy::Always,
                Network::User { egress: false },
            ),
        ),
        (
            "create-vm-bare",
            vm(
                None,
                None,
                Accelerator::Auto,
                MachineModel::Microvm,
                RestartPolicy::Never,
                Network::None,
            ),
        ),
        (
            "create-vm-tcg",
            vm(
                None,
                None,
                Accelerator::Tcg,
                MachineModel::Microvm,
                RestartPolicy::OnFailure,
                Network::User { egress: true },
            ),
        ),
        ("power-start", power(PowerAction::Start)),
        ("power-stop", power(PowerAction::Stop)),
        ("power-force-stop", power(PowerAction::ForceStop)),
        ("power-pause", power(PowerAction::Pause)),
        ("power-resume", power(PowerAction::Resume)),
        ("power-restart", power(PowerAction::Restart)),
        (
            "report-vms",
            ReportVms {
                node: 1,
                reports: phases.map(report).into(),
            }
            .into(),
        ),
        (
            "report-endings",
            ReportVms {
                node: 1,
                reports: causes.map(ended).into(),
            }
            .into(),
        ),
        (
            "report-steps",
            ReportSteps {
                vm: VmId(0x41),
                boot: 3,
                failed: vec!["hook 10-keys: it ended with 1".into()],
            }
            .into(),
        ),
        (
            "report-image",
            ReportImage {
                image: ImageId(0x31),
                node: 2,
            }
            .into(),
        ),
        (
            "delete-image",
            DeleteImage {
                image: "tiny".into(),
            }
            .into(),
        ),
        (
            "delete-vm",
            DeleteVm {
                vm: "a".into(),
                force: true,
            }
            .into(),
        ),
        (
            "protect",
            ProtectVm {
                vm: "a".into(),
                snapshots: Some(ScheduleChange::Follow(schedule())),
                ha: Some(true),
                candidates: candidates(),
            }
            .into(),
        ),
        (
            "guard",
            GuardVms {
                node: 2,
                vms: vec![VmId(0x41), VmId(0x42)],
            }
            .into(),
        ),
        (
            "restore",
            RestoreVms {
                node: 2,
                silent_for: 6_600,
                candidates: candidates(),
            }
            .into(),
        ),
    ]
}
