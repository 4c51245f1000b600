//! Finds the paths that differ from the base, by looking only at those that inotify has named.
//!
//! Each file has a watch of its own, because its directory gets no event for a write through a hard link elsewhere. Mounts are
//! refused unless Git ignores them: what they hide, or take along when they go, would look deleted.
//!
//! The agent rewrites a file whenever the VM has booted, was reset, or was resumed. That file is watched too, so the order of the
//! events tells the work after an undo from the old changes that the undo has restored.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{CStr, OsStr},
    fs, io,
    mem::{MaybeUninit, take},
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
};

use rustix::{
    fs::inotify::{self, CreateFlags, ReadFlags, Reader, WatchFlags},
    io::Errno,
};

use super::{
    Base, History, Listing, Moment, Past, Status, below, extend_past,
    new_directories::NewDirectories,
};
use crate::{
    message::{Kind, Node},
    mounts,
    names::{self, about},
    root::{Root, kind_of},
};

/// A write through a mapping has no event until its file is closed.
const WRITES: WatchFlags = WatchFlags::MODIFY
    .union(WatchFlags::CLOSE_WRITE)
    .union(WatchFlags::ATTRIB);

pub struct Watch {
    /// Without links.
    top: PathBuf,
    /// What was mounted on `top` at the start.
    top_mount: Option<Vec<u8>>,
    /// The mount points below `top`, at the last look.
    mounts: BTreeSet<Vec<u8>>,
    pub events: OwnedFd,
    /// The paths of each watched file.
    files: BTreeMap<i32, BTreeSet<Vec<u8>>>,
    /// The watch of the file that each path had at the last look.
    numbers: BTreeMap<Vec<u8>, i32>,
    /// The directory of each watch.
    directories: BTreeMap<i32, Vec<u8>>,
    watched: BTreeSet<Vec<u8>>,
    new_directories: NewDirectories,
    /// The paths that may differ from the base. The empty path stands for all.
    suspects: BTreeSet<Vec<u8>>,
    /// The suspects that a program has written, or has moved to their places.
    written: BTreeSet<Vec<u8>>,
    /// Whether Git ignores a path that is not in the base. Those of directories end with `/`.
    verdicts: BTreeMap<Vec<u8>, bool>,
    /// The agent's file, which ends with `.RUN`, and its watch.
    incarnation: (PathBuf, i32),
    now: Moment,
    past: Past,
    /// The last event of each path. That of a directory also holds for all below it.
    moments: BTreeMap<Vec<u8>, Moment>,
    /// The paths that may have changed in more than one run, so that no single moment describes them or what is below them.
    undated: BTreeSet<Vec<u8>>,
    /// See [`History::was_active`].
    pub was_active: bool,
    /// The paths that a program has moved away.
    moved: BTreeSet<Vec<u8>>,
}

impl Watch {
    pub fn new(directory: &Path, incarnation: PathBuf) -> io::Result<Self> {
        let top = directory.canonicalize()?;
        let events = inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?;
        let number = inotify::add_watch(&events, &incarnation, WatchFlags::MODIFY)?;
        Ok(Self {
            top_mount: mounts::read()?.remove(top.as_os_str().as_bytes()),
            top,
            mounts: BTreeSet::new(),
            files: BTreeMap::new(),
            numbers: BTreeMap::new(),
            events,
            directories: BTreeMap::new(),
            watched: BTreeSet::new(),
            new_directories: NewDirectories::default(),
            suspects: [Vec::new()].into(),
            written: BTreeSet::new(),
            verdicts: BTreeMap::new(),
            now: (read_run(&incarnation)?, 0),
            past: Past::new(),
            incarnation: (incarnation, number),
            moments: BTreeMap::new(),
            undated: BTreeSet::new(),
            // Programs may have changed files since the boot.
            was_active: true,
            moved: BTreeSet::new(),
        })
    }

    /// Empties the kernel's queue. An event is in it before the call that has caused it returns.
    pub fn read_events(&mut self) -> io::Result<()> {
        let mut buffer = [MaybeUninit::uninit(); 16 << 10];
        let mut reader = Reader::new(&self.events, &mut buffer);
        loop {
            let event = match reader.next() {
                Err(Errno::AGAIN) => return Ok(()),
                event => event?,
            };
            let flags = event.events();
            let mut touched = Vec::new();

            if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
                self.suspects.insert(Vec::new());
                self.moments.clear();
                self.was_active = true;
                self.now.0 = read_run(&self.incarnation.0)?;
            } else if event.wd() == self.incarnation.1 {
                self.now.0 = read_run(&self.incarnation.0)?;
            } else if let Some(directory) = self.directories.get(&event.wd()) {
                let name = event.file_name().map_or(&[][..], |name| name.to_bytes());
                let path = names::join(directory, name);
                if flags.intersects(ReadFlags::MODIFY | ReadFlags::MOVED_TO) {
                    self.written.insert(path.clone());
                }
                if flags.contains(ReadFlags::MOVED_FROM) {
                    self.moved.insert(path.clone());
                }
                // A directory's own attributes say nothing about its files.
                if name.is_empty() || flags.contains(ReadFlags::ISDIR | ReadFlags::ATTRIB) {
                    self.suspects.insert(path);
                } else {
                    touched.push(path);
                }
            } else if flags.contains(ReadFlags::IGNORED) {
                for path in self.files.remove(&event.wd()).into_iter().flatten() {
                    self.numbers.remove(&path);
                }
            } else if let Some(paths) = self.files.get(&event.wd()) {
                touched.extend(paths.iter().cloned());
            }

            for path in &touched {
                self.was_active = self.was_active || !self.is_ignored(path);
                self.suspects.insert(path.clone());
            }

            // The files of a new directory only need moments, because it is a suspect as a whole.
            let name = event.file_name().map(CStr::to_bytes);
            let new = self.new_directories.path(event.wd());
            let parent = new.or(self.directories.get(&event.wd()).map(Vec::as_slice));
            if let Some(path) = parent
                .zip(name)
                .map(|(parent, name)| names::join(parent, name))
            {
                if new.is_some() && !flags.contains(ReadFlags::ISDIR | ReadFlags::ATTRIB) {
                    touched.push(path.clone());
                }
                let has_arrived = flags.intersects(ReadFlags::CREATE | ReadFlags::MOVED_TO);
                if has_arrived && flags.contains(ReadFlags::ISDIR) && !self.is_ignored(&path) {
                    match self.new_directories.add(&self.events, &self.top, &path) {
                        Ok(found) if read_run(&self.incarnation.0)? == self.now.0 => {
                            touched.extend(found)
                        }
                        _ => drop(self.undated.insert(path)),
                    }
                }
            }

            for path in touched {
                self.now.1 += 1;
                extend_past(&mut self.past, self.now);
                let earlier = self.moments.insert(path.clone(), self.now);
                if earlier.is_some_and(|(run, _)| run != self.now.0) {
                    self.undated.insert(path);
                }
            }
        }
    }

    /// Describes the changes of a `status` that [`Self::examine`] has just filled, and forgets the events of all other paths.
    pub fn history(&mut self, base: &Base, status: &Status) -> History {
        let changes = &status.changes;
        // A deletion holds no work that could be from another run.
        let (undated, dated): (BTreeSet<_>, _) = changes.keys().partition(|path| {
            changes[*path].exists()
                && names::with_ancestors(path).any(|part| self.undated.contains(part))
        });
        let moments = dated.into_iter().filter_map(|path| {
            let moments = names::with_ancestors(path).filter_map(|part| self.moments.get(part));
            Some((path.clone(), *moments.max()?))
        });
        let history = History {
            moments: moments.collect(),
            past: self.past.clone(),
            was_active: self.was_active,
            moved_away: self.moved_away(base, changes),
            ..History::default()
        };

        // The client asks again until it has judged all names.
        if status.unknown.is_empty() {
            self.moments.clone_from(&history.moments);
            self.moved.clone_from(&history.moved_away);
            self.undated = undated.into_iter().cloned().collect();
            let is_used = |watch| self.directories.contains_key(&watch);
            self.new_directories.clear(&self.events, is_used);
        }
        history
    }

    /// A watch lasts as long as its file. So a file has moved out of sight if it still has one, but no path that counts.
    fn moved_away(&self, base: &Base, changes: &Listing) -> BTreeSet<Vec<u8>> {
        let exists = |path: &Vec<u8>| {
            changes
                .get(path)
                .map_or(base.contains_key(path), Node::exists)
        };
        let is_out_of_sight = |path: &&Vec<u8>| {
            let paths = self
                .numbers
                .get(*path)
                .and_then(|number| self.files.get(number));
            names::with_ancestors(path).any(|part| self.moved.contains(part))
                && paths.is_some_and(|paths| !paths.iter().any(exists))
        };
        changes.keys().filter(is_out_of_sight).cloned().collect()
    }

    fn read_mounts(&mut self) -> io::Result<()> {
        let top = self.top.as_os_str().as_bytes();
        let all = mounts::read()?;
        if all.get(top) != self.top_mount.as_ref() {
            let problem =
                "a mount has replaced this directory; take that back with `fpagent undo .`";
            return Err(about(top, io::Error::other(problem)));
        }
        self.mounts = below(&all, top)
            .map(|(point, _)| point[top.len() + 1..].to_vec())
            .collect();
        self.suspects.extend(self.mounts.iter().cloned());
        Ok(())
    }

    pub fn add_verdicts(&mut self, verdicts: impl IntoIterator<Item = (Vec<u8>, bool)>) {
        self.verdicts.extend(verdicts);
    }

    /// Must be called when the rules of Git may have changed.
    pub fn forget_verdicts(&mut self) {
        for (mut path, _) in take(&mut self.verdicts) {
            path.pop_if(|last| *last == b'/');
            self.suspects.insert(path);
        }
    }

    /// True if Git ignores the file `path`, or a directory above it.
    pub fn is_ignored(&self, path: &[u8]) -> bool {
        let directories = names::with_ancestors(path).map(|part| [part, b"/"].concat());
        let mut all = directories.chain([path.to_vec()]);
        all.any(|name| self.verdicts.get(&name) == Some(&true))
    }

    /// Must be called when the base of `path` has changed. It may be in a directory that was ignored so far.
    pub fn suspect(&mut self, path: &[u8]) {
        self.written.remove(path);
        self.moments.remove(path);
        self.undated.remove(path);
        // Git ignores no directory with a tracked file.
        for directory in names::with_ancestors(path).skip(1) {
            self.verdicts.remove(&[directory, b"/"].concat());
        }
        self.verdicts.remove(path);

        let unwatched = names::with_ancestors(path).skip(1);
        let top = unwatched
            .filter(|part| !self.watched.contains(*part))
            .last();
        self.suspects.insert(top.unwrap_or(path).to_vec());
    }

    /// Adds the changes and the unknown paths to `status`. Both stay suspects.
    pub fn examine(&mut self, root: &mut Root, base: &Base, status: &mut Status) -> io::Result<()> {
        self.read_events()?;
        self.read_mounts()?;
        let mut left = self.suspects.clone();
        let mut kept = BTreeSet::new();

        while let Some(path) = left.pop_first() {
            if names::reserved_part(&path).is_some() {
                continue;
            }
            let counts = (status.changes.len(), status.unknown.len());
            match self.look_at(root, base, &path, status) {
                Ok(next) => left.extend(next),
                // A program has just removed it, so there is another event.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                Err(error) => return Err(about(&path, error)),
            }
            if counts != (status.changes.len(), status.unknown.len()) {
                kept.insert(path);
            }
        }
        self.written.retain(|path| kept.contains(path));
        self.suspects = kept;
        Ok(())
    }

    /// Returns the paths below `path` that must be looked at too.
    fn look_at(
        &mut self,
        root: &mut Root,
        base: &Base,
        path: &[u8],
        status: &mut Status,
    ) -> io::Result<Vec<Vec<u8>>> {
        let entry = if path.is_empty() {
            None
        } else {
            root.entry(path)?
        };
        let kind = match &entry {
            Some(entry) => kind_of(&entry.stat),
            None if path.is_empty() => Kind::Directory,
            None => Kind::Missing,
        };
        let synced = base.get(path).map(|synced| synced.node);
        let mut next = Vec::from_iter(below(base, path).map(|(path, _)| path.clone()));

        let (name, is_known) = match kind {
            Kind::Directory => ([path, b"/"].concat(), path.is_empty() || !next.is_empty()),
            Kind::File | Kind::Link => (path.to_vec(), synced.is_some()),
            Kind::Missing | Kind::Special => (Vec::new(), true),
        };
        let verdict = self.verdicts.get(&name).copied();
        if !is_known && verdict.is_none() {
            status.unknown.push(name);
        }
        let counts = is_known || verdict == Some(false);
        if counts && self.mounts.contains(path) {
            return Err(io::Error::other(
                "a mount cannot be synced; let Git ignore it, or unmount it with `fpagent exec`",
            ));
        }

        let mut node = Node::default();
        if counts && kind == Kind::Directory {
            // The watch comes first, so that no new entry can fall between the two.
            self.watch(path)?;
            next.extend(root.names(path)?.iter().map(|name| names::join(path, name)));
        } else {
            self.forget_watches(path);
            if counts && kind == Kind::File {
                self.watch_file(path)?;
            }
            if let Some(entry) = entry.filter(|_| counts && kind != Kind::Special) {
                node = entry.node()?;
            }
        }
        // A user who repeats a step of the build expects its result, such as a lock file, even if it is the same.
        let is_written_again =
            self.written.contains(path) && base.get(path).is_some_and(|one| one.is_guests_own);
        if is_written_again || !node.is_like(&synced.unwrap_or_default()) {
            status.changes.insert(path.to_vec(), node);
        }
        Ok(next)
    }

    /// A directory that was here may have been deleted, and its watch with it.
    fn forget_watches(&mut self, path: &[u8]) {
        if self.watched.remove(path) {
            // `0` follows `/` in ASCII.
            let below = [path, b"/"].concat()..[path, b"0"].concat();
            self.watched.extract_if(below, |_| true).for_each(drop);
        }
    }

    fn watch_file(&mut self, path: &[u8]) -> io::Result<()> {
        let number = self.add_watch(path, WRITES)?;
        if let Some(old) = self.numbers.insert(path.to_vec(), number)
            && let Some(paths) = self.files.get_mut(&old)
        {
            paths.remove(path);
        }
        self.files.entry(number).or_default().insert(path.to_vec());
        Ok(())
    }

    fn watch(&mut self, directory: &[u8]) -> io::Result<()> {
        let events = WRITES
            | WatchFlags::CREATE
            | WatchFlags::DELETE
            | WatchFlags::MOVE
            | WatchFlags::DELETE_SELF
            | WatchFlags::MOVE_SELF;
        let number = self.add_watch(directory, events)?;
        self.directories.insert(number, directory.to_vec());
        self.watched.insert(directory.to_vec());
        Ok(())
    }

    fn add_watch(&self, path: &[u8], events: WatchFlags) -> io::Result<i32> {
        let path = self.top.join(OsStr::from_bytes(path));
        let flags = WatchFlags::DONT_FOLLOW | WatchFlags::MASK_ADD;
        Ok(inotify::add_watch(&self.events, path, events | flags)?)
    }
}

fn read_run(incarnation: &Path) -> io::Result<u64> {
    let text = fs::read_to_string(incarnation)?;
    let run = text.lines().next().and_then(|line| line.rsplit_once('.'));
    let run = run.and_then(|(_, run)| run.trim().parse().ok());
    run.ok_or_else(|| io::Error::other("the guest has no identity yet"))
}
