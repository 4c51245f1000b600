//! Adapts the limits that Linux derives from the size of the memory only once. It adapts its watermarks itself.

use std::{fs, io};

use fp_guest::processes::{self};
use rustix::{
    fs::{CWD, statvfs},
    mount::{FsPickFlags, fsconfig_reconfigure, fsconfig_set_string, fspick},
    process::{Pid, Resource, Rlimit, getrlimit, prlimit},
};

/// A kernel that boots with no more memory than this turns transparent huge pages off.
const SMALL_MEMORY: u64 = 512 << 20;
const HUGE_PAGES: &str = "/sys/kernel/mm/transparent_hugepage/enabled";

/// Raises limits to those of a boot with `after` bytes, if the memory has grown. The formulas are the kernel's.
pub fn raise(before: u64, after: u64) -> io::Result<()> {
    if after <= before {
        return Ok(());
    }

    let threads = after >> 17;
    let tcp_pages = after >> 16;
    raise_setting("kernel/threads-max", &[threads])?;
    raise_setting("fs/file-max", &[after / 10_240])?;
    raise_setting(
        "net/ipv4/tcp_mem",
        &[tcp_pages * 3 / 4, tcp_pages, tcp_pages * 3 / 2],
    )?;
    raise_process_limits(threads / 2)?;

    if (before..after).contains(&SMALL_MEMORY)
        && fs::exists(HUGE_PAGES)?
        && !fs::read_to_string("/proc/cmdline")?.contains("transparent_hugepage=")
    {
        fs::write(HUGE_PAGES, "always")?;
    }
    Ok(())
}

/// Writes a file of `/proc/sys`, if that raises its first number.
fn raise_setting(name: &str, values: &[u64]) -> io::Result<()> {
    let file = format!("/proc/sys/{name}");
    let text = fs::read_to_string(&file)?;
    if first_number(&text) >= values.first().copied() {
        return Ok(());
    }

    let values: Vec<_> = values.iter().map(u64::to_string).collect();
    fs::write(file, values.join(" "))
}

/// Raises `RLIMIT_NPROC` of the processes that have the default, which this agent also has.
fn raise_process_limits(count: u64) -> io::Result<()> {
    let default = getrlimit(Resource::Nproc).current;
    if default.is_none_or(|default| default >= count) {
        return Ok(());
    }

    for process in processes::all()? {
        let limits = process.read("limits");
        let current = limits
            .split_once("Max processes")
            .and_then(|(_, rest)| first_number(rest));
        if let Some(pid) = Pid::from_raw(process.0.cast_signed()).filter(|_| current == default) {
            let limit = Rlimit {
                current: Some(count),
                maximum: Some(count),
            };
            let _may_have_ended = prlimit(Some(pid), Resource::Nproc, limit);
        }
    }
    Ok(())
}

fn first_number(text: &str) -> Option<u64> {
    text.split_whitespace().next()?.parse().ok()
}

/// Gives half of the new memory to each tmpfs that had half of the old, which is the default.
pub fn resize_tmpfs(before: u64, after: u64) -> io::Result<()> {
    if before == after {
        return Ok(());
    }

    let mounts = fs::read("/proc/self/mounts")?;
    for line in String::from_utf8_lossy(&mounts).lines() {
        let mut fields = line.split(' ');
        if let (Some(target), Some("tmpfs")) = (fields.nth(1), fields.next())
            && let Ok(space) = statvfs(target)
            && (space.f_blocks * space.f_bsize).abs_diff(before / 2) < before / 100
        {
            let used = (space.f_blocks - space.f_bfree) * space.f_bsize;
            let mount = fspick(CWD, target, FsPickFlags::FSPICK_CLOEXEC)?;
            fsconfig_set_string(&mount, "size", used.max(after / 2).to_string())?;
            fsconfig_reconfigure(&mount)?;
        }
    }
    Ok(())
}
