//! The programs and listening ports of a guest.

use std::{
    collections::BTreeSet,
    fs,
    io::{self, Write},
    path::PathBuf,
};

use fp_guest::processes::{self, Process};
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
    for thread in Process(1).threads().filter_map(pid) {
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
            let mappings = Process(pid.as_raw_pid().cast_unsigned())
                .mappings()
                .into_iter();
            mapped.extend(mappings.filter_map(|(file, is_shared)| is_shared.then_some(file)));
        }
    }
    print_ports(out)?;
    Ok(mapped)
}

/// All processes that have a command line, with it.
fn programs() -> impl Iterator<Item = (Pid, String)> {
    processes::all()
        .into_iter()
        .flatten()
        .filter_map(|process| {
            let line = process.read("cmdline").replace('\0', " ");
            pid(process.0).zip((!line.is_empty()).then_some(line))
        })
}

fn pid(id: u32) -> Option<Pid> {
    Pid::from_raw(id.cast_signed())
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
