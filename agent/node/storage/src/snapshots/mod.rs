//! Tracks the condition of this node's snapshot files: usable, damaged, or unverified. After a reboot of the host,
//! files must be verified with their checksums before use. The reconciler plans with this; [`work`] does the work.
//!
//! Files are named by their paths relative to the data directory. The list of unverified files is stored there, with
//! the id of the host's boot. If that file is lost, all files count as unverified.

pub mod work;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    path::PathBuf,
    time::Duration,
};

use common::foreground::{Foreground, InForeground, Shift};
use domain::{Content, Safety, SnapshotId, State, VmId};
use parking_lot::Mutex;
use qemu::{
    checksum::BadStream,
    layout::{self, Layout, write_whole},
};
use serde::{Deserialize, Serialize};
use tokio::{sync::watch, time::Instant};

use super::{errors::Unusable, transfer::FileName};

/// Name of the stored list in the data directory.
const LIST_FILE: &str = "unverified.json";

/// Content of the stored list.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct StoredList {
    host_boot: String,
    unverified: BTreeSet<String>,
}

/// Condition of all files of a snapshot together.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Integrity {
    /// All files are usable.
    Good,
    /// Some files must be verified with their checksums first.
    Unverified,
    /// A file is damaged. Holds a description.
    Damaged(String),
}

/// For how long operations stop the work on files altogether: a fork, and the first requests to it.
const GRACE: Duration = Duration::from_secs(2);

/// How long forks count as new.
const NEW_FORKS: Duration = Duration::from_secs(5);

/// The condition of this node's snapshot files.
#[derive(Debug)]
pub struct LocalSnapshots {
    path: PathBuf,
    list: Mutex<StoredList>,
    damaged: Mutex<BTreeMap<String, String>>,
    /// The snapshots that this agent has synced. The state only says that some holder has.
    synced: Mutex<BTreeSet<SnapshotId>>,
    /// The VMs of which a snapshot is being synced to disk or verified.
    storing: Mutex<BTreeSet<VmId>>,
    /// The running operations. Work on files yields to them.
    operations: Foreground,
    /// Number of callers that wait for work on files. The work never pauses while there are any.
    waiters: watch::Sender<usize>,
    /// When forks were last started.
    forked_at: Mutex<Option<Instant>>,
}

/// Lets work on files run at full speed until it is dropped.
#[derive(Debug)]
pub struct Hurry<'a>(&'a watch::Sender<usize>);

impl Drop for Hurry<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

impl LocalSnapshots {
    /// Reads the list of unverified files. If the host was rebooted since the last start of the agent, all existing
    /// files become unverified.
    pub fn open(layout: &Layout, host_boot: &str) -> io::Result<Self> {
        let path = layout.root().join(LIST_FILE);
        let found = match fs::read(&path) {
            Ok(bytes) => serde_json::from_slice::<StoredList>(&bytes).unwrap_or_default(),
            Err(error) if error.kind() == io::ErrorKind::NotFound => StoredList::default(),
            Err(error) => return Err(error),
        };

        let list = if found.host_boot == host_boot {
            found
        } else {
            let unverified = all_files(layout)?;
            tracing::info!(
                files = unverified.len(),
                "the host was restarted: existing files are verified before they are used"
            );
            StoredList {
                host_boot: host_boot.to_owned(),
                unverified,
            }
        };

        let snapshots = Self {
            path,
            list: Mutex::new(list),
            damaged: Mutex::default(),
            synced: Mutex::default(),
            storing: Mutex::default(),
            operations: Foreground::new(GRACE),
            waiters: watch::Sender::new(0),
            forked_at: Mutex::default(),
        };
        snapshots.save(&snapshots.list.lock())?;
        Ok(snapshots)
    }

    fn save(&self, list: &StoredList) -> io::Result<()> {
        write_whole(&self.path, &serde_json::to_vec_pretty(list)?)
    }

    /// Returns the condition of a snapshot's files. Does not check whether the files exist.
    pub fn inspect(&self, content: &Content) -> Integrity {
        let damaged = self.damaged.lock();
        let list = self.list.lock();
        // The reconciler asks for every snapshot in every round, and a snapshot can have hundreds of files.
        if damaged.is_empty() && list.unverified.is_empty() {
            return Integrity::Good;
        }
        let files: Vec<_> = files_of(content).map(FileName::relative).collect();
        if let Some(reason) = files.iter().find_map(|file| damaged.get(file)) {
            return Integrity::Damaged(reason.clone());
        }
        if files.iter().any(|file| list.unverified.contains(file)) {
            Integrity::Unverified
        } else {
            Integrity::Good
        }
    }

    /// True if a snapshot was only in memory when the host went down. Looks only at the stream: a later snapshot may
    /// share its other files with earlier ones.
    pub fn was_lost_in_reboot(&self, content: &Content) -> bool {
        content.safety == Safety::Memory
            && self.is_unverified(&FileName::Stream(content.stream).relative())
    }

    /// Returns an error if a snapshot's files are damaged or not verified yet.
    pub fn check_usable(&self, snapshot: SnapshotId, content: &Content) -> Result<(), Unusable> {
        match self.inspect(content) {
            Integrity::Good => Ok(()),
            Integrity::Unverified => Err(Unusable::UnverifiedSnapshot(snapshot)),
            Integrity::Damaged(reason) => Err(Unusable::Damaged(reason)),
        }
    }

    /// Returns an error if a file is damaged or not verified yet.
    pub fn check_file(&self, file: &str) -> Result<(), Unusable> {
        if let Some(reason) = self.damaged.lock().get(file) {
            return Err(Unusable::Damaged(reason.clone()));
        }
        if self.is_unverified(file) {
            Err(Unusable::UnverifiedFile(file.to_owned()))
        } else {
            Ok(())
        }
    }

    /// Deletes what is known of a removed file, because a new file may take its name.
    pub fn forget(&self, file: &str) -> io::Result<()> {
        self.damaged.lock().remove(file);
        self.note_verified(file)
    }

    /// Takes files as they are, because there are no checksums to verify them with.
    pub fn accept(&self, files: impl Iterator<Item = String>) -> io::Result<()> {
        let mut list = self.list.lock();
        let before = list.unverified.len();
        for file in files {
            list.unverified.remove(&file);
        }

        if list.unverified.len() < before {
            self.save(&list)?;
        }
        Ok(())
    }

    fn is_unverified(&self, file: &str) -> bool {
        self.list.lock().unverified.contains(file)
    }

    /// Records that a file is intact.
    fn note_verified(&self, file: &str) -> io::Result<()> {
        let mut list = self.list.lock();
        if list.unverified.remove(file) {
            self.save(&list)
        } else {
            Ok(())
        }
    }

    /// Records that a file is damaged. Snapshots with this file are no longer used.
    pub(super) fn note_damaged(&self, file: String, reason: String) {
        tracing::error!(file, reason, "a snapshot's file is damaged");
        self.damaged.lock().insert(file, reason);
    }

    /// Records a stream as damaged, if that was the reason why it could not be loaded.
    pub fn note_bad_stream(&self, incompatible: &BadStream) {
        if let BadStream::Damaged { name, .. } = incompatible {
            self.note_damaged(layout::stream(name), incompatible.to_string());
        }
    }

    /// True if this agent has synced the snapshot's files to this node's disk.
    pub fn has_synced(&self, snapshot: SnapshotId) -> bool {
        self.synced.lock().contains(&snapshot)
    }

    pub(crate) fn note_synced(&self, snapshot: SnapshotId) {
        self.synced.lock().insert(snapshot);
    }

    /// Forgets the synced snapshots that have been deleted.
    pub fn forget_deleted(&self, state: &State) {
        let mut synced = self.synced.lock();
        synced.retain(|snapshot| state.snapshots.contains_key(snapshot));
    }

    /// The VMs of which a snapshot is being synced to disk or verified.
    pub fn storing(&self) -> BTreeSet<VmId> {
        self.storing.lock().clone()
    }

    /// Makes work on files yield, after the current piece, until the result is dropped.
    pub fn pause_background_io(&self) -> InForeground<'_> {
        self.operations.enter()
    }

    /// Lets work on files run at full speed until the result is dropped, because a caller waits for it.
    pub fn hurry(&self) -> Hurry<'_> {
        self.waiters.send_modify(|count| *count += 1);
        Hurry(&self.waiters)
    }

    /// Records that forks have started now.
    pub fn note_forks(&self) {
        *self.forked_at.lock() = Some(Instant::now());
    }

    /// True while clients probably wait for the first answers of forks, and nobody waits for work on files.
    pub fn yields_to_forks(&self) -> bool {
        let forked_at = *self.forked_at.lock();
        *self.waiters.borrow() == 0 && forked_at.is_some_and(|at| at.elapsed() < NEW_FORKS)
    }

    /// Waits until no operation is running, and no caller waits for work on files.
    pub async fn until_idle(&self) {
        while self.operations.is_busy() || *self.waiters.borrow() > 0 {
            self.operations.idle().await;
            // The channel cannot close: `self` owns the sender.
            drop(self.waiters.subscribe().wait_for(|count| *count == 0).await);
        }
    }

    /// Waits until work on files has [its turn](Foreground::wait_for_turn), or a caller waits for it.
    pub async fn wait_for_io_turn(&self, shift: &mut Shift) {
        let mut waiters = self.waiters.subscribe();
        tokio::select! {
            biased;
            // The channel cannot close: `self` owns the sender.
            _ = waiters.wait_for(|count| *count > 0) => *shift = Shift::begin(),
            () = self.operations.wait_for_turn(shift) => {}
        }
    }
}

/// The files of a snapshot.
pub fn files_of(content: &Content) -> impl Iterator<Item = FileName> {
    let memory = content.memory().map(|used| FileName::Base(used.file));
    memory
        .chain([FileName::Stream(content.stream)])
        .chain(content.layers.iter().copied().map(FileName::DiskLayer))
}

fn all_files(layout: &Layout) -> io::Result<BTreeSet<String>> {
    let mut files = BTreeSet::new();
    for folder in ["bases", "streams", "layers"] {
        for entry in fs::read_dir(layout.root().join(folder))? {
            if let Some(name) = entry?.file_name().to_str() {
                files.insert(format!("{folder}/{name}"));
            }
        }
    }
    Ok(files)
}

#[cfg(test)]
mod tests {
    use qemu::names::StreamName;

    use super::*;

    #[test]
    fn what_was_there_before_a_restart_of_the_host_is_in_doubt_until_it_is_verified() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::create(dir.path(), None).unwrap();
        let file = layout::stream(&StreamName("s".into()));
        let later = layout::stream(&StreamName("later".into()));
        fs::write(layout.root().join(&file), "x").unwrap();
        let doubts = |boot: &str, file: &str| {
            let snapshots = LocalSnapshots::open(&layout, boot).unwrap();
            snapshots.is_unverified(file)
        };
        // Files that existed before the first list may be older than this boot.
        assert!(doubts("one", &file));
        fs::write(layout.root().join(&later), "x").unwrap();
        assert!(doubts("one", &file) && !doubts("one", &later));
        LocalSnapshots::open(&layout, "one")
            .unwrap()
            .note_verified(&file)
            .unwrap();
        assert!(!doubts("one", &file));
        assert!(doubts("two", &file) && doubts("two", &later));
        fs::write(layout.root().join(LIST_FILE), "not json").unwrap();
        assert!(doubts("two", &later));
    }
}
