//! Zygotes: processes that have linked QEMU's libraries, and create QEMU processes as copies of themselves. Used by
//! [`crate::machine`] for processes that load a snapshot.
//!
//! Copies of one zygote have the same memory layout, so each owner has a zygote of their own.

mod protocol;
mod request;

use std::{
    collections::BTreeMap,
    fs::File,
    io::{self, Read as _},
    os::fd::{AsFd as _, OwnedFd},
    path::Path,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use os::{process::Process, sys::spawn::Spawn};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use tokio::time::{sleep, timeout};

use crate::{preload, program::Program};

/// How long a zygote is used, even if it is busy. Its successor has another layout, and any updated libraries.
const LIFETIME: Duration = Duration::from_secs(10);

/// How long a zygote may take for its last requests. Killing it also ends the wait for a zygote that hangs.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A zygote's only argument, shown by `ps`. Without the preloaded library, QEMU refuses it and ends.
pub const ARGUMENT: &str = "--forkypig-zygote";

type ByOwner = Mutex<BTreeMap<String, Arc<Zygote>>>;

/// The zygotes of a node.
#[derive(Debug, Clone, Default)]
pub struct Zygotes(Arc<ByOwner>);

/// The process ends when this is dropped.
#[derive(Debug)]
struct Zygote {
    program: Arc<Program>,
    socket: OwnedFd,
    has_failed: AtomicBool,
}

impl Zygotes {
    /// Starts QEMU as a copy of the owner's zygote, or executes it if that is not possible. `cgroup` is the folder of
    /// [`Spawn::group`]. Blocks, and must be called within the async runtime.
    ///
    /// The settings that [`start_zygote`] takes from `spawn` must be the same in all calls.
    pub(crate) fn start(
        &self,
        owner: &str,
        program: &Arc<Program>,
        spawn: Spawn,
        cgroup: Option<&Path>,
    ) -> io::Result<Process> {
        let Some(zygote) = self.usable(owner, program, &spawn)? else {
            return Process::start(spawn);
        };

        request::fork(zygote.socket.as_fd(), &spawn, cgroup).or_else(|error| {
            if !zygote.has_failed.swap(true, Ordering::Relaxed) {
                tracing::warn!(%error, owner, "cannot create a process from a zygote; executing QEMU, which is slower");
            }
            Process::start(spawn)
        })
    }

    /// Returns the owner's zygote, and starts one if necessary. `None` if it has failed, or if QEMU is a script.
    fn usable(
        &self,
        owner: &str,
        program: &Arc<Program>,
        spawn: &Spawn,
    ) -> io::Result<Option<Arc<Zygote>>> {
        let mut zygotes = self.0.lock();
        zygotes.retain(|_, zygote| Arc::ptr_eq(&zygote.program, program));
        if let Some(zygote) = zygotes.get(owner) {
            return Ok((!zygote.has_failed.load(Ordering::Relaxed)).then(|| Arc::clone(zygote)));
        }
        if !is_binary(&program.path)? {
            return Ok(None);
        }

        let (socket, far_end) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let process = start_zygote(program, spawn, far_end)?;
        let zygote = Arc::new(Zygote {
            program: Arc::clone(program),
            socket,
            has_failed: AtomicBool::new(false),
        });
        zygotes.insert(owner.to_owned(), Arc::clone(&zygote));
        tokio::spawn(retire(
            Arc::downgrade(&self.0),
            Arc::downgrade(&zygote),
            process,
        ));
        Ok(Some(zygote))
    }
}

fn is_binary(program: &Path) -> io::Result<bool> {
    let mut magic = [0; 4];
    File::open(program)?.read_exact(&mut magic)?;
    Ok(magic == *b"\x7fELF")
}

/// Starts a zygote with those settings of `model` that copies inherit.
fn start_zygote(program: &Program, model: &Spawn, socket: OwnedFd) -> io::Result<Process> {
    let mut env = model.env.clone();
    env.retain(|(name, _)| *name != preload::VARIABLE);
    env.push((protocol::VARIABLE, model.program.clone().into()));
    if program.supports.early_types {
        env.push((protocol::TYPES_VARIABLE, "1".into()));
    }

    let output = File::options().write(true).open("/dev/null")?;
    Process::start(Spawn {
        env,
        directory: model.directory.clone(),
        fds: vec![socket],
        nice: model.nice,
        huge_pages: false,
        merge_memory: model.merge_memory,
        aslr: model.aslr,
        oom_score: model.oom_score,
        network: model.network.as_ref().map(OwnedFd::try_clone).transpose()?,
        ..Spawn::new(&model.program, &[ARGUMENT], output)
    })
}

/// Ends a zygote after its [`LIFETIME`], and reaps its process.
async fn retire(zygotes: Weak<ByOwner>, zygote: Weak<Zygote>, process: Process) {
    let forget = async {
        sleep(LIFETIME).await;
        if let Some(zygotes) = zygotes.upgrade() {
            zygotes
                .lock()
                .retain(|_, other| Arc::as_ptr(other) != zygote.as_ptr());
        }
    };
    if let ((), Err(error)) = tokio::join!(forget, reap(&process)) {
        tracing::warn!(%error, pid = process.id().pid, "cannot end a zygote");
    }
}

async fn reap(process: &Process) -> io::Result<()> {
    if timeout(LIFETIME + EXIT_TIMEOUT, process.wait())
        .await
        .is_err()
    {
        process.kill()?;
        process.wait().await?;
    }
    Ok(())
}
