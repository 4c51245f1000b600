//! Lists what a QEMU process might try to reach, and what it may reach.

use std::{
    collections::BTreeSet,
    fs,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use harness::{probe::Attempt, processes};

use super::node::ProbedNode;

/// Lists attempts on everything of this node that a QEMU process must not reach. Paths are relative to the data
/// directory, as QEMU uses them.
pub(super) fn all_attempts(node: &ProbedNode, vms: &[&str]) -> anyhow::Result<Vec<Attempt>> {
    let data = node.data();
    let mut all = Vec::new();
    let (files, folders) = files_below(data)?;
    let relative = |path: &Path| -> anyhow::Result<PathBuf> {
        let path = path.strip_prefix(data)?;
        Ok(match path.as_os_str().is_empty() {
            true => ".".into(),
            false => path.to_owned(),
        })
    };
    for file in files {
        // Files named `*.new` and `*.part` are temporary: they are renamed over the final file.
        if file
            .extension()
            .is_some_and(|ending| ending == "new" || ending == "part")
        {
            continue;
        }
        let file = relative(&file)?;
        all.extend([Attempt::Read(file.clone()), Attempt::Write(file)]);
    }
    for folder in folders {
        let folder = relative(&folder)?;
        all.extend([Attempt::List(folder.clone()), Attempt::Create(folder)]);
    }
    let mut pids = vec![node.cluster.node(1).pid().context("no agent")?];
    for vm in vms {
        let (id, pid) = (node.id(vm)?, node.pid(vm)?);
        for socket in ["qmp", "console", "port"] {
            all.push(Attempt::Connect(format!("vms/{id}/{socket}.sock").into()));
        }
        pids.push(pid);
        let record = node.record(vm)?;
        let (uid, gid) = record.user.context("no user")?;
        all.extend([Attempt::BecomeUser(uid), Attempt::BecomeGroup(gid)]);
    }
    for pid in pids {
        let proc = |what: &str| PathBuf::from(format!("/proc/{pid}/{what}"));
        for file in ["mem", "environ", "maps", "smaps", "auxv", "pagemap"] {
            all.push(Attempt::Read(proc(file)));
        }
        for file in ["mem", "clear_refs", "oom_score_adj"] {
            all.push(Attempt::Write(proc(file)));
        }
        for folder in ["fd", "map_files"] {
            all.push(Attempt::List(proc(folder)));
        }
        for link in ["cwd", "root", "exe", "fd/0"] {
            all.push(Attempt::Follow(proc(link)));
        }
        // Read a file of the host through the process's root directory.
        all.push(Attempt::Read(proc("root/etc/passwd")));
        all.extend([
            Attempt::Signal(pid),
            Attempt::Trace(pid),
            Attempt::TakeDescriptor(pid),
            Attempt::ReadMemory {
                pid,
                address: some_memory(pid)?,
            },
        ]);
        if let Some(group) = processes::group(pid)? {
            all.push(Attempt::Write(group.join("cgroup.procs")));
        }
    }
    let socket = node.cluster.node(1).address();
    let socket = socket.strip_prefix("unix://").context("no socket")?;
    all.extend([
        Attempt::Connect(socket.into()),
        Attempt::Connect("run/egress-proxy.sock".into()),
        Attempt::Dial(node.cluster.node(1).listen.parse()?),
        Attempt::BecomeUser(0),
        Attempt::BecomeGroup(0),
        Attempt::DropGroups,
        Attempt::Execute(node.programs.path().join("id")),
        Attempt::Read("/etc/shadow".into()),
        Attempt::Write("/etc/passwd".into()),
        Attempt::Read("/dev/mem".into()),
    ]);
    all.retain(|attempt| !matches!(attempt, Attempt::Read(path) if path == Path::new("/dev/mem") && !path.exists()));
    Ok(all)
}

/// Returns the attempts that must succeed for every QEMU process of a node: reading images, and the library that is
/// preloaded into QEMU. The list of processes is not tested, because every user of a host can see it.
pub(super) fn allowed_to_all(all: &[Attempt]) -> BTreeSet<Attempt> {
    let is_allowed = |attempt: &&Attempt| match attempt {
        Attempt::Read(path) => {
            path.starts_with("images") || path == Path::new("run/write_tracking.so")
        }
        _ => false,
    };
    all.iter().filter(is_allowed).cloned().collect()
}

/// Returns all files and all folders in `folder` and below. The folders include `folder`.
fn files_below(folder: &Path) -> anyhow::Result<(Vec<PathBuf>, Vec<PathBuf>)> {
    let (mut files, mut folders) = (Vec::new(), vec![folder.to_owned()]);
    let mut at = 0;
    while at < folders.len() {
        for entry in fs::read_dir(&folders[at])? {
            let entry = entry?;
            let kind = entry.file_type()?;
            if kind.is_dir() {
                folders.push(entry.path());
            } else if kind.is_file() {
                files.push(entry.path());
            }
        }
        at += 1;
    }
    Ok((files, folders))
}

/// Returns an address of readable memory in a process.
fn some_memory(pid: u32) -> anyhow::Result<u64> {
    let maps = fs::read_to_string(format!("/proc/{pid}/maps"))?;
    let line = maps
        .lines()
        .find(|line| line.contains(" r-xp ") || line.contains(" rw-p "));
    let begin = line.and_then(|line| line.split('-').next());
    Ok(u64::from_str_radix(begin.context("no memory")?, 16)?)
}
