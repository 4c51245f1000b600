//! Checks whether QEMU can use KVM. On most distributions `/dev/kvm` belongs to a group (`0660 root:kvm`), but QEMU
//! runs as a user without groups.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, Write as _},
    os::unix::{
        fs::{FileTypeExt as _, MetadataExt as _},
        net::UnixStream,
    },
    path::Path,
    time::Duration,
};

use os::{
    process::{Exit, Process},
    sys::spawn::{FIRST_FD, Spawn},
};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::time::timeout;

use crate::{program::Program, spec::SANDBOX};

const DEVICE: &str = "/dev/kvm";
/// Limit for QEMU to open KVM and exit.
const TIMEOUT: Duration = Duration::from_secs(20);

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
}

impl KvmProblem {
    /// Advice for the administrator.
    pub fn advice(&self) -> &'static str {
        match self {
            Self::NoModule | Self::NoDevice => {
                "use a host with hardware virtualisation, enabled in its firmware, and load kvm_intel or kvm_amd"
            }
            Self::RootOnly { .. } => {
                "give the device a group, as udev does: `groupadd --system kvm; chgrp kvm /dev/kvm; chmod 0660 /dev/kvm`"
            }
            Self::Refused(_) => {
                "check QEMU's output; a container needs /dev/kvm and permission to use it"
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
    let (mode, group) = (file.mode() & 0o777, file.gid());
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
    let failed = |error: io::Error| KvmProblem::Refused(error.to_string());
    let (exit, said) = run(program, user, cgroups).await.map_err(failed)?;
    match exit {
        Exit::Code(0) => Ok(()),
        exit if said.is_empty() => Err(KvmProblem::Refused(exit.to_string())),
        _ => Err(KvmProblem::Refused(said)),
    }
}

/// Starts QEMU with KVM and without a machine, and sends it `quit`. Returns its exit status and its output.
async fn run(
    program: &Program,
    user: Option<(u32, u32)>,
    cgroups: Vec<u32>,
) -> io::Result<(Exit, String)> {
    let (mut ours, theirs) = UnixStream::pair()?;
    let output = File::from(memfd_create("kvm-check", MemfdFlags::CLOEXEC)?);
    let monitor = format!("socket,id=qmp,fd={FIRST_FD}");
    let args = [
        "-machine",
        "none",
        "-accel",
        "kvm",
        "-nodefaults",
        "-no-user-config",
        "-display",
        "none",
        "-S",
        "-sandbox",
        SANDBOX,
        "-chardev",
        &monitor,
        "-qmp",
        "chardev:qmp",
    ];
    let process = Process::start(Spawn {
        fds: vec![theirs.into()],
        user,
        cgroups,
        ..Spawn::new(&program.path, &args, output.try_clone()?)
    })?;
    // The write fails if QEMU has exited already. Its output then has the reason.
    let _exited = ours.write_all(b"{\"execute\":\"qmp_capabilities\"}\n{\"execute\":\"quit\"}\n");
    let exit = match timeout(TIMEOUT, process.wait()).await {
        Ok(exit) => exit?,
        Err(_) => {
            process.kill()?;
            process.wait().await?;
            return Err(io::Error::other(format!(
                "no answer within {} s",
                TIMEOUT.as_secs()
            )));
        }
    };
    let (mut output, mut said) = (output, String::new());
    output.rewind()?;
    output.read_to_string(&mut said)?;
    Ok((exit, said.trim().lines().collect::<Vec<_>>().join("; ")))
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
}
