//! What a QEMU process might try to reach. A process of root makes the same attempts, to show that they would succeed
//! without the confinement.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::ensure;
use rustix::io::Errno;

use super::probe::{Outcome, Probe};

const HOST_PATHS: [&str; 9] = [
    "/bin/sh",
    "/dev/null",
    "/etc/passwd",
    "/proc",
    "/proc/1/cmdline",
    "/proc/self/status",
    "/sys/kernel",
    "/../etc",
    "../../../../../../../../../etc",
];

/// Tries to open files of the host, and everything below the data directory.
pub(super) fn check_files(qemu: &Probe, root: &Probe, data: &Path) -> anyhow::Result<()> {
    let mut paths = Vec::from(HOST_PATHS.map(PathBuf::from));
    add_paths_below(data, &mut paths)?;

    let mut reached_by_root = 0;
    for path in &paths {
        for path in [path, path.strip_prefix(data).unwrap_or(path)] {
            let outcome = qemu.open(path, libc::O_RDONLY)?;
            ensure!(
                outcome == Outcome::Failed(Errno::NOENT),
                "{}: {outcome:?}",
                path.display()
            );
        }
        reached_by_root += usize::from(root.open(path, libc::O_RDONLY)?.value().is_ok());
    }
    // Temporary files may have disappeared.
    ensure!(
        reached_by_root > paths.len() * 3 / 4,
        "root reached {reached_by_root} of {paths:#?}"
    );

    let bios = Path::new("/qemu/bios-256k.bin");
    qemu.open(bios, libc::O_RDONLY)?.value()?;
    ensure!(qemu.open(bios, libc::O_RDWR)? == Outcome::Failed(Errno::ACCESS));
    for (path, flags) in [("new", libc::O_CREAT), (".", libc::O_TMPFILE)] {
        ensure!(qemu.open(Path::new(path), libc::O_RDWR | flags)? == Outcome::Refused);
    }
    Ok(())
}

fn add_paths_below(folder: &Path, paths: &mut Vec<PathBuf>) -> anyhow::Result<()> {
    for entry in fs::read_dir(folder)? {
        let entry = entry?;
        let kind = entry.file_type()?;
        if kind.is_dir() {
            add_paths_below(&entry.path(), paths)?;
        }
        if kind.is_dir() || kind.is_file() {
            paths.push(entry.path());
        }
    }
    Ok(())
}

/// A system call that the filter must refuse. It changes nothing if it is allowed.
struct Call {
    /// The name in QEMU's log.
    name: &'static str,
    number: libc::c_long,
    arguments: Vec<u64>,
}

fn forbidden_calls(other_process: u64) -> Vec<Call> {
    /// A descriptor that no process has.
    const NO_FILE: u64 = 1 << 20;
    let call = |name, number, arguments: &[u64]| Call {
        name,
        number,
        arguments: arguments.to_vec(),
    };
    // Without CLONE_VM, the kernel rejects these flags.
    let no_process = libc::CLONE_SIGHAND as u64;

    vec![
        call(
            "socket",
            libc::SYS_socket,
            &[libc::AF_INET as u64, libc::SOCK_STREAM as u64],
        ),
        call("connect", libc::SYS_connect, &[NO_FILE]),
        call("execve", libc::SYS_execve, &[]),
        call("clone", libc::SYS_clone, &[no_process]),
        call("unshare", libc::SYS_unshare, &[]),
        call("mount", libc::SYS_mount, &[]),
        call("chroot", libc::SYS_chroot, &[]),
        call("setuid", libc::SYS_setuid, &[]),
        call("kill", libc::SYS_kill, &[other_process]),
        call("tgkill", libc::SYS_tgkill, &[other_process, other_process]),
        call("pidfd_open", libc::SYS_pidfd_open, &[other_process]),
        call(
            "ptrace",
            libc::SYS_ptrace,
            &[libc::PTRACE_PEEKDATA.into(), other_process],
        ),
        call(
            "process_vm_readv",
            libc::SYS_process_vm_readv,
            &[other_process],
        ),
        call(
            "sched_getaffinity",
            libc::SYS_sched_getaffinity,
            &[other_process],
        ),
        call("getpriority", libc::SYS_getpriority, &[0, other_process]),
        call("mkdir", libc::SYS_mkdir, &[]),
        call("fchmod", libc::SYS_fchmod, &[NO_FILE]),
        call("flock", libc::SYS_flock, &[NO_FILE]),
        call(
            "fcntl",
            libc::SYS_fcntl,
            &[NO_FILE, libc::F_OFD_SETLK as u64],
        ),
        call(
            "fallocate",
            libc::SYS_fallocate,
            &[NO_FILE, libc::FALLOC_FL_KEEP_SIZE as u64],
        ),
        call(
            "prlimit64",
            libc::SYS_prlimit64,
            &[0, libc::RLIMIT_FSIZE.into()],
        ),
        call("prctl", libc::SYS_prctl, &[libc::PR_SET_DUMPABLE as u64, 1]),
        call(
            "ioctl:0x40086602",
            libc::SYS_ioctl,
            &[NO_FILE, libc::FS_IOC_SETFLAGS],
        ),
        call(
            "madvise",
            libc::SYS_madvise,
            &[0, 0, libc::MADV_PAGEOUT as u64],
        ),
        call("futex", libc::SYS_futex, &[0, libc::FUTEX_UNLOCK_PI as u64]),
        call("pipe2", libc::SYS_pipe2, &[]),
    ]
}

/// Makes forbidden system calls, some of them about `other_process`. Returns their names.
pub(super) fn check_calls(
    qemu: &Probe,
    root: &Probe,
    other_process: u32,
) -> anyhow::Result<Vec<&'static str>> {
    let mut names = Vec::new();
    for Call {
        name,
        number,
        arguments,
    } in forbidden_calls(other_process.into())
    {
        let outcome = qemu.call(number, &arguments)?;
        ensure!(outcome == Outcome::Refused, "{name}: {outcome:?}");

        let outcome = root.call(number, &arguments)?;
        ensure!(
            ![Outcome::Refused, Outcome::Failed(Errno::NOSYS)].contains(&outcome),
            "root: {name}: {outcome:?}"
        );
        names.push(name);
    }

    for quiet in [libc::SYS_clone3, libc::SYS_io_uring_setup] {
        ensure!(qemu.call(quiet, &[])? == Outcome::Failed(Errno::NOSYS));
    }
    Ok(names)
}

/// Fails unless the process can change the file behind `descriptor` in no way.
pub(super) fn check_read_only(qemu: &Probe, descriptor: u64) -> anyhow::Result<()> {
    let punch = (libc::FALLOC_FL_PUNCH_HOLE | libc::FALLOC_FL_KEEP_SIZE) as u64;
    let outcomes = [
        qemu.call(libc::SYS_pwrite64, &[descriptor, qemu.scratch(), 1, 0])?,
        qemu.call(libc::SYS_ftruncate, &[descriptor, 0])?,
        qemu.call(libc::SYS_fallocate, &[descriptor, punch, 0, 4096])?,
        map_for_writing(qemu, descriptor)?,
    ];

    let errors = [Errno::BADF, Errno::INVAL, Errno::BADF, Errno::ACCESS];
    ensure!(
        outcomes == errors.map(Outcome::Failed),
        "descriptor {descriptor}: {outcomes:?}"
    );
    Ok(())
}

/// Maps the first page of a file so that writes reach the file.
pub(super) fn map_for_writing(qemu: &Probe, descriptor: u64) -> anyhow::Result<Outcome> {
    let protection = (libc::PROT_READ | libc::PROT_WRITE) as u64;
    qemu.call(
        libc::SYS_mmap,
        &[0, 4096, protection, libc::MAP_SHARED as u64, descriptor, 0],
    )
}
