//! Makes a running process carry out system calls, as an attacker could who controls it. The probe is its debugger, so
//! it needs no flaw in the process, and the calls meet the process's real confinement.

use std::{
    fs::{self, File},
    io, mem,
    os::unix::{ffi::OsStrExt as _, fs::FileExt as _},
    path::Path,
    ptr,
};

use anyhow::{Context as _, ensure};
use rustix::io::Errno;

/// The instructions `syscall` and `int3`.
const CALL_AND_TRAP: [u8; 3] = [0x0f, 0x05, 0xcc];
/// Room for arguments below the thread's stack pointer.
const SCRATCH_BYTES: u64 = 8192;

/// The result of a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Outcome {
    Done(u64),
    Failed(Errno),
    /// The filter has refused the call.
    Refused,
}

impl Outcome {
    pub(super) fn value(self) -> anyhow::Result<u64> {
        match self {
            Self::Done(value) => Ok(value),
            other => anyhow::bail!("the call did not succeed: {other:?}"),
        }
    }
}

/// Holds the main thread of a process until it is dropped.
pub(super) struct Probe {
    pid: libc::pid_t,
    memory: File,
    /// The registers with which the thread continues.
    saved: libc::user_regs_struct,
    /// The program's entry point, which never runs again. It gets [`CALL_AND_TRAP`].
    entry: u64,
}

impl Probe {
    pub(super) fn attach(pid: u32) -> anyhow::Result<Self> {
        let memory = File::options()
            .write(true)
            .open(format!("/proc/{pid}/mem"))?;
        let entry = entry_point(pid)?;
        let pid = pid.cast_signed();

        request(libc::PTRACE_SEIZE, pid, ptr::null_mut())?;
        request(libc::PTRACE_INTERRUPT, pid, ptr::null_mut())?;
        run_until_trap(pid)?;
        memory.write_all_at(&CALL_AND_TRAP, entry)?;

        Ok(Self {
            pid,
            memory,
            saved: registers(pid)?,
            entry,
        })
    }

    /// The address of memory that calls may use. It begins with the last [`Self::put`] bytes.
    pub(super) fn scratch(&self) -> u64 {
        (self.saved.rsp - SCRATCH_BYTES) & !0xf
    }

    /// Copies bytes and a null byte into the process, and returns their address.
    pub(super) fn put(&self, bytes: &[u8]) -> anyhow::Result<u64> {
        self.memory
            .write_all_at(&[bytes, &[0]].concat(), self.scratch())?;
        Ok(self.scratch())
    }

    pub(super) fn call(&self, number: libc::c_long, arguments: &[u64]) -> anyhow::Result<Outcome> {
        let mut all = [0; 6];
        all[..arguments.len()].copy_from_slice(arguments);
        let [rdi, rsi, rdx, r10, r8, r9] = all;
        let mut before = libc::user_regs_struct {
            rip: self.entry,
            rsp: self.scratch(),
            rax: number as u64,
            // Keeps the kernel from repeating the call in which the thread was stopped.
            orig_rax: u64::MAX,
            rdi,
            rsi,
            rdx,
            r10,
            r8,
            r9,
            ..self.saved
        };

        request(libc::PTRACE_SETREGS, self.pid, (&raw mut before).cast())?;
        request(libc::PTRACE_CONT, self.pid, ptr::null_mut())?;
        let is_refused = run_until_trap(self.pid)?;

        Ok(match registers(self.pid)?.rax.cast_signed() {
            _ if is_refused => Outcome::Refused,
            error @ -4095..0 => Outcome::Failed(Errno::from_raw_os_error(-error as i32)),
            value => Outcome::Done(value.cast_unsigned()),
        })
    }

    /// Opens a path, and closes it again.
    pub(super) fn open(&self, path: &Path, flags: i32) -> anyhow::Result<Outcome> {
        let path = self.put(path.as_os_str().as_bytes())?;
        let opened = self.call(
            libc::SYS_openat,
            &[libc::AT_FDCWD as u64, path, flags as u64],
        )?;
        if let Outcome::Done(descriptor) = opened {
            self.call(libc::SYS_close, &[descriptor])?;
        }
        Ok(opened)
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        // These fail if the process has ended.
        let _restored = request(libc::PTRACE_SETREGS, self.pid, (&raw mut self.saved).cast());
        let _detached = request(libc::PTRACE_DETACH, self.pid, ptr::null_mut());
    }
}

fn entry_point(pid: u32) -> anyhow::Result<u64> {
    let vector = fs::read(format!("/proc/{pid}/auxv"))?;
    let words: Vec<u64> = vector
        .as_chunks()
        .0
        .iter()
        .copied()
        .map(u64::from_ne_bytes)
        .collect();
    let entry = words.chunks(2).find(|pair| pair[0] == libc::AT_ENTRY);
    Ok(entry.context("no entry point")?[1])
}

fn registers(pid: libc::pid_t) -> io::Result<libc::user_regs_struct> {
    // SAFETY: the struct consists of integers, for which zeros are valid.
    let mut registers: libc::user_regs_struct = unsafe { mem::zeroed() };
    request(libc::PTRACE_GETREGS, pid, (&raw mut registers).cast())?;
    Ok(registers)
}

/// Passes all other signals on to the thread. Returns whether one of them was `SIGSYS`.
fn run_until_trap(pid: libc::pid_t) -> anyhow::Result<bool> {
    let mut is_refused = false;
    loop {
        let mut status = 0;
        // SAFETY: the call writes only to `status`.
        let waited = unsafe { libc::waitpid(pid, &mut status, libc::__WALL) };
        ensure!(
            waited == pid && libc::WIFSTOPPED(status),
            "the process has ended: {status:#x}"
        );

        let signal = libc::WSTOPSIG(status);
        if signal == libc::SIGTRAP {
            return Ok(is_refused);
        }
        is_refused |= signal == libc::SIGSYS;
        request(
            libc::PTRACE_CONT,
            pid,
            ptr::without_provenance_mut(signal as usize),
        )?;
    }
}

/// `data` is a number, or points to a set of registers, as the operation demands.
fn request(operation: libc::c_uint, pid: libc::pid_t, data: *mut libc::c_void) -> io::Result<()> {
    // SAFETY: of our memory, the operations above access only the registers at `data`.
    if unsafe { libc::ptrace(operation, pid, 0_usize, data) } < 0 {
        return Err(io::Error::last_os_error());
    }
    Ok(())
}
