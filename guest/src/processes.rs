//! The processes of a guest, as `/proc` shows them. A process can end at any moment, and then all its files are missing.

use std::{ffi::OsStr, fs, io, os::unix::ffi::OsStrExt as _, path::PathBuf};

/// A process or a thread. The id is that of the PID namespace which has mounted `/proc`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Process(pub u32);

/// Lists all processes, also those in containers.
pub fn all() -> io::Result<impl Iterator<Item = Process>> {
    let entries = fs::read_dir("/proc")?.flatten();
    Ok(entries.filter_map(|entry| number(&entry)).map(Process))
}

fn number(entry: &fs::DirEntry) -> Option<u32> {
    entry.file_name().to_str()?.parse().ok()
}

impl Process {
    /// Returns the path of a file in the directory of the process.
    pub fn file(self, name: &str) -> PathBuf {
        format!("/proc/{}/{name}", self.0).into()
    }

    /// Returns an empty text if the process has ended.
    pub fn read(self, name: &str) -> String {
        String::from_utf8_lossy(&fs::read(self.file(name)).unwrap_or_default()).into_owned()
    }

    /// Returns the target of a link such as `exe` or `fd/0`.
    pub fn link(self, name: &str) -> Option<PathBuf> {
        fs::read_link(self.file(name)).ok()
    }

    /// Returns an id from `status`, such as `PPid:`. `None` if it is 0.
    pub fn related(self, field: &str) -> Option<Self> {
        let id = self.status(field, 10)?.try_into().ok()?;
        (id != 0).then_some(Self(id))
    }

    /// True if a set of signals in `status`, such as `SigCgt:`, contains `signal`.
    pub fn has_signal(self, set: &str, signal: i32) -> bool {
        self.status(set, 16)
            .is_some_and(|mask| mask >> (signal - 1) & 1 == 1)
    }

    fn status(self, field: &str, radix: u32) -> Option<u64> {
        let status = self.read("status");
        let value = status.lines().find_map(|line| line.strip_prefix(field))?;
        u64::from_str_radix(value.trim(), radix).ok()
    }

    /// Lists the open descriptors, each with the target of its link.
    pub fn descriptors(self) -> impl Iterator<Item = (u32, PathBuf)> {
        self.entries("fd")
            .filter_map(|entry| Some((number(&entry)?, fs::read_link(entry.path()).ok()?)))
    }

    pub fn threads(self) -> impl Iterator<Item = u32> {
        self.entries("task").filter_map(|entry| number(&entry))
    }

    /// Lists the mapped files, each with whether the mapping is shared and writable.
    pub fn mappings(self) -> Vec<(PathBuf, bool)> {
        let maps = fs::read(self.file("maps")).unwrap_or_default();
        let files = maps.split(|byte| *byte == b'\n').filter_map(|line| {
            let path = &line[line.iter().position(|byte| *byte == b'/')?..];
            let is_shared = matches!(line.split(|byte| *byte == b' ').nth(1)?, [_, b'w', _, b's']);
            Some((OsStr::from_bytes(path).into(), is_shared))
        });
        files.collect()
    }

    fn entries(self, directory: &str) -> impl Iterator<Item = fs::DirEntry> + use<> {
        fs::read_dir(self.file(directory))
            .into_iter()
            .flatten()
            .flatten()
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use std::os::{fd::AsRawFd as _, unix::process::parent_id};

    use super::*;

    #[test]
    fn this_process_is_listed_with_its_parent_signals_and_files() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let own = all()
            .unwrap()
            .find(|one| one.0 == std::process::id())
            .unwrap();

        assert_eq!(own.related("PPid:"), Some(Process(parent_id())));
        // Rust's runtime ignores SIGPIPE.
        assert!(
            own.has_signal("SigIgn:", libc::SIGPIPE) && !own.has_signal("SigIgn:", libc::SIGKILL)
        );
        let open = (
            file.as_raw_fd().cast_unsigned(),
            file.path().canonicalize().unwrap(),
        );
        assert!(own.descriptors().any(|descriptor| descriptor == open));
    }
}
