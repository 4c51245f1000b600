//! Checks whether a confined QEMU process can use KVM.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Read as _, Seek as _},
    os::unix::fs::{FileExt as _, FileTypeExt as _},
    path::Path,
    time::Duration,
};

use os::process::{Exit, Process};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::time::timeout;

use crate::{
    confinement::{Confinement, Rights},
    hardware::Accelerator,
    loan::{Loan, Mode},
    program::Program,
    shared_memory,
};

const DEVICE: &str = "/dev/kvm";
/// Limit for QEMU to run [`PROBE`] and exit.
const TIMEOUT: Duration = Duration::from_secs(20);
/// The byte that [`PROBE`] prints.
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
            Self::NoDevice => {
                "start the container with --device /dev/kvm; on a host, check that /dev is mounted"
            }
            Self::NoModule => {
                "use a host with hardware virtualisation, enabled in its firmware, and load kvm_intel or kvm_amd"
            }
            Self::TurnedOff => "start the agent with --accel auto",
            Self::Refused(_) => {
                "check QEMU's output; a container needs /dev/kvm and permission to use it, and a VM needs \
                 nested virtualisation"
            }
        }
    }
}

/// Returns the device that a process with this accelerator needs.
pub(crate) fn loan(accelerator: Accelerator) -> Option<Loan> {
    (accelerator == Accelerator::Kvm).then(|| Loan::reusable(DEVICE, Mode::ReadWrite))
}

/// Tests KVM under the same conditions as for a VM: with the same QEMU binary, confinement and kind of user. `user` is
/// the user id and group id to run as.
pub async fn check(
    program: &Program,
    confinement: &Confinement,
    user: Option<(u32, u32)>,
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
    run_processor(program, confinement, Accelerator::Kvm, user)
        .await
        .map_err(|error| KvmProblem::Refused(error.to_string()))
}

/// Runs [`PROBE`] with the CPU model of VMs. In some nested hosts KVM opens, and fails only at this point.
async fn run_processor(
    program: &Program,
    confinement: &Confinement,
    accelerator: Accelerator,
    user: Option<(u32, u32)>,
) -> io::Result<()> {
    let firmware = File::from(memfd_create("kvm-probe", MemfdFlags::CLOEXEC)?);
    firmware.write_all_at(&PROBE, FIRMWARE_BYTES - PROBE.len() as u64)?;
    let mut output = File::from(memfd_create("kvm-check", MemfdFlags::CLOEXEC)?);

    let serial = File::from(memfd_create("kvm-serial", MemfdFlags::CLOEXEC)?);

    let line = format!(
        "-machine q35 -accel {} -cpu {} -m 16M -bios firmware -serial file:serial -no-reboot -nodefaults \
         -no-user-config -display none",
        accelerator.name(),
        accelerator.best_cpu()
    );
    let files = [
        Loan::reusable("firmware", Mode::Read).of(shared_memory::path(&firmware)),
        Loan::once("serial", Mode::Write).of(shared_memory::path(&serial)),
    ];
    let rights = Rights {
        user,
        max_file_bytes: FIRMWARE_BYTES,
        loans: files.into_iter().chain(loan(accelerator)).collect(),
    };

    let mut spawn = confinement.spawn(program, output.try_clone()?)?;
    spawn.args.extend(line.split(' ').map(OsString::from));
    confinement.apply(&mut spawn, program, Path::new("/"), rights)?;
    let process = Process::start(spawn)?;

    // After an internal error of KVM, QEMU pauses the machine and stays.
    let exit = timeout(TIMEOUT, process.wait()).await.ok().transpose()?;
    if exit.is_none() {
        process.kill()?;
        process.wait().await?;
    }

    let mut text = String::new();
    output.rewind()?;
    output.read_to_string(&mut text)?;
    let printed = fs::read(shared_memory::path(&serial))?;
    let outcome = match exit {
        Some(Exit::Code(0)) if printed.contains(&PROOF) => return Ok(()),
        Some(exit) => format!("no CPU has run ({exit})"),
        None => format!("no CPU has run within {} s", TIMEOUT.as_secs()),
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
    use super::*;
    use crate::{layout::Layout, program::Qemu};

    #[tokio::test]
    async fn only_a_processor_that_runs_passes() {
        let data = tempfile::tempdir().unwrap();
        let layout = Layout::create(data.path(), None).unwrap();
        layout
            .install_tracking_library(crate::TRACKING_LIBRARY)
            .unwrap();
        let confinement = Confinement::new(&layout, Vec::new()).unwrap();
        let run = |program| run_processor(program, &confinement, Accelerator::Tcg, None);

        let qemu = Qemu::new("qemu-system-x86_64").program().unwrap();
        run(&qemu).await.unwrap();

        let mut other = Program::clone(&qemu);
        other.path = "/bin/true".into();
        let error = run(&other).await.unwrap_err().to_string();
        assert!(error.contains("no CPU has run"), "{error}");
    }
}
