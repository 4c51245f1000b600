//! Hides the size and the load of the real machine from the simulated hosts, and gives them a place for their files.

use std::{ffi::CString, fs, io, path::Path};

use anyhow::Context as _;
use rustix::{
    mount::{MountFlags, MountPropagationFlags, mount, mount_bind, mount_change},
    process::{Resource, Rlimit, getrlimit, setrlimit},
    thread::{CpuSet, sched_getcpu, sched_setaffinity},
};

use super::sys;

/// Contains all files of a run. Only this process sees what is mounted there.
pub const ROOT: &str = "/mnt";

/// What the product reads about its host, and what it finds there.
const HOST_FILES: [(&str, &str); 2] = [
    ("loadavg", "0.00 0.00 0.00 1/100 100\n"),
    (
        "meminfo",
        "MemTotal: 1073741824 kB\nMemFree: 1073741824 kB\nMemAvailable: 1073741824 kB\n",
    ),
];

/// Call this before any thread starts.
pub fn enter() -> anyhow::Result<()> {
    sys::unshare_mounts().context("cannot create a mount namespace; the simulation needs root")?;
    let all_private = MountPropagationFlags::PRIVATE | MountPropagationFlags::REC;
    mount_change("/", all_private)?;
    mount_tmpfs(Path::new(ROOT), 1 << 30, MountFlags::empty())?;

    for (name, content) in HOST_FILES {
        let file = Path::new(ROOT).join(name);
        fs::write(&file, content)?;
        mount_bind(&file, Path::new("/proc").join(name))?;
    }

    // The product sizes its concurrent work by the processors that it may use.
    let mut processor = CpuSet::new();
    processor.set(sched_getcpu());
    sched_setaffinity(None, &processor)?;

    // A killed agent closes no files.
    let maximum = getrlimit(Resource::Nofile).maximum;
    let current = maximum;
    Ok(setrlimit(Resource::Nofile, Rlimit { current, maximum })?)
}

/// Mounts an empty file system of `bytes` at `folder`, which is created if necessary.
pub fn mount_tmpfs(folder: &Path, bytes: u64, flags: MountFlags) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    let options = CString::new(format!("size={bytes},huge=never"))?;
    Ok(mount("tmpfs", folder, "tmpfs", flags, options.as_c_str())?)
}
