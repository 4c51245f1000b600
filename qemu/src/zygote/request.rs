//! Asks a zygote or a fork server for one process. `preload/request.c` is the other side.

use std::{
    fs::File,
    io::{self, IoSlice, Read as _},
    mem::MaybeUninit,
    os::{
        fd::{AsFd, BorrowedFd, OwnedFd},
        unix::{ffi::OsStrExt as _, net::UnixStream},
    },
    path::Path,
};

use os::{process::Process, sys::spawn::Spawn};
use rustix::{
    io::retry_on_intr,
    net::{SendAncillaryBuffer, SendAncillaryMessage, SendFlags, sendmsg},
    process::{Pid, Signal, WaitOptions, kill_process, waitpid},
};

use super::protocol::{HAS_CGROUP, HUGE_PAGES, MAX_DESCRIPTORS, MAX_STRING_BYTES};

/// A zygote has created no process.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ZygoteError {
    #[error("the zygote has ended")]
    Ended,
    #[error("the command line does not fit into a request")]
    Unfit,
    #[error(transparent)]
    System(#[from] io::Error),
}

/// Creates a process in the control group `cgroup`. Blocks until the process has its session.
pub(super) fn fork(
    zygote: BorrowedFd<'_>,
    spawn: &Spawn,
    cgroup: Option<&Path>,
) -> Result<Process, ZygoteError> {
    let (replies, far_end) = UnixStream::pair()?;
    send_spawn(zygote, far_end.into(), spawn, cgroup)?;
    receive(replies)
}

/// Sends a request, whose replies go to `replies`.
pub(crate) fn send_spawn(
    server: BorrowedFd<'_>,
    replies: OwnedFd,
    spawn: &Spawn,
    cgroup: Option<&Path>,
) -> Result<(), ZygoteError> {
    let cgroup = cgroup.map(File::open).transpose()?;

    let mut fds = vec![replies.as_fd(), spawn.output.as_fd()];
    fds.extend(spawn.fds.iter().map(AsFd::as_fd));
    fds.extend(cgroup.as_ref().map(AsFd::as_fd));
    send(server, &encode(spawn, cgroup.is_some())?, &fds)
}

/// Returns a `struct request`.
fn encode(spawn: &Spawn, has_cgroup: bool) -> Result<Vec<u8>, ZygoteError> {
    let flags = u32::from(has_cgroup) * HAS_CGROUP + u32::from(spawn.huge_pages) * HUGE_PAGES;
    let words = [flags, 1 + spawn.args.len() as u32, spawn.env.len() as u32];
    Ok(words
        .into_iter()
        .flat_map(u32::to_ne_bytes)
        .chain(strings(spawn)?)
        .collect())
}

/// Returns the arguments and the environment.
fn strings(spawn: &Spawn) -> Result<Vec<u8>, ZygoteError> {
    let mut strings = vec![spawn.program.as_os_str().as_bytes().to_vec()];
    strings.extend(
        spawn
            .args
            .iter()
            .map(|argument| argument.as_bytes().to_vec()),
    );
    for (name, value) in &spawn.env {
        strings.push([name.as_bytes(), b"=", value.as_bytes()].concat());
    }

    let mut bytes = strings.join(&0);
    bytes.push(0);
    if bytes.len() > MAX_STRING_BYTES || strings.iter().any(|string| string.contains(&0)) {
        return Err(ZygoteError::Unfit);
    }
    Ok(bytes)
}

fn send(zygote: BorrowedFd<'_>, request: &[u8], fds: &[BorrowedFd<'_>]) -> Result<(), ZygoteError> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(MAX_DESCRIPTORS))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !control.push(SendAncillaryMessage::ScmRights(fds)) {
        return Err(ZygoteError::Unfit);
    }

    let parts = [IoSlice::new(request)];
    retry_on_intr(|| sendmsg(zygote, &parts, &mut control, SendFlags::NOSIGNAL))
        .map_err(io::Error::from)?;
    Ok(())
}

/// Reads until both the zygote and the new process have closed the socket. Each word is the process id, or a negative
/// error number.
fn receive(mut replies: UnixStream) -> Result<Process, ZygoteError> {
    let mut bytes = Vec::new();
    replies.read_to_end(&mut bytes)?;
    let words = || bytes.as_chunks().0.iter().copied().map(i32::from_ne_bytes);

    let error = words()
        .find(|word| *word < 0)
        .map(|word| io::Error::from_raw_os_error(-word));
    let Some(pid) = words().find(|word| *word > 0).and_then(Pid::from_raw) else {
        return Err(error.map_or(ZygoteError::Ended, ZygoteError::System));
    };

    let process = match error {
        Some(error) => Err(error),
        None => Process::of_child(pid.as_raw_nonzero().get().unsigned_abs()),
    };
    if process.is_err() {
        discard(pid)?;
    }
    Ok(process?)
}

/// Ends a child that was not reaped yet.
fn discard(pid: Pid) -> io::Result<()> {
    kill_process(pid, Signal::KILL)?;
    retry_on_intr(|| waitpid(Some(pid), WaitOptions::empty()))?;
    Ok(())
}
