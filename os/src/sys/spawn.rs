//! Starts a process as another user, in a new session, with selected file descriptors and nothing else from the agent.

use std::{
    ffi::{CStr, OsString},
    io,
    os::{
        fd::{AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::{net::UnixListener, process::CommandExt},
    },
    path::PathBuf,
    process::{Child, Command, Stdio},
};

use rustix::process::{DumpableBehavior, set_dumpable_behavior};

/// Parameters for starting a process.
#[derive(Debug)]
pub struct Spawn {
    /// The program. Looked up in `PATH` if the name has no slash.
    pub program: PathBuf,
    /// Arguments.
    pub args: Vec<OsString>,
    /// The complete environment.
    pub env: Vec<(&'static str, OsString)>,
    /// Working directory. The process enters it before it changes its user. So it can use relative paths below this
    /// directory even if the new user has no access to the directories above.
    pub directory: PathBuf,
    /// Descriptors for the process. The first one gets the number [`FIRST_FD`], the next ones follow.
    pub fds: Vec<OwnedFd>,
    /// Standard output and standard error.
    pub output: std::fs::File,
    /// User id and group id of the process; `None` for those of the agent.
    pub user: Option<(u32, u32)>,
    /// Nice value. One below the caller's own needs a privilege.
    pub nice: i32,
    /// Whether the process may use transparent huge pages.
    pub huge_pages: bool,
    /// Whether KSM may merge pages of the process (`PR_SET_MEMORY_MERGE`). Linux before 6.7 loses this setting in
    /// `exec`.
    pub merge_memory: bool,
    /// Whether the address space is randomised. Without randomisation equal processes contain equal pointers, and so
    /// more equal pages.
    pub aslr: bool,
    /// OOM score, -1000 to 1000: processes with a higher score are killed first. `None` for that of the agent.
    pub oom_score: Option<i32>,
    /// `cgroup.procs` of the process's control group, open for writing; `None` for the agent's group.
    pub group: Option<OwnedFd>,
    /// The network namespace of the process; `None` for that of the agent.
    pub network: Option<OwnedFd>,
}

/// Number of the first descriptor that a process is given.
pub const FIRST_FD: RawFd = 3;

impl Spawn {
    /// A program with default settings: no descriptors, no restrictions, and the agent's user.
    pub fn new(program: impl Into<PathBuf>, args: &[&str], output: std::fs::File) -> Self {
        Self {
            program: program.into(),
            args: args.iter().map(OsString::from).collect(),
            env: Vec::new(),
            directory: "/".into(),
            fds: Vec::new(),
            output,
            user: None,
            nice: 0,
            huge_pages: true,
            merge_memory: false,
            aslr: true,
            oom_score: None,
            group: None,
            network: None,
        }
    }
}

/// Returns the listening socket that this process was given as its first descriptor by [`spawn`]. Call this only once.
pub fn given_listener() -> io::Result<UnixListener> {
    given_descriptor().map(UnixListener::from)
}

/// Like [`given_listener`], for any kind of descriptor.
pub fn given_descriptor() -> io::Result<OwnedFd> {
    // SAFETY: the call does not access our memory.
    check(unsafe { libc::fcntl(FIRST_FD, libc::F_SETFD, libc::FD_CLOEXEC) })?;
    // SAFETY: the descriptor is open, the parent process passed it to this one, and nothing else here owns it.
    Ok(unsafe { OwnedFd::from_raw_fd(FIRST_FD) })
}

/// Changes the user and group of this process permanently, and removes all supplementary groups. Call this before the
/// process starts threads.
pub fn become_user(uid: u32, gid: u32) -> io::Result<()> {
    // SAFETY: the list of groups has length 0, so the null pointer is not read.
    check(unsafe { libc::setgroups(0, std::ptr::null()) })?;
    // SAFETY: the call does not access our memory.
    check(unsafe { libc::setresgid(gid, gid, gid) })?;
    // SAFETY: the call does not access our memory.
    check(unsafe { libc::setresuid(uid, uid, uid) })?;
    forbid_core_dumps()
}

/// Keeps the kernel from dumping this process's memory, which may contain that of guests. A change of the user, and the
/// execution of a program, undo this.
pub fn forbid_core_dumps() -> io::Result<()> {
    Ok(set_dumpable_behavior(DumpableBehavior::NotDumpable)?)
}

/// Moves the calling thread into a new network namespace.
pub(crate) fn leave_network() -> io::Result<()> {
    // SAFETY: the call does not access our memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWNET) }).map(drop)
}

/// Moves the calling thread into a copy of its mount namespace, with a root and a working directory of its own.
pub(crate) fn leave_mounts() -> io::Result<()> {
    // SAFETY: the call does not access our memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWNS) }).map(drop)
}

/// Makes the calling thread's next child the first process of a new PID namespace.
pub(crate) fn leave_processes() -> io::Result<()> {
    // SAFETY: the call does not access our memory.
    check(unsafe { libc::unshare(libc::CLONE_NEWPID) }).map(drop)
}

/// Brings up the loopback interface of the calling thread's network namespace.
pub(crate) fn start_loopback() -> io::Result<()> {
    let socket = std::os::unix::net::UnixDatagram::unbound()?;
    // SAFETY: the struct consists of integers and one raw pointer, for which zeros are valid.
    let mut request: libc::ifreq = unsafe { std::mem::zeroed() };
    request.ifr_name[..2].copy_from_slice(&b"lo".map(|byte| byte as libc::c_char));
    request.ifr_ifru.ifru_flags = libc::IFF_UP as libc::c_short;
    // SAFETY: the call only reads `request`, which outlives it.
    check(unsafe { libc::ioctl(socket.as_raw_fd(), libc::SIOCSIFFLAGS, &request) }).map(drop)
}

/// Starts a process. It cannot gain privileges.
pub fn spawn(what: Spawn) -> io::Result<Child> {
    let Spawn {
        program,
        args,
        env,
        directory,
        fds,
        output,
        user,
        nice,
        huge_pages,
        merge_memory,
        aslr,
        oom_score,
        group,
        network,
    } = what;
    let mut command = Command::new(program);
    command
        .args(args)
        .env_clear()
        .envs(env)
        .current_dir(directory);
    command
        .stdin(Stdio::null())
        .stdout(output.try_clone()?)
        .stderr(output);

    // Move the descriptors above all target numbers. Otherwise `dup2` could overwrite one that is still needed.
    let floor = FIRST_FD + fds.len() as RawFd;
    let sources = fds
        .iter()
        .map(|fd| rustix::io::fcntl_dupfd_cloexec(fd, floor))
        .collect::<Result<Vec<_>, _>>()?;
    let numbers: Vec<RawFd> = sources.iter().map(AsRawFd::as_raw_fd).collect();
    let oom_score = oom_score.map(|score| score.to_string());
    let group_nice = nice.to_string();
    // SAFETY: the closure runs in the new process between fork and exec. It makes only async-signal-safe system calls
    // on data that was prepared before, and allocates nothing unless it fails.
    unsafe {
        command.pre_exec(move || {
            // Join the group and the namespace first: `dup2` below may reuse the numbers of these descriptors.
            if let Some(group) = &group {
                // 0 stands for the writing process.
                write_all(group.as_raw_fd(), b"0")?;
            }
            if let Some(network) = &network {
                check(libc::setns(network.as_raw_fd(), libc::CLONE_NEWNET))?;
            }
            if let Some(score) = &oom_score {
                write_file(c"/proc/self/oom_score_adj", score.as_bytes())?;
            }
            for (i, from) in numbers.iter().enumerate() {
                check(libc::dup2(*from, FIRST_FD + i as RawFd))?;
            }
            // Close everything else on `exec`, including descriptors that the agent itself has inherited.
            let rest = (FIRST_FD as usize + numbers.len()) as libc::c_uint;
            let cloexec = libc::CLOSE_RANGE_CLOEXEC as libc::c_int;
            check(libc::close_range(rest, libc::c_uint::MAX, cloexec))?;
            check(libc::setsid())?;
            if !huge_pages {
                check(libc::prctl(libc::PR_SET_THP_DISABLE, 1, 0, 0, 0))?;
            }
            if merge_memory {
                check(libc::prctl(libc::PR_SET_MEMORY_MERGE, 1, 0, 0, 0))?;
            }
            if !aslr {
                // Takes effect in `exec`. The call returns the previous value, not 0.
                check(libc::personality(libc::ADDR_NO_RANDOMIZE as libc::c_ulong))?;
            }
            // Set it in any case, so that the process does not inherit the agent's priority.
            check(libc::setpriority(libc::PRIO_PROCESS, 0, nice))?;
            // Ignore errors: some kernels do not have autogroups, and unprivileged processes may change the value only
            // ten times a second. [`set_nice`] tries again later and reports errors.
            let _not_now = write_file(OWN_AUTOGROUP, group_nice.as_bytes());
            libc::umask(0o077);
            if let Some((uid, gid)) = user {
                check(libc::setgroups(0, std::ptr::null()))?;
                check(libc::setresgid(gid, gid, gid))?;
                check(libc::setresuid(uid, uid, uid))?;
            }
            check(libc::prctl(libc::PR_SET_NO_NEW_PRIVS, 1, 0, 0, 0))?;
            Ok(())
        });
    }
    let child = command.spawn();
    drop(sources);
    child
}

/// Nice value of a QEMU process at its start.
pub const GUEST_NICE: i32 = 5;

/// The nice value of the process's session (autogroup). If the kernel schedules by sessions (`CONFIG_SCHED_AUTOGROUP`,
/// which Debian uses for processes without a control group), a process's own nice value only counts within its session.
/// Each QEMU process has its own session, so this value must be set as well: see `sched(7)`.
const OWN_AUTOGROUP: &CStr = c"/proc/self/autogroup";

/// Returns whether a process is the leader of its session. Only then the session's nice value may be changed on its
/// behalf.
pub fn leads_session(pid: u32) -> io::Result<bool> {
    // rustix's `getsid` cannot be used: in a container the session leader may be outside, which the kernel reports as
    // 0, and rustix does not accept 0.
    // SAFETY: the call does not access our memory.
    let session = check(unsafe { libc::getsid(pid as libc::pid_t) })?;
    Ok(session as u32 == pid)
}

/// Changes the nice value of all threads of a process. If the process is the leader of its session, also changes the
/// session's value. Skips threads that end meanwhile.
pub fn set_nice(pid: u32, nice: i32) -> io::Result<()> {
    for task in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let Some(tid) = task?
            .file_name()
            .to_str()
            .and_then(|name| name.parse::<libc::id_t>().ok())
        else {
            continue;
        };
        // SAFETY: the call does not access our memory.
        if unsafe { libc::setpriority(libc::PRIO_PROCESS, tid, nice) } < 0 {
            let error = io::Error::last_os_error();
            if error.raw_os_error() != Some(libc::ESRCH) {
                return Err(error);
            }
        }
    }
    if !leads_session(pid)? {
        return Ok(());
    }
    match std::fs::write(format!("/proc/{pid}/autogroup"), nice.to_string()) {
        // Some kernels do not have autogroups.
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Changes the OOM score of a process. Processes with a higher score are killed first.
pub fn set_oom_score(pid: u32, score: i32) -> io::Result<()> {
    std::fs::write(format!("/proc/{pid}/oom_score_adj"), score.to_string())
}

fn check(result: libc::c_int) -> io::Result<libc::c_int> {
    if result < 0 {
        Err(io::Error::last_os_error())
    } else {
        Ok(result)
    }
}

/// Writes a file. Async-signal-safe.
fn write_file(path: &CStr, bytes: &[u8]) -> io::Result<()> {
    // SAFETY: `path` is a C string, and nothing else closes the descriptor.
    unsafe {
        let file = check(libc::open(path.as_ptr(), libc::O_WRONLY | libc::O_CLOEXEC))?;
        let written = write_all(file, bytes);
        check(libc::close(file))?;
        written
    }
}

/// Writes all bytes with one call, which is always possible for files in `/proc` and `/sys`. Async-signal-safe.
fn write_all(fd: RawFd, bytes: &[u8]) -> io::Result<()> {
    // SAFETY: pointer and length are those of `bytes`.
    let written = unsafe { libc::write(fd, bytes.as_ptr().cast(), bytes.len()) };
    if written == bytes.len() as isize {
        Ok(())
    } else if written < 0 {
        Err(io::Error::last_os_error())
    } else {
        Err(io::ErrorKind::WriteZero.into())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use rustix::process::{Pid, getpriority_process};

    use super::*;

    /// Returns the nice values of a process and of its session. The latter is `None` if the kernel has no autogroups.
    fn nice_of(pid: u32) -> (i32, Option<i32>) {
        let own = getpriority_process(Pid::from_raw(pid as i32)).unwrap();
        // For example `/autogroup-42 nice 5`.
        let session = fs::read_to_string(format!("/proc/{pid}/autogroup")).ok();
        let session = session.and_then(|line| line.trim().rsplit(' ').next()?.parse().ok());
        (own, session)
    }

    fn sleep() -> Spawn {
        Spawn::new(
            "/bin/sleep",
            &["60"],
            fs::File::create("/dev/null").unwrap(),
        )
    }

    /// Returns the address ranges of a process's program, heap, libraries and stack.
    fn layout_of(aslr: bool) -> Vec<String> {
        let mut child = spawn(Spawn { aslr, ..sleep() }).unwrap();
        let maps = fs::read_to_string(format!("/proc/{}/maps", child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        let range = |line: &str| line.split(' ').next().map(str::to_owned);
        maps.unwrap().lines().filter_map(range).collect()
    }

    #[test]
    fn a_process_has_no_descriptors_but_those_it_is_given() {
        use std::os::fd::{FromRawFd as _, OwnedFd};
        let given = fs::File::open("/dev/null").unwrap();
        // A descriptor without close-on-exec, like one that the agent has inherited.
        let ours = fs::File::open("/dev/zero").unwrap();
        // SAFETY: `dup` returns a new descriptor, and nothing else owns it.
        let ours = unsafe { OwnedFd::from_raw_fd(libc::dup(ours.as_raw_fd())) };
        let mut child = spawn(Spawn {
            fds: vec![given.into()],
            ..sleep()
        })
        .unwrap();
        let numbers = || {
            let all = fs::read_dir(format!("/proc/{}/fd", child.id())).unwrap();
            let number = |entry: io::Result<fs::DirEntry>| -> RawFd {
                entry
                    .unwrap()
                    .file_name()
                    .to_str()
                    .unwrap()
                    .parse()
                    .unwrap()
            };
            let mut numbers: Vec<_> = all.map(number).collect();
            numbers.sort_unstable();
            numbers
        };
        // The program briefly opens its libraries and its locale. A leaked descriptor would be in every reading.
        let expected = [0, 1, 2, FIRST_FD];
        let deadline = std::time::Instant::now() + std::time::Duration::from_secs(10);
        let mut seen = numbers();
        while seen != expected && std::time::Instant::now() < deadline {
            std::thread::yield_now();
            seen = numbers();
        }
        child.kill().unwrap();
        child.wait().unwrap();
        drop(ours);
        assert_eq!(seen, expected);
    }

    #[test]
    fn processes_are_laid_out_alike_only_where_that_is_asked_for() {
        assert_ne!(layout_of(true), layout_of(true));
        let program = |layout: &[String]| layout.first().cloned();
        let (one, other) = (layout_of(false), layout_of(false));
        assert!(program(&one).is_some());
        assert_eq!(program(&one), program(&other));
    }

    #[test]
    fn a_process_and_its_session_give_way_alike() {
        let has_sessions = std::path::Path::new("/proc/self/autogroup").exists();
        let mut child = spawn(Spawn {
            nice: GUEST_NICE,
            ..sleep()
        })
        .unwrap();
        let as_both = |nice: i32| (nice, has_sessions.then_some(nice));
        let started = nice_of(child.id());
        let changed = set_nice(child.id(), 15).map(|()| nice_of(child.id()));
        child.kill().unwrap();
        child.wait().unwrap();
        assert_eq!(started, as_both(GUEST_NICE));
        assert_eq!(changed.unwrap(), as_both(15));
    }
}
