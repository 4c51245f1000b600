//! Checks whether QEMU can use KVM. On most distributions `/dev/kvm` belongs to a group (`0660 root:kvm`), but QEMU
//! runs as a user without groups.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _},
    os::unix::fs::{FileExt as _, FileTypeExt as _, MetadataExt as _},
    path::Path,
    time::Duration,
};

use os::{
    process::{Exit, Process},
    sys::spawn::{FIRST_FD, Spawn},
};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::time::timeout;

use crate::{hardware::Accelerator, program::Program, spec::SANDBOX};

const DEVICE: &str = "/dev/kvm";
/// Limit for QEMU to run [`PROBE`] and exit.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The byte that [`PROBE`] prints. No message of QEMU has it.
const PROOF: u8 = 6;
/// The last 16 bytes of a firmware, where a processor starts. Prints [`PROOF`], and resets the machine.
const PROBE: [u8; 16] = [
    0xb0, PROOF, // mov al, PROOF
    0xba, 0xf8, 0x03, // mov dx, 0x3f8: the serial port
    0xee, // out dx, al
    0xb0, 0x06, // mov al, 6: a hard reset
    0xba, 0xf9, 0x0c, // mov dx, 0xcf9: the reset control register
    0xee, // out dx, al
    0xf4, // hlt
    0xeb, 0xfd, // jmp to hlt
    0x90, // nop
];
/// The size of the smallest firmware.
const FIRMWARE_BYTES: u64 = 64 << 10;

/// Why guests cannot run under KVM.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum KvmProblem {
    /// The kernel has no KVM module for this processor. Some hosts have a `/dev/kvm` of another module, which cannot
    /// boot guests.
    #[error("neither kvm_intel nor kvm_amd is loaded")]
    NoModule,
    /// The device file is missing.
    #[error("there is no /dev/kvm")]
    NoDevice,
    /// Only root can open the device, and no VM runs as root.
    #[error("/dev/kvm is for root only (mode {mode:04o}, group {group})")]
    RootOnly {
        /// Mode of the device file.
        mode: u32,
        /// Group of the device file.
        group: u32,
    },
    /// QEMU was started like a VM's process and could not use KVM.
    #[error("QEMU cannot use it: {0}")]
    Refused(String),
    /// The administrator has chosen software emulation.
    #[error("the agent runs with --accel tcg")]
    TurnedOff,
}

impl KvmProblem {
    /// Advice for the administrator.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::NoModule | Self::NoDevice => {
                "use a host with hardware virtualisation, enabled in its firmware, and load kvm_intel or kvm_amd"
            }
            Self::RootOnly { .. } => {
                "give the device a group, as udev does: `groupadd --system kvm; chgrp kvm /dev/kvm; \
                 chmod 0660 /dev/kvm`"
            }
            Self::TurnedOff => "start the agent with --accel auto",
            Self::Refused(_) => {
                "check QEMU's output; a container needs /dev/kvm and permission to use it, and a VM needs \
                 nested virtualisation"
            }
        }
    }
}

/// Returns the group that a QEMU process needs in order to open KVM. Returns `None` if everybody can open the device,
/// or if no group can.
pub fn group() -> Option<u32> {
    group_of(Path::new(DEVICE)).ok().flatten()
}

/// Fails if the device can be opened neither by everybody nor by a group other than root's.
fn group_of(device: &Path) -> Result<Option<u32>, KvmProblem> {
    let file = fs::metadata(device).map_err(|_| KvmProblem::NoDevice)?;
    let mode = file.mode() & 0o777;
    let group = file.gid();
    match mode {
        _ if mode & 0o006 == 0o006 => Ok(None),
        _ if mode & 0o060 == 0o060 && group != 0 => Ok(Some(group)),
        _ => Err(KvmProblem::RootOnly { mode, group }),
    }
}

/// Tests KVM under the same conditions as for a VM: with the same QEMU binary, sandbox and kind of user. `user` is the
/// user id and group id to run as, `readers` the group that all QEMU processes are in.
pub async fn check(
    program: &Program,
    user: Option<(u32, u32)>,
    readers: Option<u32>,
) -> Result<(), KvmProblem> {
    let modules = Path::new("/sys/module");
    if !["kvm_intel", "kvm_amd"]
        .iter()
        .any(|module| modules.join(module).exists())
    {
        return Err(KvmProblem::NoModule);
    }
    let is_device = fs::metadata(DEVICE).is_ok_and(|file| file.file_type().is_char_device());
    if !is_device {
        return Err(KvmProblem::NoDevice);
    }
    let group = group_of(Path::new(DEVICE))?;
    let cgroups = readers.into_iter().chain(group).collect();
    run_processor(&program.path, Accelerator::Kvm, user, cgroups)
        .await
        .map_err(|error| KvmProblem::Refused(error.to_string()))
}

/// Runs [`PROBE`] with the CPU model of VMs. In some nested hosts KVM opens, and fails only at this point.
async fn run_processor(
    qemu: &Path,
    accelerator: Accelerator,
    user: Option<(u32, u32)>,
    cgroups: Vec<u32>,
) -> io::Result<()> {
    let firmware = File::from(memfd_create("kvm-probe", MemfdFlags::CLOEXEC)?);
    firmware.write_all_at(&PROBE, FIRMWARE_BYTES - PROBE.len() as u64)?;
    let mut output = File::from(memfd_create("kvm-check", MemfdFlags::CLOEXEC)?);

    let line = format!(
        "-machine q35 -accel {} -cpu {} -m 16M -bios /proc/self/fd/{FIRST_FD} -serial stdio -no-reboot \
         -nodefaults -no-user-config -display none -sandbox {SANDBOX}",
        accelerator.name(),
        accelerator.best_cpu()
    );
    let args: Vec<&str> = line.split(' ').collect();
    let process = Process::start(Spawn {
        fds: vec![firmware.into()],
        user,
        cgroups,
        ..Spawn::new(qemu, &args, output.try_clone()?)
    })?;

    // After an internal error of KVM, QEMU pauses the machine and stays.
    let exit = timeout(TIMEOUT, process.wait()).await.ok().transpose()?;
    if exit.is_none() {
        process.kill()?;
        process.wait().await?;
    }

    let mut text = String::new();
    output.rewind()?;
    output.read_to_string(&mut text)?;
    let outcome = match exit {
        Some(Exit::Code(0)) if text.contains(char::from(PROOF)) => return Ok(()),
        Some(exit) => format!("no processor has run ({exit})"),
        None => format!("no processor has run within {} s", TIMEOUT.as_secs()),
    };
    let errors = text
        .lines()
        .filter(|line| !line.contains("warning:"))
        .take(3);
    let lines: Vec<&str> = std::iter::once(outcome.as_str()).chain(errors).collect();
    Err(io::Error::other(lines.join("; ")))
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt as _;

    use super::*;

    #[test]
    fn the_devices_group_is_used_where_one_is_needed() {
        let device = tempfile::NamedTempFile::new().unwrap();
        let with = |mode: u32, group: u32| {
            std::os::unix::fs::chown(device.path(), None, Some(group)).unwrap();
            fs::set_permissions(device.path(), fs::Permissions::from_mode(mode)).unwrap();
            group_of(device.path())
        };
        assert_eq!(with(0o660, 993), Ok(Some(993)), "Debian, Ubuntu");
        assert_eq!(with(0o666, 36), Ok(None), "Fedora, Arch");
        assert_eq!(
            with(0o640, 993),
            Err(KvmProblem::RootOnly {
                mode: 0o640,
                group: 993
            })
        );
        assert!(with(0o660, 0).is_err(), "no VM gets the group root");
        assert!(with(0o600, 0).is_err());
        assert_eq!(
            group_of(Path::new("/nonexistent")),
            Err(KvmProblem::NoDevice)
        );
    }

    #[tokio::test]
    async fn only_a_processor_that_runs_passes() {
        let run = |qemu| run_processor(Path::new(qemu), Accelerator::Tcg, None, Vec::new());
        run("qemu-system-x86_64").await.unwrap();

        let error = run("/bin/true").await.unwrap_err().to_string();
        assert!(error.contains("no processor has run"), "{error}");
    }
}
