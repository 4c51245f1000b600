//! The host's QEMU binary: its path, its version, and what it supports.
//!
//! The machine types and commands of a QEMU binary depend on the distribution as well as on the version. So the agent
//! asks the binary itself over QMP, once per file. If a package upgrade replaces the file, the next call of
//! [`Qemu::program`] asks again.

mod examine;
pub(crate) mod features;

use std::{
    env, fs,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    sync::Arc,
};

use parking_lot::Mutex;

use self::examine::examine;
pub use self::features::{OLDEST_QEMU, Program, QemuProblem, Wanted};
use crate::hardware::MachineType;

/// The name of the binary in most distributions.
pub const USUAL_NAME: &str = "qemu-system-x86_64";
/// Where RHEL and its relatives have it instead.
const RED_HAT_PATH: &str = "/usr/libexec/qemu-kvm";

/// The QEMU binary with a given name. The file can be replaced while the agent runs.
#[derive(Debug)]
pub struct Qemu {
    name: PathBuf,
    known: Mutex<Option<Known>>,
    /// Stands in for a file.
    simulated: Option<Arc<Program>>,
}

/// Result of examining a file.
#[derive(Debug)]
struct Known {
    file: FileId,
    program: Result<Arc<Program>, QemuProblem>,
}

/// Identifies an installed file. Changes when the file is replaced.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct FileId {
    pub path: PathBuf,
    device: u64,
    inode: u64,
    bytes: u64,
    changed: (i64, i64),
}

impl FileId {
    /// `None` if there is no such file.
    pub fn of(path: PathBuf) -> Option<Self> {
        let file = fs::metadata(&path).ok()?;
        Some(Self {
            path,
            device: file.dev(),
            inode: file.ino(),
            bytes: file.size(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    }
}

impl Qemu {
    /// `name` is a path, or a program name that is looked up in `PATH`.
    pub fn new(name: impl Into<PathBuf>) -> Self {
        Self {
            name: name.into(),
            known: Mutex::default(),
            simulated: None,
        }
    }

    /// A binary that does not exist, and has QEMU's `microvm` with these devices.
    pub fn simulated(version: &str, devices: &[&str]) -> Self {
        let program = Program {
            path: USUAL_NAME.into(),
            version: version.to_owned(),
            machines: [MachineType::Microvm.name().to_owned()].into(),
            devices: devices.iter().map(|name| (*name).to_owned()).collect(),
            q35: MachineType::Q35(format!("pc-q35-{version}")),
            supports: Default::default(),
            firmware_folders: Vec::new(),
            emulation_module: None,
        };
        Self {
            simulated: Some(Arc::new(program)),
            ..Self::new(USUAL_NAME)
        }
    }

    /// Returns the current binary. Blocks for 0.2 s if the file is new or was replaced. Otherwise this costs one
    /// `stat`.
    pub fn program(&self) -> Result<Arc<Program>, QemuProblem> {
        if let Some(program) = &self.simulated {
            return Ok(Arc::clone(program));
        }

        let id = find(&self.name)
            .and_then(FileId::of)
            .ok_or_else(|| QemuProblem::Missing(self.name.clone()))?;

        // Hold the lock during the examination, so that concurrent callers wait for its result.
        let mut known = self.known.lock();
        if let Some(known) = &*known
            && known.file == id
        {
            return known.program.clone();
        }

        let program = examine(&id.path).map(Arc::new);
        let before = known.as_ref().map(|known| &known.program);
        if let (Some(Ok(before)), Ok(now)) = (before, &program) {
            tracing::info!(before = before.version, now = now.version, path = %now.path.display(), "QEMU was replaced");
        }
        *known = Some(Known {
            file: id,
            program: program.clone(),
        });
        program
    }
}

/// Returns the absolute path of a program. A name without a slash is looked up in `PATH`.
fn find(name: &Path) -> Option<PathBuf> {
    if name.components().count() > 1 {
        return std::path::absolute(name).ok();
    }
    let path = env::var_os("PATH")?;

    env::split_paths(&path)
        .map(|folder| folder.join(name))
        .chain((name == Path::new(USUAL_NAME)).then(|| RED_HAT_PATH.into()))
        .find(|file| is_program(file))
        .and_then(|file| std::path::absolute(file).ok())
}

fn is_program(path: &Path) -> bool {
    fs::metadata(path).is_ok_and(|file| file.is_file() && file.mode() & 0o111 != 0)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::{Device, MachineType};

    /// This host's QEMU without some machine types and devices.
    fn without(names: &[&str]) -> Program {
        let mut program = Program::clone(&Qemu::new(USUAL_NAME).program().unwrap());
        for name in names {
            assert!(
                program.machines.remove(*name) || program.devices.remove(*name),
                "{name}"
            );
        }
        program
    }

    #[test]
    fn without_a_microvm_or_its_devices_all_vms_use_q35() {
        assert_eq!(without(&[]).machine(Wanted::Microvm), MachineType::Microvm);
        for name in ["microvm", "virtio-blk-device", "pvpanic"] {
            let program = without(&[name]);
            assert_eq!(program.machine(Wanted::Microvm), program.q35, "{name}");
            assert_eq!(program.missing_essential(), None);
        }
    }

    #[test]
    fn a_missing_device_is_replaced_or_named() {
        let red_hat = without(&["microvm", "pvpanic-pci"]);
        assert_eq!(red_hat.substitute(&red_hat.q35), Some(Device::IsaPanic));
        assert_eq!(red_hat.missing_essential(), None);
        assert_eq!(
            red_hat.missing_driver(&red_hat.q35, &[]).as_deref(),
            Some("pvpanic-pci")
        );

        let missing = |names| without(names).missing_essential().unwrap();
        assert_eq!(missing(&["pvpanic-pci", "pvpanic"]), "pvpanic");
        assert_eq!(missing(&["virtio-net-pci"]), "virtio-net-pci");
    }

    #[test]
    fn an_unchanged_binary_is_examined_once() {
        let qemu = Qemu::new("qemu-system-x86_64");
        let program = qemu.program().unwrap();
        assert!(program.path.is_absolute());
        assert!(program.has(&program.q35));
        let has_bios = |folder: &PathBuf| folder.join("bios-256k.bin").exists();
        assert!(program.firmware_folders.iter().any(has_bios));
        assert!(Arc::ptr_eq(&program, &qemu.program().unwrap()));
    }

    #[test]
    fn a_replaced_binary_is_examined_again() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("qemu");
        let install = |text: &str| {
            use std::os::unix::fs::PermissionsExt as _;
            let new = folder.path().join("new");
            fs::write(&new, text).unwrap();
            fs::set_permissions(&new, fs::Permissions::from_mode(0o755)).unwrap();
            fs::rename(&new, &path).unwrap();
        };
        let qemu = Qemu::new(&path);
        assert_eq!(
            qemu.program().unwrap_err(),
            QemuProblem::Missing(path.clone())
        );
        install("#!/bin/sh\necho QEMU emulator version 7.2.1\n");
        assert_eq!(
            qemu.program().unwrap_err(),
            QemuProblem::TooOld("7.2.1".into())
        );
        install(
            "#!/bin/sh\n[ \"$1\" = --version ] && exec echo QEMU emulator version 99.1.0\nexec qemu-system-x86_64 \"$@\"\n",
        );
        assert_eq!(qemu.program().unwrap().version, "99.1.0");
        install("#!/bin/sh\necho hello\n");
        assert!(
            matches!(qemu.program().unwrap_err(), QemuProblem::Strange(_, said) if said == "hello")
        );
    }
}
