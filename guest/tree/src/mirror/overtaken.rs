//! Records which version a program has seen of a file that a sync has replaced.
//!
//! A program may have read the file before the sync, as a formatter does. Measured from the new version, its result would take
//! back the user's edit. So fanotify names each process that reads or writes the new version:
//!
//! | before the file has changed | base of the merge |
//! |---|---|
//! | Each process that has changed it has read it | The new version |
//! | Those that have not read it are younger than the sync, and no command has been running since before it | The new version |
//! | Nobody has read it, and such a command can have seen only one other version | That one |
//! | Anything else | None, so the change is a conflict |

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io::{self, Write as _},
    os::fd::BorrowedFd,
    path::PathBuf,
};

use super::{
    Base, Listing, Revision,
    fanotify::{Access, Fanotify, FileId},
};
use crate::{
    message::{Hash, LENGTH, Node, decode, encode},
    root::Root,
};

pub struct Overtaken {
    files: BTreeMap<Vec<u8>, Uses>,
    paths: BTreeMap<FileId, Vec<u8>>,
    events: Fanotify,
    /// Lists the paths with commands for the next boot, after which their changes have no base.
    list: PathBuf,
}

/// What has happened to the version of the last sync.
#[derive(Default)]
struct Uses {
    /// `None` if the version cannot be watched.
    file: Option<FileId>,
    /// The processes of the commands that may have seen another version. `None` once all have ended without a change.
    commands: Option<Vec<u32>>,
    /// The last process that has started before the sync.
    last_process: u32,
    /// The only other version that the commands can have seen. `None` once the new one was read.
    earlier: Option<Node>,
    readers: BTreeSet<u32>,
    writers: BTreeSet<u32>,
}

impl Uses {
    fn may_be_outdated(&self, process: u32) -> bool {
        self.commands.is_some() || process <= self.last_process
    }

    fn has_seen_sync(&self) -> bool {
        let has_seen =
            |process: &u32| self.readers.contains(process) || !self.may_be_outdated(*process);
        self.writers.iter().all(has_seen) && (self.commands.is_none() || !self.writers.is_empty())
    }
}

impl Overtaken {
    pub fn load(list: PathBuf) -> io::Result<Self> {
        let paths: Vec<Vec<u8>> = match fs::read(&list) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            bytes => decode(&bytes?)?,
        };
        Ok(Self {
            files: BTreeMap::from_iter(paths.into_iter().map(|path| {
                (
                    path,
                    Uses {
                        commands: Some(Vec::new()),
                        ..Uses::default()
                    },
                )
            })),
            paths: BTreeMap::new(),
            events: Fanotify::new()?,
            list,
        })
    }

    pub fn events(&self) -> BorrowedFd<'_> {
        self.events.fd()
    }

    pub fn read_events(&mut self) -> io::Result<()> {
        self.events.read(|file, process, Access { reads, writes }| {
            let uses = self
                .paths
                .get(file)
                .and_then(|path| self.files.get_mut(path));
            let Some(uses) = uses.filter(|_| process != std::process::id()) else {
                return;
            };
            // A later reader sees the result of the first write.
            if reads && uses.writers.is_empty() && uses.may_be_outdated(process) {
                uses.earlier = None;
                uses.readers.insert(process);
            }
            if writes && (uses.writers.is_empty() || uses.may_be_outdated(process)) {
                uses.writers.insert(process);
            }
        })
    }

    /// Must be called when the files of `revisions` are written, and `base` does not have them yet.
    pub fn note(
        &mut self,
        root: &mut Root,
        base: &Base,
        revisions: &[Revision],
        running: &[u32],
    ) -> io::Result<()> {
        // Events of the replaced versions must not count for the new ones.
        self.read_events()?;
        let had_commands = self.has_commands();
        let last_process = last_process()?;

        for Revision {
            path,
            synced,
            replaces,
        } in revisions
        {
            if replaces.is_some_and(|old| old.has_content_of(&synced.node)) {
                continue;
            }
            let known = self.files.remove(path).unwrap_or_default();
            known.file.and_then(|file| self.paths.remove(&file));

            let mut uses = Uses {
                last_process,
                ..Uses::default()
            };
            match (replaces, known.commands) {
                // A change has come back, but a slower command may still write.
                (None, Some(commands)) => {
                    uses.commands = Some(commands);
                    uses.readers = known.readers;
                }
                (None, None) => continue,
                (Some(_), earlier_commands) if !running.is_empty() => {
                    uses.commands = Some(running.to_vec());
                    let earlier = base.get(path).map_or_default(|one| one.node);
                    uses.earlier = earlier_commands.is_none().then_some(earlier);
                }
                (Some(old), _) if old.exists() && synced.node.exists() => {}
                (Some(_), _) => continue,
            }

            // Nothing tells who has seen a deletion, or a file that cannot be watched.
            let entry = root.entry(path)?;
            uses.file =
                entry.and_then(|entry| self.events.watch(&entry.directory, entry.name).ok());
            uses.earlier.take_if(|_| uses.file.is_none());
            self.paths
                .extend(uses.file.clone().map(|file| (file, path.clone())));
            self.files.insert(path.clone(), uses);
        }

        if !had_commands && !self.has_commands() {
            return Ok(());
        }
        self.save()
    }

    /// Forgets the commands of unchanged files once they have all ended. `running` must be older than `changes`.
    pub fn forget_ended(&mut self, changes: &Listing, running: &[u32]) -> io::Result<()> {
        let mut has_forgotten = false;
        for (_, uses) in self
            .files
            .iter_mut()
            .filter(|(path, _)| !changes.contains_key(*path))
        {
            if uses
                .commands
                .take_if(|commands| !commands.iter().any(|one| running.contains(one)))
                .is_some()
            {
                uses.earlier = None;
                has_forgotten = true;
            }
        }
        if has_forgotten { self.save() } else { Ok(()) }
    }

    /// See [`super::History::bases`].
    pub fn bases(&mut self, changes: &Listing) -> io::Result<BTreeMap<Vec<u8>, Option<Node>>> {
        self.read_events()?;
        let bases = self.files.iter().filter_map(|(path, uses)| {
            let result = changes.get(path)?;
            // A merge would drop a write that restores the earlier version, even if that is its purpose.
            let earlier = uses.earlier.filter(|old| !old.has_content_of(result));
            (!uses.has_seen_sync()).then(|| (path.clone(), earlier))
        });
        Ok(bases.collect())
    }

    pub fn has_commands(&self) -> bool {
        self.contested().next().is_some()
    }

    fn contested(&self) -> impl Iterator<Item = &Vec<u8>> {
        let files = self.files.iter();
        files.filter_map(|(path, uses)| uses.commands.as_ref().and(Some(path)))
    }

    /// The contents that a merge may still need.
    pub fn texts(&self) -> Vec<Hash> {
        let earlier = self.files.values().filter_map(|uses| uses.earlier);
        earlier.map(|node| node.hash).collect()
    }

    fn save(&self) -> io::Result<()> {
        let new = self.list.with_extension("new");
        let mut file = File::create(&new)?;
        file.write_all(&encode(&Vec::from_iter(self.contested()))?[LENGTH..])?;
        file.sync_data()?;
        fs::rename(new, &self.list)
    }
}

/// Process ids rise, and a guest has four million of them.
fn last_process() -> io::Result<u32> {
    let text = fs::read_to_string("/proc/sys/kernel/ns_last_pid")?;
    text.trim().parse().map_err(io::Error::other)
}
