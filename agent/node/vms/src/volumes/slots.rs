//! What this agent remembers of the volumes that need its attention. An idle volume has no slot, and costs nothing.

use std::{collections::BTreeMap, io, sync::Arc, time::Duration};

use domain::{Millis, State, VolumeAccess, VolumeId};
use helpers::{supervisor::HelperProcess, volume_server::ServerProcess};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use volume::control::{Incarnation, Limits, Status};

use super::access;

/// One volume on this node.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) id: VolumeId,
    pub(super) server: ServerProcess,
    /// The server that receives a copy from another node.
    pub(super) importer: ServerProcess,
    /// Held during a move, on both nodes, and while its remains are cleared. Take it before `turn`.
    pub(super) moving: Arc<tokio::sync::Mutex<()>>,
    /// Held to start or stop the server, and to begin or end sessions.
    pub(super) turn: tokio::sync::Mutex<()>,
    pub(super) seen: Mutex<Seen>,
}

/// What is known of a server.
#[derive(Debug, Default)]
pub(super) struct Seen {
    /// The last answer. `None` if the server does not run.
    pub(super) status: Option<Status>,
    pub(super) limits: Option<Limits>,
    /// The guests that this agent has connected. No connection outlives the agent.
    pub(super) granted: BTreeMap<Incarnation, VolumeAccess>,
    pub(super) idle_since: Option<Instant>,
    /// When and why the last start failed.
    pub(super) failure: Option<(Instant, String)>,
    /// Since when the server has reported deleted files.
    pub(super) deleted_since: Option<Millis>,
}

impl Seen {
    /// Records the server's answer, and returns the previous one.
    pub(super) fn note(&mut self, status: Option<Status>, now: Millis) -> Option<Status> {
        let has_deleted = status.as_ref().is_some_and(|status| status.deleted > 0);
        self.deleted_since = has_deleted.then(|| self.deleted_since.unwrap_or(now));
        std::mem::replace(&mut self.status, status)
    }
}

/// The deleted files that a volume keeps, in case a new fork has one of them open.
#[derive(Debug, Clone, Copy)]
pub struct DeletedFiles {
    pub bytes: u64,
    pub since: Millis,
}

impl Slot {
    /// The sessions whose guests have ended, or have another permission than their connection.
    pub(super) fn outdated_sessions(&self, state: &State, now: Millis) -> Vec<Incarnation> {
        let seen = self.seen.lock();
        let access = |session| access::of_session(state, self.id, session, now);

        let changed = seen
            .granted
            .iter()
            .filter(|(session, granted)| access(*session) != Some(**granted));
        let listed = seen.status.iter().flat_map(|status| &status.sessions);
        let ended = listed
            .filter(|session| !seen.granted.contains_key(*session) && access(*session).is_none());
        changed
            .map(|(session, _)| session)
            .chain(ended)
            .cloned()
            .collect()
    }
}

#[derive(Debug)]
struct Entry {
    slot: Arc<Slot>,
    /// When the reconciler checks the slot next. `None` during a round.
    due: Option<Instant>,
    /// Why the last round failed.
    problem: Option<String>,
    /// True if anything but the reconciler may have used the slot since its last round began.
    is_touched: bool,
}

/// How a round of the reconciler has left a volume.
#[derive(Debug)]
pub(super) enum RoundResult {
    /// No server runs, and nothing is left to do.
    Settled,
    Active,
    Failed(String),
}

/// Time between two rounds.
pub(super) const INTERVAL: Duration = Duration::from_secs(1);

/// All slots, and the schedule of the reconciler's rounds.
#[derive(Debug)]
pub struct Slots {
    helper: HelperProcess,
    entries: Mutex<BTreeMap<VolumeId, Entry>>,
    /// Notified for each new slot.
    pub(super) added: Notify,
}

impl Slots {
    /// `helper` is the kind of all servers.
    pub fn new(helper: HelperProcess) -> Self {
        Self {
            helper,
            entries: Mutex::default(),
            added: Notify::new(),
        }
    }

    /// Returns the slot of a volume. The reconciler checks it at least once after its use.
    pub(super) fn get(&self, id: VolumeId) -> Arc<Slot> {
        let mut entries = self.entries.lock();
        let entry = entries.entry(id).or_insert_with(|| self.new_entry(id));
        entry.is_touched = true;
        Arc::clone(&entry.slot)
    }

    fn new_entry(&self, id: VolumeId) -> Entry {
        self.added.notify_one();
        let slot = Slot {
            id,
            server: ServerProcess::new(&self.helper, &id.to_string()),
            importer: ServerProcess::new(&self.helper, &format!("{id}-import")),
            moving: Arc::default(),
            turn: Default::default(),
            seen: Mutex::default(),
        };
        Entry {
            slot: Arc::new(slot),
            due: Some(Instant::now()),
            problem: None,
            is_touched: true,
        }
    }

    /// Adds the servers that an earlier agent has started.
    pub(super) fn adopt(&self) -> io::Result<()> {
        for id in self
            .helper
            .instances()?
            .iter()
            .filter_map(|id| id.parse().ok())
        {
            self.get(id);
        }
        Ok(())
    }

    pub(super) fn is_empty(&self) -> bool {
        self.entries.lock().is_empty()
    }

    /// Returns the slots that are due or urgent. Each needs its [`Self::end_round`].
    pub(super) fn begin_rounds(&self, is_urgent: impl Fn(&Slot) -> bool) -> Vec<Arc<Slot>> {
        let now = Instant::now();
        let mut slots = Vec::new();
        for entry in self.entries.lock().values_mut() {
            if entry.due.is_some_and(|due| {
                due <= now || (entry.problem.is_none() && is_urgent(&entry.slot))
            }) {
                entry.due = None;
                entry.is_touched = Arc::strong_count(&entry.slot) > 1;
                slots.push(Arc::clone(&entry.slot));
            }
        }
        slots
    }

    pub(super) fn end_round(&self, id: VolumeId, result: RoundResult) {
        let mut entries = self.entries.lock();
        let Some(entry) = entries.get_mut(&id) else {
            return;
        };
        entry.due = Some(Instant::now() + INTERVAL);

        match result {
            RoundResult::Settled if !entry.is_touched => drop(entries.remove(&id)),
            RoundResult::Settled | RoundResult::Active => entry.problem = None,
            RoundResult::Failed(problem) => {
                if entry.problem.as_ref() != Some(&problem) {
                    tracing::warn!(volume = %id, problem, "cannot look after a volume; trying again");
                }
                entry.problem = Some(problem);
            }
        }
    }

    /// The number of connections of each running server.
    pub fn connections(&self) -> Vec<usize> {
        let entries = self.entries.lock();
        entries
            .values()
            .filter_map(|entry| Some(entry.slot.seen.lock().status.as_ref()?.connections))
            .collect()
    }

    pub(super) fn running(&self) -> Vec<Arc<Slot>> {
        let entries = self.entries.lock();
        let slots = entries.values().map(|entry| &entry.slot);
        slots
            .filter(|slot| slot.seen.lock().status.is_some())
            .cloned()
            .collect()
    }

    pub fn deleted_files(&self, id: VolumeId) -> Option<DeletedFiles> {
        let entries = self.entries.lock();
        let seen = entries.get(&id)?.slot.seen.lock();
        Some(DeletedFiles {
            bytes: seen.status.as_ref()?.deleted,
            since: seen.deleted_since?,
        })
    }

    /// The volumes whose last round has failed, with the reasons.
    pub fn problems(&self) -> Vec<(VolumeId, String)> {
        let entries = self.entries.lock();
        entries
            .iter()
            .filter_map(|(id, entry)| Some((*id, entry.problem.clone()?)))
            .collect()
    }
}
