//! Finds out whether a system uses a PCI device. Linux removes a device from its driver even under a mounted file
//! system, so both hosts and guests check this before they give a device up.

use std::{
    fs::{self, File},
    io,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

/// How a device is used.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum InUse {
    /// A disk has a mounted file system, is swap space, or belongs to a volume.
    #[error("{} is mounted, or part of a volume", .0.display())]
    Disk(PathBuf),
    #[error("the network interface {0} is up")]
    Interface(String),
    /// A process has a device file open.
    #[error("process {} has {} open", .0, .1.display())]
    Open(String, PathBuf),
}

/// Returns a use of the device with this folder in `/sys`, or of a device below it.
pub fn find_use(device: &Path) -> io::Result<Option<InUse>> {
    let mut folders = vec![device.to_owned()];
    let mut files = Vec::new();
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(&folder)? {
            let entry = entry?;
            if entry.file_type()?.is_dir() {
                folders.push(entry.path());
            }
        }

        // Most folders are no devices, and have none of these files.
        let read = |name| fs::read_to_string(folder.join(name)).unwrap_or_default();
        let subsystem = fs::read_link(folder.join("subsystem")).unwrap_or_default();
        let name = folder.file_name().unwrap_or_default().to_string_lossy();
        if subsystem.ends_with("net") && is_up(&read("flags")) {
            return Ok(Some(InUse::Interface(name.into_owned())));
        }
        if subsystem.ends_with("block") {
            let disk = Path::new("/dev").join(visible_disk(&name));
            if is_claimed(&disk) {
                return Ok(Some(InUse::Disk(disk)));
            }
            files.push(disk);
        } else if let Some(name) = read("uevent")
            .lines()
            .find_map(|line| line.strip_prefix("DEVNAME="))
        {
            files.push(Path::new("/dev").join(name));
        }
    }

    files.extend(nvidia_file(device));
    find_opener(&files)
}

/// NVIDIA's own driver does not list its device files in `/sys`.
fn nvidia_file(device: &Path) -> Option<PathBuf> {
    let about = Path::new("/proc/driver/nvidia/gpus").join(device.file_name()?);
    let text = fs::read_to_string(about.join("information")).ok()?;
    let minor = text
        .lines()
        .find_map(|line| line.strip_prefix("Device Minor:"))?;
    Some(format!("/dev/nvidia{}", minor.trim()).into())
}

fn is_up(flags: &str) -> bool {
    let flags = i32::from_str_radix(flags.trim().trim_start_matches("0x"), 16);
    flags.is_ok_and(|flags| flags & libc::IFF_UP != 0)
}

/// With multipathing, an NVMe controller has only a hidden disk such as `nvme0c1n2`. Programs use `nvme0n2`.
fn visible_disk(name: &str) -> String {
    if let Some(numbers) = name.strip_prefix("nvme")
        && let Some((subsystem, rest)) = numbers.split_once('c')
        && let Some((_controller, namespace)) = rest.split_once('n')
    {
        return format!("nvme{subsystem}n{namespace}");
    }
    name.to_owned()
}

/// True if the kernel uses the disk or one of its partitions: see `O_EXCL` in open(2).
fn is_claimed(disk: &Path) -> bool {
    let opened = File::options()
        .read(true)
        .custom_flags(libc::O_EXCL | libc::O_NONBLOCK)
        .open(disk);
    opened.is_err_and(|error| error.kind() == io::ErrorKind::ResourceBusy)
}

fn find_opener(files: &[PathBuf]) -> io::Result<Option<InUse>> {
    if files.is_empty() {
        return Ok(None);
    }
    Ok(crate::processes::all()?.find_map(|process| {
        let (_, file) = process
            .descriptors()
            .find(|(_, file)| files.contains(file))?;
        Some(InUse::Open(process.0.to_string(), file))
    }))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_interface_is_in_use_while_it_is_up() {
        let device = tempfile::tempdir().unwrap();
        let interface = device.path().join("net/eth7");
        fs::create_dir_all(&interface).unwrap();
        std::os::unix::fs::symlink("../class/net", interface.join("subsystem")).unwrap();
        for (flags, found) in [
            ("0x1002\n", None),
            ("0x1003\n", Some(InUse::Interface("eth7".into()))),
        ] {
            fs::write(interface.join("flags"), flags).unwrap();
            assert_eq!(find_use(device.path()).unwrap(), found);
        }
    }

    #[test]
    fn a_path_to_an_nvme_disk_stands_for_the_disk() {
        assert_eq!(
            ["nvme10c3n2", "nvme0n1", "sdc"].map(visible_disk),
            ["nvme10n2", "nvme0n1", "sdc"]
        );
    }
}
