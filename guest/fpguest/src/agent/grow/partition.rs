//! Grows a mounted partition with the guest's own tools. Devices are given by their folders in `/sys`.

use std::{fs, io, path::Path, process::Command};

/// Sectors that may stay unused at the end of a disk, for alignment and the backup partition table.
const SLACK: u64 = (4 << 20) / SECTOR;

/// Grows partition `$2` of disk `$1`, and tells the kernel. `growpart` fails if only the kernel's
/// table is out of date, or if `/tmp` is full.
const SCRIPT: &str = r#"
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH
if command -v growpart >/dev/null && growpart "$1" "$2" >&2; then exit; fi
if ! command -v sfdisk >/dev/null || ! command -v partx >/dev/null; then
    echo "install growpart, or sfdisk and partx, in the guest" >&2
    exit 1
fi
echo ,+ | sfdisk --quiet --force --no-reread --no-tell-kernel -N "$2" "$1" && partx --update --nr "$2" "$1"
"#;

/// Grows a partition to the end of its disk.
pub fn grow(disk: &Path, partition: &Path) -> io::Result<()> {
    if !has_room(disk, partition)? {
        return Ok(());
    }
    let output = Command::new("/bin/sh")
        .args(["-c", SCRIPT, "sh"])
        .arg(Path::new("/dev").join(disk.file_name().unwrap_or_default()))
        .arg(number(partition, "partition")?.to_string())
        .output()?;
    if !has_room(disk, partition)? {
        return Ok(());
    }
    let errors = String::from_utf8_lossy(&output.stderr);
    let why = errors
        .trim()
        .lines()
        .last()
        .unwrap_or("its partition table allows no larger size");
    Err(io::Error::other(format!(
        "the root partition cannot grow: {why}"
    )))
}

/// Returns whether the disk has unused space behind a partition. Fails if another partition follows.
fn has_room(disk: &Path, partition: &Path) -> io::Result<bool> {
    let end = number(partition, "start")? + number(partition, "size")?;
    for entry in fs::read_dir(disk)? {
        if number(&entry?.path(), "start").is_ok_and(|start| start >= end) {
            return Err(unsupported("another partition follows the root partition"));
        }
    }
    Ok(number(disk, "size")? > end + SLACK)
}

/// The unit in which the kernel reports the size of a disk, independent of the disk's block size.
pub(super) const SECTOR: u64 = 512;

/// Reads a numeric attribute of a block device.
pub(super) fn number(device: &Path, attribute: &str) -> io::Result<u64> {
    let text = fs::read_to_string(device.join(attribute))?;
    text.trim().parse().map_err(io::Error::other)
}

pub(super) fn unsupported(why: &str) -> io::Error {
    io::Error::new(io::ErrorKind::Unsupported, why)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_partition_grows_into_unused_space() {
        let folder = tempfile::tempdir().unwrap();
        let disk = folder.path();
        for (name, start) in [("vda15", "2048\n"), ("vda1", "4096\n")] {
            fs::create_dir(disk.join(name)).unwrap();
            fs::write(disk.join(name).join("start"), start).unwrap();
            fs::write(disk.join(name).join("size"), "2048\n").unwrap();
        }
        for (size, expected) in [("8192\n", false), ("100000\n", true)] {
            fs::write(disk.join("size"), size).unwrap();
            assert_eq!(has_room(disk, &disk.join("vda1")).unwrap(), expected);
        }
        let refused = has_room(disk, &disk.join("vda15")).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::Unsupported);
    }
}
