//! Watches folders with inotify(7).

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fs, io,
    mem::MaybeUninit,
    os::{fd::OwnedFd, unix::ffi::OsStrExt as _},
    path::{Path, PathBuf},
    sync::{
        Mutex, MutexGuard, PoisonError,
        atomic::{AtomicU64, Ordering},
    },
};

use fp_guest::sandbox::Place;
use rustix::fs::inotify::{self, CreateFlags, ReadFlags, WatchFlags};
use serde_json::{Value, json};
use tokio::{
    io::{Interest, unix::AsyncFd},
    sync::mpsc,
};

use super::{account::Account, entries::Names, errors::at, files::PARTIAL, talk::Talk};
use crate::agent::{kernel, runner::Offload};

/// Number of events that are kept until they are fetched. Further ones wait in the kernel.
const KEPT: usize = 4096;
const CREATED: ReadFlags = ReadFlags::CREATE.union(ReadFlags::MOVED_TO);
/// The kernel's events with E2B's names.
const KINDS: [(ReadFlags, &str); 5] = [
    (CREATED, "EVENT_TYPE_CREATE"),
    (ReadFlags::MODIFY, "EVENT_TYPE_WRITE"),
    (ReadFlags::DELETE, "EVENT_TYPE_REMOVE"),
    (ReadFlags::MOVED_FROM, "EVENT_TYPE_RENAME"),
    (ReadFlags::ATTRIB, "EVENT_TYPE_CHMOD"),
];

type Events = mpsc::Receiver<io::Result<Value>>;
/// An event of the kernel: the descriptor of the folder, what happened, and the name in that folder.
type RawEvent = (i32, ReadFlags, Option<PathBuf>);

/// The watchers whose events are fetched by later calls.
#[derive(Debug, Default)]
pub struct Watchers {
    all: Mutex<BTreeMap<String, Events>>,
    created: AtomicU64,
}

impl Watchers {
    pub async fn create(
        &self,
        account: &Account,
        place: Place,
        offload: &Offload,
    ) -> io::Result<Value> {
        let events = watch(account, place, offload).await?;
        let id = self.created.fetch_add(1, Ordering::Relaxed).to_string();
        self.all().insert(id.clone(), events);
        Ok(json!({"watcherId": id}))
    }

    pub fn events(&self, id: &str) -> io::Result<Value> {
        let mut all = self.all();
        let events = all.get_mut(id).ok_or_else(unknown)?;
        let new: io::Result<Value> = std::iter::from_fn(|| events.try_recv().ok()).collect();
        Ok(json!({"events": new?}))
    }

    pub fn remove(&self, id: &str) -> io::Result<()> {
        self.all().remove(id).map(drop).ok_or_else(unknown)
    }

    fn all(&self) -> MutexGuard<'_, BTreeMap<String, Events>> {
        self.all.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn unknown() -> io::Error {
    io::Error::new(io::ErrorKind::NotFound, "there is no such watcher")
}

/// Sends events until the caller leaves.
pub async fn follow(
    account: &Account,
    place: Place,
    talk: &Talk,
    offload: &Offload,
) -> io::Result<()> {
    let mut events = watch(account, place, offload).await?;
    talk.tell(&json!({"start": {}})).await?;
    loop {
        tokio::select! {
            Some(event) = events.recv() => talk.tell(&json!({"filesystem": event?})).await?,
            () = talk.left() => return Ok(()),
        }
    }
}

/// Watches a folder until the receiver is dropped.
async fn watch(account: &Account, place: Place, offload: &Offload) -> io::Result<Events> {
    let root = account.path(&place.path);
    let mut watcher = Watcher {
        queue: kernel::watch(
            inotify::init(CreateFlags::CLOEXEC | CreateFlags::NONBLOCK)?,
            Interest::READABLE,
        )?,
        folders: BTreeMap::new(),
        root: root.clone(),
        is_recursive: place.recursive,
        names: place.include_entry.then(Names::load),
    };
    let watcher = offload
        .run(move || {
            watcher.add(&root, &mut drop).map_err(at(&root))?;
            Ok(watcher)
        })
        .await?;

    let (sender, events) = mpsc::channel(KEPT);
    tokio::spawn(pass_events(watcher, sender, offload.clone()));
    Ok(events)
}

async fn pass_events(
    mut watcher: Watcher,
    sender: mpsc::Sender<io::Result<Value>>,
    offload: Offload,
) -> io::Result<()> {
    loop {
        let raw = tokio::select! {
            raw = watcher.queue.async_io(Interest::READABLE, read) => raw,
            () = sender.closed() => return Ok(()),
        };
        let (batch, updated) = offload
            .run(move || Ok((raw.and_then(|raw| watcher.handle(raw)), watcher)))
            .await?;
        watcher = updated;

        for event in batch.map_or_else(
            |error| vec![Err(error)],
            |all| all.into_iter().map(Ok).collect(),
        ) {
            let _gone = sender.send(event).await;
        }
    }
}

struct Watcher {
    queue: AsyncFd<OwnedFd>,
    /// The watched folders by their descriptors.
    folders: BTreeMap<i32, PathBuf>,
    root: PathBuf,
    is_recursive: bool,
    /// Set if events describe their file.
    names: Option<Names>,
}

impl Watcher {
    /// Watches a folder. A recursive watcher passes everything below it to `found`.
    fn add(&mut self, folder: &Path, found: &mut dyn FnMut(PathBuf)) -> io::Result<()> {
        let mask = KINDS.iter().fold(WatchFlags::ONLYDIR, |all, (one, _)| {
            all | WatchFlags::from_bits_retain(one.bits())
        });
        self.folders.insert(
            inotify::add_watch(&self.queue, folder, mask)?,
            folder.to_owned(),
        );
        if self.is_recursive {
            for entry in fs::read_dir(folder)? {
                let entry = entry?;
                found(entry.path());
                if entry.file_type()?.is_dir() {
                    unless_gone(self.add(&entry.path(), found))?;
                }
            }
        }
        Ok(())
    }

    /// Describes the kernel's events, and watches new folders.
    fn handle(&mut self, raw: Vec<RawEvent>) -> io::Result<Vec<Value>> {
        let mut events = Vec::new();
        for (descriptor, flags, name) in raw {
            if flags.contains(ReadFlags::QUEUE_OVERFLOW) {
                return Err(io::Error::other(
                    "events were lost, because they were not fetched in time",
                ));
            }
            if flags.contains(ReadFlags::IGNORED) {
                self.folders.remove(&descriptor);
            }
            let Some((folder, name)) = self.folders.get(&descriptor).zip(name) else {
                continue;
            };
            let path = folder.join(name);
            events.extend(self.event(&path, flags));
            if self.is_recursive && flags.contains(ReadFlags::ISDIR) && flags.intersects(CREATED) {
                // The new folder may have got content before it is watched.
                let mut content = Vec::new();
                unless_gone(self.add(&path, &mut |path| content.push(path)))?;
                events.extend(content.iter().filter_map(|path| self.event(path, CREATED)));
            }
        }
        Ok(events)
    }

    fn event(&self, path: &Path, flags: ReadFlags) -> Option<Value> {
        if path.file_name()?.as_bytes().starts_with(PARTIAL.as_bytes()) {
            return None;
        }
        let (_, kind) = KINDS.iter().find(|(one, _)| flags.intersects(*one))?;
        let entry = self
            .names
            .as_ref()
            .and_then(|names| names.describe(path).ok());
        Some(
            json!({"name": path.strip_prefix(&self.root).ok()?.to_string_lossy(), "type": kind, "entry": entry}),
        )
    }
}

/// Reads the waiting events with one system call.
fn read(queue: &OwnedFd) -> io::Result<Vec<RawEvent>> {
    let mut buffer = [MaybeUninit::uninit(); 4096];
    let mut reader = inotify::Reader::new(queue, &mut buffer);
    let mut all = Vec::new();
    while all.is_empty() || !reader.is_buffer_empty() {
        let event = reader.next()?;
        all.push((
            event.wd(),
            event.events(),
            event
                .file_name()
                .map(|name| OsStr::from_bytes(name.to_bytes()).into()),
        ));
    }
    Ok(all)
}

fn unless_gone(outcome: io::Result<()>) -> io::Result<()> {
    match outcome {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    }
}
