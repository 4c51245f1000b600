//! Reads information about processes from `/proc`: their memory, processor time, directories and control groups. Also
//! sends signals.

use std::{
    fs,
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use rustix::process::{Pid, Signal, kill_process};

/// Sends a signal to a process.
pub fn signal(pid: u32, signal: Signal) -> anyhow::Result<()> {
    let pid = i32::try_from(pid)
        .ok()
        .and_then(Pid::from_raw)
        .context("invalid process id")?;
    Ok(kill_process(pid, signal)?)
}

/// True if the process exists and is not a zombie.
pub fn is_alive(pid: u32) -> bool {
    fs::read_to_string(format!("/proc/{pid}/stat")).is_ok_and(|stat| {
        stat.rsplit_once(") ")
            .is_some_and(|(_, rest)| !rest.starts_with('Z'))
    })
}

/// Resets the peak memory of a process to its current memory.
pub fn forget_peak(pid: u32) -> anyhow::Result<()> {
    // See proc_pid_clear_refs(5).
    Ok(fs::write(format!("/proc/{pid}/clear_refs"), "5")?)
}

/// Returns the peak and the current resident memory of a process, in bytes.
pub fn memory(pid: u32) -> anyhow::Result<(u64, u64)> {
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    Ok((field(&status, "VmHWM")?, field(&status, "VmRSS")?))
}

/// Returns a field of `/proc/PID/status` that is a size, in bytes.
pub fn field(status: &str, name: &str) -> anyhow::Result<u64> {
    let line = status.lines().find_map(|line| line.strip_prefix(name));
    let kib = line.and_then(|rest| rest.split_whitespace().nth(1)?.parse::<u64>().ok());
    Ok(kib.with_context(|| format!("no {name} in {status}"))? << 10)
}

/// Returns the processor time of a process, in user and kernel mode.
pub fn processor_time(pid: u32) -> anyhow::Result<Duration> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat"))?;
    let (_, rest) = stat.rsplit_once(") ").context("no stat")?;
    let field = |number: usize| -> anyhow::Result<u64> {
        // proc_pid_stat(5) numbers the fields from 1. `rest` begins with field 3.
        let text = rest.split(' ').nth(number - 3).context("a short stat")?;
        Ok(text.parse()?)
    };
    let ticks = field(14)? + field(15)?;
    Ok(Duration::from_secs_f64(
        ticks as f64 / rustix::param::clock_ticks_per_second() as f64,
    ))
}

/// Reads a file such as `cmdline` or `environ` for every process. Returns the contents with the process ids. Skips
/// processes whose file cannot be read.
pub fn all(file: &str) -> anyhow::Result<Vec<(u32, Vec<u8>)>> {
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
        // The process may have ended, or may not have this file.
        if let Ok(bytes) = fs::read(entry.path().join(file)) {
            found.push((pid, bytes));
        }
    }
    Ok(found)
}

/// Lists the processes that have a working directory in `folder` or its path in their arguments, except this process.
/// This includes a process that an agent was starting when it was killed: until it executes QEMU, it has the agent's
/// arguments.
pub fn of_folder(folder: &Path) -> anyhow::Result<Vec<u32>> {
    let name = folder.as_os_str().as_bytes();
    let mut all = all("cmdline")?;
    all.retain(|(pid, line)| {
        let cwd = fs::read_link(format!("/proc/{pid}/cwd"));
        let works = cwd.is_ok_and(|cwd| cwd.starts_with(folder));
        let reported = line.windows(name.len()).any(|part| part == name);
        (works || reported) && *pid != std::process::id()
    });
    Ok(all.into_iter().map(|(pid, _)| pid).collect())
}

/// Returns the directory of a process's cgroup v2 group; `None` if cgroup v2 is not mounted.
pub fn group(pid: u32) -> anyhow::Result<Option<PathBuf>> {
    let groups = fs::read_to_string(format!("/proc/{pid}/cgroup"))?;
    let own = groups.lines().find_map(|line| line.strip_prefix("0::/"));
    let mount = os::cgroups::mount_point()?;
    Ok(own.zip(mount).map(|(own, mount)| mount.join(own)))
}

#[cfg(test)]
mod tests {
    use std::process::{Child, Command, Stdio};

    use super::*;
    use crate::wait_for;

    #[test]
    fn finds_processes_that_work_in_a_folder_or_name_it() {
        let (folder, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        let name = folder.path().to_str().unwrap();
        // The shell waits for a line of input.
        let wait = |at: &Path, word: &str| -> Child {
            Command::new("sh")
                .args(["-c", "read -r line", word])
                .current_dir(at)
                .stdin(Stdio::piped())
                .spawn()
                .unwrap()
        };
        let mut started = [
            wait(folder.path(), "word"),
            wait(other.path(), &format!("{name}/file")),
            wait(other.path(), "word"),
        ];
        let mut expected = [started[0].id(), started[1].id()];
        expected.sort_unstable();
        let found = wait_for("both to be found", crate::cluster::TIMEOUT, || {
            let found = of_folder(folder.path())?;
            Ok((found.len() == 2).then_some(found))
        });
        for child in &mut started {
            child.kill().unwrap();
            child.wait().unwrap();
        }
        let mut found = found.unwrap();
        found.sort_unstable();
        assert_eq!(found, expected);
        assert_eq!(of_folder(folder.path()).unwrap(), [0; 0]);
    }
}
