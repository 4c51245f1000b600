//! Fork servers: paused copies of emulating QEMU processes, from which forks get their processes.
//!
//! Without KVM, a new QEMU translates all code that its guest runs again, which is most of a fork's time and memory. A copy
//! of the parent's process has the parent's translations. So a capture also copies the process, during the pause. That
//! copy is the snapshot's fork server. It never runs the guest, and is copied in turn for each fork.
//!
//! ```text
//! parent       runs ---| paused: disk, devices, memory, fork(2) |--- runs ---------------------------
//! fork server                                           `-- waits ---- fork(2) ------- fork(2) ------
//! copy                                                                   `-- map, thaw, own disk, `cont`
//! ```
//!
//! A fork server is only a cache. It has none of the guest's main memory: a copy maps the snapshot's files, as a loaded fork
//! does. These hold exactly the parent's memory at the pause, which is why the translations are valid. Whatever speaks
//! against a copy is a [`NoCopy`], and the fork is then loaded. Fork servers end with their agent, and copies do not.
//!
//! A confined process cannot change its user, so copies have that of their first ancestor. Therefore a fork server serves
//! only the owner of its VM, and a user id is not given out again while any process has it.
//!
//! `machine::copy` has the steps of a capture and of a start, and `preload/fork_server.c` the other side.

mod server;

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    hardware::{Accelerator, Device, Hardware},
    names::StreamName,
};

pub(crate) use self::server::{Captured, StartedServer};
pub use self::server::{ForkServer, Purpose, ServedFor};

/// A fork server's only argument, shown by `ps`.
pub const ARGUMENT: &str = "--forkypig-fork-server";

/// Time without a fork after which a fork server ends.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3600);
/// The same for a suspension.
const SUSPENSION_TIMEOUT: Duration = Duration::from_secs(300);
/// Suspensions have this many times the limit, apart from other snapshots. In a burst, all of them wait for their resume at once.
const SUSPENSION_FACTOR: usize = 4;
/// For how many snapshots the node remembers why they have no fork server.
const KEPT_REASONS: usize = 256;

/// Why a fork is loaded, and not copied.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum NoCopy {
    #[error("the guest runs under KVM")]
    Kvm,
    #[error("fork servers are turned off")]
    Off,
    #[error("the guest has a generation ID, which only a load renews")]
    GenerationId,
    #[error("a copy would write to the source's UEFI variables")]
    UefiVariables,
    #[error("this agent has not captured the snapshot")]
    NoServer,
    #[error("the source has a memory limit, or was started with another QEMU, agent or settings")]
    OtherProcess,
    #[error("the source's disk layers were being merged")]
    Merging,
    #[error("the source's QEMU was busy")]
    Busy,
    #[error("the source has another owner")]
    OtherOwner,
    #[error("the machine or its disk differs from the source's")]
    OtherMachine,
    #[error("the fork server was ended for newer ones, or because it was idle")]
    Unused,
    #[error("the fork server was ended, because memory was short")]
    MemoryShort,
    #[error("the fork server has failed: {0}")]
    Failed(String),
}

/// The fork servers of a node.
#[derive(Debug, Default)]
pub struct ForkServers {
    /// 0 turns them off.
    limit: usize,
    registry: Mutex<Registry>,
}

#[derive(Debug, Default)]
struct Registry {
    servers: BTreeMap<StreamName, Entry>,
    reasons: VecDeque<(StreamName, NoCopy)>,
}

#[derive(Debug)]
struct Entry {
    server: Arc<ForkServer>,
    used_at: Instant,
    has_served: bool,
}

impl Entry {
    fn is_suspension(&self) -> bool {
        self.server.served_for.purpose == Purpose::Suspension
    }

    fn is_idle(&self) -> bool {
        let timeout = if self.is_suspension() {
            SUSPENSION_TIMEOUT
        } else {
            IDLE_TIMEOUT
        };
        self.used_at.elapsed() > timeout
    }
}

impl Registry {
    fn remove(&mut self, stream: &StreamName, reason: NoCopy) {
        self.servers.remove(stream);
        if self.reasons.len() == KEPT_REASONS {
            self.reasons.pop_back();
        }
        self.reasons.push_front((stream.clone(), reason));
    }

    /// Ends the least recently used fork servers beyond `limit`, among those that share their limit with `newest`, which stays.
    /// Servers that have served later forks are spared while they fill at most half of the limit. So a stream of checkpoints or
    /// of live forks does not displace a template.
    fn shrink(&mut self, limit: usize, newest: &StreamName) {
        let is_suspension = self.servers[newest].is_suspension();
        let limit = limit * if is_suspension { SUSPENSION_FACTOR } else { 1 };
        loop {
            let peers = self
                .servers
                .iter()
                .filter(|(_, entry)| entry.is_suspension() == is_suspension);
            let served = peers.clone().filter(|(_, entry)| entry.has_served);
            let spares_served = served.count() * 2 <= limit;
            let is_over = peers.clone().count() > limit;

            let others = peers.filter(|(stream, _)| is_over && *stream != newest);
            let oldest =
                others.min_by_key(|(_, entry)| (spares_served && entry.has_served, entry.used_at));
            let Some((stream, _)) = oldest else { return };
            self.remove(&stream.clone(), NoCopy::Unused);
        }
    }
}

impl ForkServers {
    /// Keeps up to `limit` fork servers.
    pub fn new(limit: usize) -> Self {
        Self {
            limit,
            ..Self::default()
        }
    }

    /// Checks that this kind of machine can be copied at all.
    pub fn check_hardware(&self, hardware: &Hardware) -> Result<(), NoCopy> {
        if hardware.accelerator == Accelerator::Kvm {
            Err(NoCopy::Kvm)
        } else if self.limit == 0 {
            Err(NoCopy::Off)
        } else if hardware.devices.contains(&Device::Generation) {
            Err(NoCopy::GenerationId)
        } else if hardware.devices.contains(&Device::UefiFlash) {
            Err(NoCopy::UefiVariables)
        } else {
            Ok(())
        }
    }

    /// Returns the fork server of a snapshot, if it may serve `owner`.
    pub fn find(
        &self,
        stream: &StreamName,
        owner: Option<&str>,
    ) -> Result<Arc<ForkServer>, NoCopy> {
        let registry = &mut *self.registry.lock();
        let Some(entry) = registry.servers.get_mut(stream) else {
            let known = registry.reasons.iter().find(|(other, _)| other == stream);
            return Err(known.map_or(NoCopy::NoServer, |(_, reason)| reason.clone()));
        };
        if owner != Some(&entry.server.served_for.owner) {
            return Err(NoCopy::OtherOwner);
        }

        entry.used_at = Instant::now();
        entry.has_served = entry.server.served_for.purpose != Purpose::Fork;
        Ok(Arc::clone(&entry.server))
    }

    pub(crate) fn insert(&self, stream: &StreamName, server: Arc<ForkServer>) {
        let entry = Entry {
            server,
            used_at: Instant::now(),
            has_served: false,
        };
        let mut registry = self.registry.lock();
        registry.servers.insert(stream.clone(), entry);
        registry.shrink(self.limit, stream);
    }

    /// Ends the fork server of a snapshot, if it has one, and notes why its forks are loaded.
    pub fn remove(&self, stream: &StreamName, reason: NoCopy) {
        self.registry.lock().remove(stream, reason);
    }

    /// Ends the fork servers that are idle or whose snapshot is gone, and all of them if memory is short.
    pub fn tidy(&self, is_memory_short: bool, is_snapshot_here: impl Fn(&str) -> bool) {
        let mut registry = self.registry.lock();
        registry
            .servers
            .retain(|_, entry| is_snapshot_here(&entry.server.served_for.snapshot));

        let ended = registry.servers.iter().filter_map(|(stream, entry)| {
            let reason = match (is_memory_short, entry.is_idle()) {
                (true, _) => NoCopy::MemoryShort,
                (false, true) => NoCopy::Unused,
                (false, false) => return None,
            };
            Some((stream.clone(), reason))
        });
        for (stream, reason) in Vec::from_iter(ended) {
            registry.remove(&stream, reason);
        }
    }
}
