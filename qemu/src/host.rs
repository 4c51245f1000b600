//! Detects what this host's kernel supports (write tracking, memory merging), and reads its free memory and disk space.

use std::{
    fs::{self, File},
    io,
    path::Path,
    time::{Duration, Instant},
};

use os::{process::Process, sys::spawn::Spawn};
use tokio::time::sleep;

use crate::{
    confinement::marker_with_directory,
    memory::Tracking,
    sys::{page_scan, pagemap, tsc, uffd},
};

/// How long a trial process may take to start. Long, because without write tracking every fork pauses its parent for as
/// long as copying the memory takes.
const TIMEOUT: Duration = Duration::from_secs(20);

/// Tests with a trial process how this kernel tracks writes. `library` is the path of the preloaded library.
pub async fn write_tracking(library: &Path) -> io::Result<Option<Tracking>> {
    let process = Process::start(Spawn {
        env: vec![("LD_PRELOAD", library.into())],
        ..sleeper()?
    })?;
    let result = try_tracking(&process).await;
    process.kill()?;
    process.wait().await?;
    result
}

/// Tests with a trial process whether the kernel can merge all pages of a process (`PR_SET_MEMORY_MERGE`, Linux 6.7).
pub async fn memory_merging() -> io::Result<bool> {
    let started = Process::start(Spawn {
        merge_memory: true,
        ..sleeper()?
    });
    let process = match started {
        Err(error) if error.raw_os_error() == Some(libc::EINVAL) => return Ok(false),
        other => other?,
    };

    // Older kernels accept the setting but lose it in `exec`. The process has passed `exec` when `Process::start`
    // returns.
    let maps = fs::read_to_string(format!("/proc/{}/smaps", process.id().pid));
    process.kill()?;
    process.wait().await?;

    Ok(maps?
        .lines()
        .filter_map(|line| line.strip_prefix("VmFlags:"))
        .flat_map(str::split_whitespace)
        .any(|flag| flag == "mg"))
}

/// The trial process: it only sleeps.
fn sleeper() -> io::Result<Spawn> {
    let output = File::options().write(true).open("/dev/null")?;
    Ok(Spawn::new("/bin/sleep", &["60"], output))
}

async fn try_tracking(process: &Process) -> io::Result<Option<Tracking>> {
    let pid = process.id().pid;
    // The library has run, and the process has a heap, only once it sleeps.
    let begun = Instant::now();
    while !sleeps(pid)? {
        if begun.elapsed() > TIMEOUT {
            return Err(io::Error::other(format!(
                "a trial process did not start within {} s; is the host busy?",
                TIMEOUT.as_secs()
            )));
        }
        sleep(Duration::from_millis(5)).await;
    }

    let heap = heap(pid)?;
    let pagemap = File::open(format!("/proc/{pid}/pagemap"))?;
    if let Some(uffd) = uffd::find(pid, process.pidfd())? {
        uffd::register(&uffd, heap.clone())?;
        if page_scan::written_then_protect(&pagemap, heap.clone())
            .is_ok_and(|written| !written.is_empty())
        {
            return Ok(Some(Tracking::Protection));
        }
    }

    // The process has written to its heap, and writes nothing while it sleeps.
    let was_marked = !pagemap::marked(&pagemap, heap.clone())?.is_empty();
    pagemap::remove_marks(pid)?;
    let is_marked = !pagemap::marked(&pagemap, heap)?.is_empty();
    Ok((was_marked && !is_marked).then_some(Tracking::Marks))
}

/// Returns whether the process is in `clock_nanosleep`.
fn sleeps(pid: u32) -> io::Result<bool> {
    let call = fs::read_to_string(format!("/proc/{pid}/syscall"))?;
    Ok(call.starts_with(&format!("{} ", libc::SYS_clock_nanosleep)))
}

fn heap(pid: u32) -> io::Result<std::ops::Range<u64>> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    maps.lines()
        .find(|line| line.ends_with("[heap]"))
        .and_then(|line| line.split_once(' '))
        .and_then(|(range, _)| range.split_once('-'))
        .and_then(|(from, to)| {
            Some(u64::from_str_radix(from, 16).ok()?..u64::from_str_radix(to, 16).ok()?)
        })
        .ok_or_else(|| io::Error::other("the trial process has no heap"))
}

/// Total memory of this host, bytes.
pub fn memory_bytes() -> u64 {
    let info = rustix::system::sysinfo();
    info.totalram as u64 * u64::from(info.mem_unit)
}

/// Memory that is available without swapping, bytes.
pub fn available_memory() -> io::Result<u64> {
    kib_line(&fs::read_to_string("/proc/meminfo")?, "MemAvailable:")
}

/// Private anonymous memory of a process, bytes.
pub fn own_memory(pid: u32) -> io::Result<u64> {
    kib_line(
        &fs::read_to_string(format!("/proc/{pid}/status"))?,
        "RssAnon:",
    )
}

/// Whether more threads can run than the host has processors.
pub fn is_busy() -> io::Result<bool> {
    // For example `0.20 0.18 0.12 3/80 11206`, where 3 threads can run.
    let load = fs::read_to_string("/proc/loadavg")?;
    let runnable = load
        .split([' ', '/'])
        .nth(3)
        .and_then(|count| count.parse::<u32>().ok());
    let processors = rustix::thread::sched_getaffinity(None)?.count();
    Ok(runnable.is_some_and(|runnable| runnable > processors))
}

fn kib_line(text: &str, key: &str) -> io::Result<u64> {
    text.lines()
        .find_map(|line| line.strip_prefix(key)?.trim().strip_suffix(" kB"))
        .and_then(|kib| kib.trim().parse::<u64>().ok())
        .map(|kib| kib << 10)
        .ok_or_else(|| io::Error::new(io::ErrorKind::InvalidData, format!("no {key}")))
}

/// Space of a file system, bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiskSpace {
    /// Total size.
    pub total: u64,
    /// Free space, without the part that is reserved for root.
    pub free: u64,
}

/// Returns the space of the file system that contains `path`.
pub fn disk_space(path: &Path) -> io::Result<DiskSpace> {
    let stat = rustix::fs::statvfs(path)?;
    Ok(DiskSpace {
        total: stat.f_blocks * stat.f_frsize,
        free: stat.f_bavail * stat.f_frsize,
    })
}

/// Returns the free bytes of the file system that contains `path`, without the part that is reserved for root.
pub fn free_bytes(path: &Path) -> io::Result<u64> {
    Ok(disk_space(path)?.free)
}

/// Measures the rate of the processor's time stamp counter, kHz. Takes 50 ms. Returns `None` if the rate cannot be
/// measured.
pub fn tsc_khz() -> Option<u32> {
    tsc::khz()
}

/// Returns the process ids of all QEMU processes whose data directory is `root`, including those that another agent
/// started. Leaves out the processes of containers, where the same path names another directory.
pub fn processes_of(root: &Path) -> io::Result<Vec<u32>> {
    let root = fs::canonicalize(root)?;
    let marker = marker_with_directory(&root);
    let own_depth = namespace_depth(Path::new("/proc/self"));
    let mut found = Vec::new();
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| name.parse().ok())
        else {
            continue;
        };
        // Skips processes that end during the search.
        let Ok(command) = fs::read(entry.path().join("cmdline")) else {
            continue;
        };

        let arguments = || command.split(|byte| *byte == 0).skip(1);
        let is_here = fs::read_link(entry.path().join("cwd")).is_ok_and(|cwd| cwd == root)
            || arguments().any(|argument| argument == marker.as_encoded_bytes());
        if is_here
            && arguments().any(|argument| argument.starts_with(b"fp-"))
            && namespace_depth(&entry.path()) == own_depth
        {
            found.push(pid);
        }
    }
    Ok(found)
}

/// The number of nested PID namespaces in which a process has an id. `None` if it has ended.
fn namespace_depth(process: &Path) -> Option<usize> {
    let status = fs::read(process.join("status")).ok()?;
    let status = String::from_utf8_lossy(&status);
    let ids = status
        .lines()
        .find_map(|line| line.strip_prefix("NSpid:"))?;
    Some(ids.split_whitespace().count())
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        process::{Child, Command, Stdio},
    };

    use super::*;

    /// Starts a process that looks like a VM's, and ends when its input is closed.
    fn start_lookalike(data: &Path, wrapper: &str) -> Child {
        let mut child = Command::new("sh")
            .args([
                "-c",
                &format!("exec {wrapper} sh -c 'exec sh -c \"echo; read _\" fp-vm'"),
            ])
            .current_dir(data)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        child
    }

    #[test]
    fn the_vms_of_a_container_are_not_those_of_its_host() {
        let data = tempfile::tempdir().unwrap();
        let mut own = start_lookalike(data.path(), "");
        let mut contained = start_lookalike(data.path(), "unshare --pid --fork");

        assert_eq!(processes_of(data.path()).unwrap(), [own.id()]);
        own.wait().unwrap();
        contained.wait().unwrap();
    }
}
