//! A volume's files together with its sessions.

use std::io;

use parking_lot::Mutex;
use rustix::fs::{Mode, readlinkat, symlinkat};

use crate::{
    control::{Incarnation, Limits, Settings},
    disk::{beneath, roots::Roots, walk},
    files::{
        count, ledger,
        orphans::{self, Urgency},
        tree::Tree,
    },
    sessions::{
        leases::Leases,
        locks::{self, Locks},
        ranges::SessionRef,
        registry::{self, Registry},
    },
};

/// The folders that hold the sessions.
pub(crate) const SESSION_FOLDERS: [&str; 3] =
    [registry::SESSIONS, registry::REPLIES, locks::FOLDER];

/// See the fields of [`crate::control::Status`].
#[derive(Clone, Copy)]
pub(crate) struct Usage {
    pub used: u64,
    pub deleted: u64,
}

pub struct Volume {
    pub(crate) tree: Tree,
    pub(crate) sessions: Registry,
    pub(crate) locks: Locks,
    pub(crate) leases: Mutex<Leases>,
}

impl Volume {
    /// Opens the volume in an existing folder without confining the process, for tests and fuzzing.
    pub fn unconfined(settings: &Settings) -> io::Result<Self> {
        Self::open(Roots::open(settings)?, settings.limits)
    }

    pub(crate) fn open(roots: Roots, limits: Limits) -> io::Result<Self> {
        if !roots.is_shared {
            reset_after_boot(&roots)?;
        }
        let volume = Self {
            sessions: Registry::open(&roots.own)?,
            locks: Locks::open(&roots.own)?,
            tree: Tree::open(roots, limits)?,
            leases: Mutex::default(),
        };

        // The real locks ended with the last server. Their holders must learn that from a new epoch.
        if volume.tree.is_host_folder() {
            for name in volume
                .locks
                .release_where(&|_| true)?
                .into_iter()
                .filter_map(|holder| holder.name)
            {
                volume.sessions.end(name)?;
            }
        }
        Ok(volume)
    }

    /// The bytes that count towards the limit, without deleted files that no client has open.
    pub fn used(&self) -> io::Result<u64> {
        Ok(self.usage()?.used)
    }

    pub(crate) fn usage(&self) -> io::Result<Usage> {
        let all = self.tree.ledger.balance()?.used;
        let reclaimable = orphans::reclaimable(&self.tree, &|| self.sessions.open_files())?;
        Ok(Usage {
            used: all.saturating_sub(reclaimable.cost),
            deleted: reclaimable.disk_bytes,
        })
    }

    /// Frees the deleted files that no client has open.
    pub(crate) fn reclaim(&self, urgency: Urgency) -> io::Result<()> {
        orphans::reclaim(&self.tree, &|| self.sessions.open_files(), urgency)
    }

    /// Corrects the usage by a walk over all files.
    pub fn recount(&self) -> io::Result<()> {
        count::recount(&self.tree)
    }

    pub(crate) fn end_sessions(&self, vms: &[Incarnation]) -> io::Result<()> {
        let names = self.sessions.names_of(vms)?;
        let ended: Vec<_> = names
            .into_iter()
            .map(|name| self.sessions.end(name))
            .collect::<io::Result<_>>()?;
        self.clean_up_after(&ended)
    }

    /// Frees what ended sessions held.
    pub(crate) fn clean_up_after(&self, ended: &[SessionRef]) -> io::Result<()> {
        for holder in ended {
            self.sessions.unload(holder);
            self.locks.on_host.release_all(holder);
        }
        self.locks
            .release_where(&|holder| ended.contains(holder))
            .map(drop)
    }

    /// Writes to the volume's folder what only this server knows.
    pub(crate) fn publish(&self) -> io::Result<()> {
        for session in self.sessions.local() {
            self.sessions.publish(&session)?;
        }
        self.tree.ledger.balance().map(drop)
    }
}

/// Sessions and the usage are never synced, so they cannot be trusted after a restart of the host.
fn reset_after_boot(roots: &Roots) -> io::Result<()> {
    const LINK: &str = "boot";
    let last_boot = beneath::if_present(readlinkat(&roots.own, LINK, Vec::new()))?;
    if last_boot.is_some_and(|id| id.as_bytes() == roots.boot_id.as_bytes()) {
        return Ok(());
    }

    for name in SESSION_FOLDERS {
        walk::clear(&beneath::ensure_folder(&roots.own, name, Mode::RWXU)?)?;
    }
    beneath::remove_file(&roots.own, ledger::FILE_NAME)?;
    beneath::remove_file(&roots.own, LINK)?;
    Ok(symlinkat(&roots.boot_id, &roots.own, LINK)?)
}
