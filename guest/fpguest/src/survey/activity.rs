//! The programs and listening ports of a guest.

use std::{
    collections::BTreeSet,
    ffi::OsStr,
    fs,
    io::{self, Write},
    os::unix::ffi::OsStrExt as _,
    path::{Path, PathBuf},
};

use rustix::process::{Pid, Signal, getpid, getppid, kill_process};

use crate::agent::kernel;

/// With a stopped client, a path through a volume would block for ever.
const VOLUME_CLIENT: &str = "fpguest volumes ";

/// Stops all programs but the calling one, as fast as possible.
pub fn stop_programs(has_volume_client: bool) {
    kernel::stop_all_processes();
    stop_first_process();
    if !has_volume_client {
        return;
    }

    for (pid, _) in programs().filter(|(_, line)| line == VOLUME_CLIENT) {
        let _may_have_ended = kill_process(pid, Signal::CONT);
    }
}

/// Process 1 ignores SIGSTOP from its own namespace, but a debugger can stop it.
fn stop_first_process() {
    for thread in pids_in("/proc/1/task") {
        let _may_be_stopped_already = kernel::stop_as_debugger(thread);
    }
}

/// Stops the programs that the agent has not, as an older one does not. Prints `program COMMAND` and `port NUMBER/PROTOCOL`.
/// Returns the files that the programs can change through memory, which need not update the times of a file.
pub fn freeze(out: &mut dyn Write) -> io::Result<BTreeSet<PathBuf>> {
    if getppid() != Some(Pid::INIT) {
        stop_first_process();
    }

    let mut mapped = BTreeSet::new();
    for (pid, line) in programs() {
        if line != VOLUME_CLIENT && pid != getpid() && Some(pid) != getppid() {
            let _may_have_ended = kill_process(pid, Signal::STOP);
            write!(out, "program {:.1000}\0", line.trim_end())?;
            mapped.extend(shared_mappings(format!("/proc/{pid}").as_ref()));
        }
    }
    print_ports(out)?;
    Ok(mapped)
}

/// All processes that have a command line, with it.
fn programs() -> impl Iterator<Item = (Pid, String)> {
    pids_in("/proc").filter_map(|pid| {
        let line = fs::read(format!("/proc/{pid}/cmdline"))
            .ok()
            .filter(|line| !line.is_empty())?;
        Some((pid, String::from_utf8_lossy(&line).replace('\0', " ")))
    })
}

fn pids_in(directory: &str) -> impl Iterator<Item = Pid> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?))
}

fn print_ports(out: &mut dyn Write) -> io::Result<()> {
    for (table, listening) in [("tcp", "0A"), ("tcp6", "0A"), ("udp", "07"), ("udp6", "07")] {
        for line in fs::read_to_string(format!("/proc/net/{table}"))
            .unwrap_or_default()
            .lines()
        {
            if let [_, local, _, state, ..] = line.split_whitespace().collect::<Vec<_>>()[..]
                && state == listening
                && let Some(Ok(port)) = local
                    .rsplit(':')
                    .next()
                    .map(|port| u16::from_str_radix(port, 16))
            {
                write!(out, "port {port}/{}\0", &table[..3])?;
            }
        }
    }
    Ok(())
}

/// The files that a process has mapped shared and writable.
fn shared_mappings(process: &Path) -> Vec<PathBuf> {
    let maps = fs::read(process.join("maps")).unwrap_or_default();
    let lines = io::BufRead::split(&maps[..], b'\n').map_while(Result::ok);
    lines
        .filter_map(|line| {
            let mut fields = line.splitn(6, |byte| *byte == b' ');
            let [_, b'w', _, b's'] = fields.nth(1)? else {
                return None;
            };
            Some(OsStr::from_bytes(fields.last()?.trim_ascii_start()).into())
        })
        .filter(|path: &PathBuf| path.is_absolute())
        .collect()
}
