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

/// Stops all programs, so that they change no files. Prints `program COMMAND` and `port NUMBER/PROTOCOL`.
/// Returns the files that the programs can change through memory, which need not update the times of a file.
pub fn freeze(out: &mut dyn Write) -> io::Result<BTreeSet<PathBuf>> {
    let mut mapped = BTreeSet::new();
    for entry in fs::read_dir("/proc")?.flatten() {
        let Some(pid) = entry
            .file_name()
            .to_str()
            .and_then(|name| Pid::from_raw(name.parse().ok()?))
        else {
            continue;
        };
        let line = fs::read(entry.path().join("cmdline")).unwrap_or_default();
        let line = String::from_utf8_lossy(&line).replace('\0', " ");
        // With a stopped client, a path through a volume would block for ever.
        let is_program = !["", "fpguest volumes "].contains(&line.as_str());
        if is_program && pid != getpid() && Some(pid) != getppid() {
            let _may_have_ended = kill_process(pid, Signal::STOP);
            write!(out, "program {:.1000}\0", line.trim_end())?;
            mapped.extend(shared_mappings(&entry.path()));
        }
    }
    print_ports(out)?;
    Ok(mapped)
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
