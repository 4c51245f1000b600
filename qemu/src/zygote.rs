//! Zygotes: processes that have linked QEMU's libraries, and create QEMU processes as copies of themselves. Used by
//! [`crate::machine`] for processes that load a snapshot.
//!
//! Copies of one zygote have the same memory layout, so each owner has a zygote of their own. A *spare* one is kept
//! warm for the next owner who needs one.

mod protocol;
pub(crate) mod request;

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

use os::{
    priority,
    process::{Process, ProcessId},
    sys::spawn::{GUEST_NICE, Spawn},
};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    confinement::{COPYABLE_VARIABLE, SETTINGS_VARIABLE},
    preload,
    program::Program,
};

/// How long an owner uses a zygote, even if it is busy. Its successor has another layout.
const LIFETIME: Duration = Duration::from_secs(10);
/// How long a spare zygote waits for an owner. Its successor has any updated libraries.
const SPARE_LIFETIME: Duration = Duration::from_secs(600);
/// Time after the spare zygote was taken until the next one starts. Until then, the new guests need the processors.
const SPARE_DELAY: Duration = Duration::from_secs(1);

/// How long a zygote may take for its last requests. Killing it also ends the wait for a zygote that hangs.
const EXIT_TIMEOUT: Duration = Duration::from_secs(5);

/// A zygote's only argument, shown by `ps`. Without the preloaded library, QEMU refuses it and ends.
pub const ARGUMENT: &str = "--forkypig-zygote";

/// The zygotes of a node.
#[derive(Debug, Clone, Default)]
pub struct Zygotes(Arc<Mutex<Registry>>);

#[derive(Debug, Default)]
struct Registry {
    by_owner: BTreeMap<String, Arc<Zygote>>,
    /// Has made no copy, so no guest can know its layout.
    spare: Option<Arc<Zygote>>,
    /// When an owner last got a zygote.
    assigned_at: Option<Instant>,
}

/// The process ends when this is dropped.
#[derive(Debug)]
struct Zygote {
    program: Arc<Program>,
    process: ProcessId,
    socket: OwnedFd,
    started_at: Instant,
    has_failed: AtomicBool,
    /// Dropping this begins the [`LIFETIME`].
    waiting: Mutex<Option<DropGuard>>,
}

impl Zygotes {
    /// Starts QEMU as a copy of the owner's zygote, or executes it if that is not possible. `cgroup` is the folder of
    /// [`Spawn::group`]. Blocks, and must be called within the async runtime.
    ///
    /// The settings that [`start_process`] takes from `spawn` must be the same in all calls.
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

    /// Starts a spare zygote if there is no current one. `model` returns the settings that its copies inherit. Must be
    /// called within the async runtime.
    pub(crate) fn keep_spare(
        &self,
        program: &Arc<Program>,
        model: impl FnOnce() -> io::Result<Spawn>,
    ) -> io::Result<()> {
        let mut zygotes = self.0.lock();
        zygotes.spare.take_if(|spare| spare.is_outdated(program));

        let must_wait = zygotes
            .assigned_at
            .is_some_and(|at| at.elapsed() < SPARE_DELAY);
        if zygotes.spare.is_none() && !must_wait && is_binary(&program.path)? {
            // Nobody waits for it. With the agent's priority, its start would keep a guest off its CPU for 60 ms.
            let spare = self.start_zygote(program, &model()?)?;
            priority::set(spare.process, GUEST_NICE);
            zygotes.spare = Some(spare);
        }
        Ok(())
    }

    /// Ends the spare zygote.
    pub fn drop_spare(&self) {
        self.0.lock().spare = None;
    }

    /// Returns the owner's zygote, and assigns one if necessary. `None` if it has failed, or if QEMU is a script.
    fn usable(
        &self,
        owner: &str,
        program: &Arc<Program>,
        spawn: &Spawn,
    ) -> io::Result<Option<Arc<Zygote>>> {
        let mut zygotes = self.0.lock();
        zygotes
            .by_owner
            .retain(|_, zygote| Arc::ptr_eq(&zygote.program, program));
        if let Some(zygote) = zygotes.by_owner.get(owner) {
            return Ok((!zygote.has_failed()).then(|| Arc::clone(zygote)));
        }
        if !is_binary(&program.path)? {
            return Ok(None);
        }

        let zygote = match zygotes.spare.take() {
            Some(spare) if !spare.is_outdated(program) && !spare.has_failed() => {
                priority::set(spare.process, spawn.nice);
                spare
            }
            _ => self.start_zygote(program, spawn)?,
        };
        zygote.waiting.lock().take();
        zygotes
            .by_owner
            .insert(owner.to_owned(), Arc::clone(&zygote));
        zygotes.assigned_at = Some(Instant::now());
        Ok(Some(zygote))
    }

    fn start_zygote(&self, program: &Arc<Program>, model: &Spawn) -> io::Result<Arc<Zygote>> {
        let (socket, far_end) = socketpair(
            AddressFamily::UNIX,
            SocketType::SEQPACKET,
            SocketFlags::CLOEXEC,
            None,
        )?;
        let process = start_process(program, model, far_end)?;

        let assigned = CancellationToken::new();
        let zygote = Arc::new(Zygote {
            program: Arc::clone(program),
            process: process.id(),
            socket,
            started_at: Instant::now(),
            has_failed: AtomicBool::new(false),
            waiting: Mutex::new(Some(assigned.clone().drop_guard())),
        });
        let registry = Arc::downgrade(&self.0);
        tokio::spawn(retire(registry, Arc::downgrade(&zygote), process, assigned));
        Ok(zygote)
    }
}

impl Zygote {
    fn has_failed(&self) -> bool {
        self.has_failed.load(Ordering::Relaxed)
    }

    /// Whether a spare zygote must be replaced. One that has failed stays for a while, because the next one may, too.
    fn is_outdated(&self, program: &Arc<Program>) -> bool {
        let lifetime = if self.has_failed() {
            LIFETIME
        } else {
            SPARE_LIFETIME
        };
        !Arc::ptr_eq(&self.program, program) || self.started_at.elapsed() > lifetime
    }
}

fn is_binary(program: &Path) -> io::Result<bool> {
    let mut magic = [0; 4];
    File::open(program)?.read_exact(&mut magic)?;
    Ok(magic == *b"\x7fELF")
}

/// Starts a zygote with those settings of `model` that copies inherit.
fn start_process(program: &Program, model: &Spawn, socket: OwnedFd) -> io::Result<Process> {
    let mut env = model.env.clone();
    env.retain(|(name, _)| {
        ![
            preload::VARIABLE,
            preload::LATE_HUGE_PAGES_VARIABLE,
            SETTINGS_VARIABLE,
            COPYABLE_VARIABLE,
        ]
        .contains(name)
    });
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

/// Ends a zygote [`LIFETIME`] after it was assigned or dropped, and reaps its process.
async fn retire(
    zygotes: Weak<Mutex<Registry>>,
    zygote: Weak<Zygote>,
    process: Process,
    assigned: CancellationToken,
) {
    if assigned.run_until_cancelled(process.wait()).await.is_some()
        && let Some(spare) = zygote.upgrade()
    {
        spare.has_failed.store(true, Ordering::Relaxed);
    }

    let forget = async {
        sleep(LIFETIME).await;
        if let Some(zygotes) = zygotes.upgrade() {
            zygotes
                .lock()
                .by_owner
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
