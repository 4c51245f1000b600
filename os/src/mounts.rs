//! The mounts that this process sees, from proc_pid_mountinfo(5).

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// A mounted file system, or a part of one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Mount {
    /// The folder of the file system that appears at `point`.
    pub root: PathBuf,
    pub point: PathBuf,
    /// The type, such as `ext4`.
    pub file_system: String,
    /// The options of the file system, separated by commas.
    pub options: String,
}

/// Returns all mounts, in the kernel's order.
pub fn read() -> io::Result<Vec<Mount>> {
    // Any user with FUSE can add a mount whose name is not UTF-8.
    let text = fs::read("/proc/self/mountinfo")?;
    Ok(parse(&String::from_utf8_lossy(&text)))
}

/// Finds the mount of a canonical path.
pub fn containing<'a>(mounts: &'a [Mount], path: &Path) -> Option<&'a Mount> {
    // The last of several mounts at one point covers the others.
    mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.point))
        .max_by_key(|mount| mount.point.components().count())
}

pub(crate) fn parse(text: &str) -> Vec<Mount> {
    text.lines().filter_map(parse_line).collect()
}

fn parse_line(line: &str) -> Option<Mount> {
    let (of_mount, of_file_system) = line.split_once(" - ")?;
    let mut paths = of_mount.split(' ').skip(3).map(unescape);
    let mut fields = of_file_system.split(' ');

    Some(Mount {
        root: paths.next()?,
        point: paths.next()?,
        file_system: fields.next()?.to_owned(),
        options: fields.nth(1)?.to_owned(),
    })
}

fn unescape(path: &str) -> PathBuf {
    path.replace(r"\040", " ")
        .replace(r"\011", "\t")
        .replace(r"\012", "\n")
        .replace(r"\134", "\\")
        .into()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MOUNTS: &str = r"1 0 8:1 / / rw - ext4 /dev/sda1 rw
2 1 0:2 / /old rw - autofs systemd-1 rw
3 2 0:3 / /old rw shared:1 - nfs s:/a rw,vers=3
4 3 0:4 /part /old/a\040b rw - tmpfs  rw,size=4k";

    #[test]
    fn a_path_belongs_to_the_innermost_and_latest_mount() {
        let mounts = parse(MOUNTS);
        let mount_of = |path| containing(&mounts, Path::new(path)).unwrap();

        assert_eq!(mount_of("/older").file_system, "ext4");
        assert_eq!(mount_of("/old/x").file_system, "nfs");
        assert_eq!(
            *mount_of("/old/a b/c"),
            Mount {
                root: "/part".into(),
                point: "/old/a b".into(),
                file_system: "tmpfs".into(),
                options: "rw,size=4k".into(),
            }
        );
    }
}
