//! The sessions of a volume, at all its servers.
//!
//! Each mount of a VM has a session, which exists for as long as its file in `sessions/` has its epoch. A call of the API
//! has one for as long as its server holds a lock on the epoch's byte of `calls`.

use std::{
    collections::{BTreeSet, HashMap, HashSet},
    fs::File,
    io,
    sync::Arc,
};

use guest::volume::{FileId, Hello};
use os::sys::range_lock::RangeLock;
use parking_lot::Mutex;
use rustix::{
    fs::{Mode, OFlags},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::{open_files::OpenFiles, ranges::SessionRef, replies::Replies};
use crate::{
    control::Incarnation,
    disk::{
        beneath::{self, Name},
        state_file::{StateFile, unique_number},
    },
};

pub const SESSIONS: &str = "sessions";
pub const REPLIES: &str = "replies";
/// Most sessions of one VM. Its guest chooses their numbers, and each multiplies its other bounds.
pub const MAX_MOUNTS: usize = 2;

#[derive(Default, Serialize, Deserialize)]
struct Stored {
    /// 0 in a new file.
    epoch: u64,
    instance: u64,
    open: Vec<FileId>,
}

pub struct Session {
    pub holder: SessionRef,
    pub open: Mutex<OpenFiles>,
    /// Holds the lock of a call.
    _presence: Option<File>,
}

pub struct Resumed {
    pub session: Arc<Session>,
    pub replies: Replies,
    /// The mount's earlier session, if the guest has lost its state.
    pub replaced: Option<SessionRef>,
}

pub struct Registry {
    own: File,
    sessions: File,
    replies: File,
    /// The sessions that have used this server, by epoch.
    local: Mutex<HashMap<u64, Arc<Session>>>,
}

impl Registry {
    pub fn open(own: &File) -> io::Result<Self> {
        Ok(Self {
            own: own.try_clone()?,
            sessions: beneath::ensure_folder(own, SESSIONS, Mode::RWXU)?,
            replies: beneath::ensure_folder(own, REPLIES, Mode::RWXU)?,
            local: Mutex::default(),
        })
    }

    /// Continues or begins the session of a mount.
    pub fn resume(&self, vm: &Incarnation, hello: Hello) -> io::Result<Resumed> {
        let name = format!("{}.{}.{}", vm.vm, vm.number, hello.mount);
        Name::new(name.as_bytes())?;
        let mounts = self.names_of(std::slice::from_ref(vm))?;
        if mounts.len() >= MAX_MOUNTS && !mounts.contains(&name) {
            return Err(Errno::USERS.into());
        }

        let mut replies = Replies::open(&self.replies, &name)?;
        let mut file = StateFile::lock(&self.sessions, &name)?;
        let mut stored: Stored = file.read()?;
        let mut replaced = None;
        if stored.epoch == 0 || stored.instance != hello.instance {
            replaced = (stored.epoch != 0).then(|| SessionRef {
                epoch: stored.epoch,
                name: Some(name.clone()),
            });
            replies.clear()?;
            stored = Stored {
                epoch: unique_number()?,
                instance: hello.instance,
                open: Vec::new(),
            };
            file.write(&stored)?;
        }
        drop(file);

        let session = self.connect(
            SessionRef {
                epoch: stored.epoch,
                name: Some(name),
            },
            None,
            stored.open,
        );
        Ok(Resumed {
            session,
            replies,
            replaced,
        })
    }

    pub fn begin_call(&self) -> io::Result<Arc<Session>> {
        let epoch = unique_number()?;
        let calls = self.calls()?;
        presence(epoch).set(&calls)?;
        Ok(self.connect(SessionRef { epoch, name: None }, Some(calls), Vec::new()))
    }

    fn connect(
        &self,
        holder: SessionRef,
        presence: Option<File>,
        open: Vec<FileId>,
    ) -> Arc<Session> {
        let new = Session {
            holder,
            open: Mutex::default(),
            _presence: presence,
        };
        let session = Arc::clone(
            self.local
                .lock()
                .entry(new.holder.epoch)
                .or_insert(Arc::new(new)),
        );
        session.open.lock().connect(open);
        session
    }

    fn calls(&self) -> io::Result<File> {
        beneath::open(&self.own, "calls", OFlags::RDWR | OFlags::CREATE)
    }

    fn stored(&self, name: &str) -> io::Result<Stored> {
        StateFile::lock_existing(&self.sessions, name)?
            .map_or(Ok(Stored::default()), |file| file.read())
    }

    pub fn is_alive(&self, holder: &SessionRef) -> io::Result<bool> {
        match &holder.name {
            Some(name) => Ok(self.stored(name)?.epoch == holder.epoch),
            None => Ok(presence(holder.epoch).conflict(&self.calls()?)?.is_some()),
        }
    }

    pub fn vms(&self) -> io::Result<Vec<Incarnation>> {
        let names = beneath::own_names(&self.sessions)?;
        let vms: BTreeSet<_> = names.iter().filter_map(|name| vm_of(name)).collect();
        Ok(vms.into_iter().collect())
    }

    pub fn names_of(&self, vms: &[Incarnation]) -> io::Result<Vec<String>> {
        let mut names = beneath::own_names(&self.sessions)?;
        names.retain(|name| vm_of(name).is_some_and(|vm| vms.contains(&vm)));
        Ok(names)
    }

    /// Ends the session of a mount for all servers.
    pub fn end(&self, name: String) -> io::Result<SessionRef> {
        let epoch = self.stored(&name)?.epoch;
        beneath::remove_file(&self.replies, &name)?;
        beneath::remove_file(&self.sessions, &name)?;
        Ok(SessionRef {
            epoch,
            name: Some(name),
        })
    }

    /// Drops what this server has of a session in memory.
    pub fn unload(&self, holder: &SessionRef) {
        self.local.lock().remove(&holder.epoch);
    }

    pub fn local(&self) -> Vec<Arc<Session>> {
        self.local.lock().values().cloned().collect()
    }

    /// Tells the other servers, and later ones, which files a VM has open.
    pub fn publish(&self, session: &Session) -> io::Result<()> {
        let Some(name) = &session.holder.name else {
            return Ok(());
        };
        session.open.lock().publish(|open| {
            let Some(mut file) = StateFile::lock_existing(&self.sessions, name)? else {
                return Ok(());
            };
            let stored: Stored = file.read()?;
            if stored.epoch == session.holder.epoch {
                file.write(&Stored { open, ..stored })?;
            }
            Ok(())
        })
    }

    /// Returns the files that any session has open.
    pub fn open_files(&self) -> io::Result<HashSet<FileId>> {
        self.open_files_where(|_| true)
    }

    /// Whether another VM has a file open. A VM's session from before a reset does not count: it is about to end.
    pub fn is_open_elsewhere(&self, asking: &Session, file: FileId) -> io::Result<bool> {
        let vm = |name: Option<&str>| Some(vm_of(name?)?.vm);
        let own = vm(asking.holder.name.as_deref());
        let files = self.open_files_where(|name| name.is_some() && vm(name) != own)?;
        Ok(files.contains(&file))
    }

    /// `is_chosen` gets the name of each session.
    fn open_files_where(
        &self,
        is_chosen: impl Fn(Option<&str>) -> bool,
    ) -> io::Result<HashSet<FileId>> {
        let mut files = HashSet::new();
        let mut connected = HashSet::new();
        for session in self.local() {
            let open = session.open.lock();
            if open.is_connected() && is_chosen(session.holder.name.as_deref()) {
                files.extend(open.ids());
                connected.extend(session.holder.name.clone());
            }
        }

        for name in beneath::own_names(&self.sessions)? {
            if !connected.contains(&name) && is_chosen(Some(&name)) {
                files.extend(self.stored(&name)?.open);
            }
        }
        Ok(files)
    }
}

fn presence(epoch: u64) -> RangeLock {
    RangeLock {
        kind: libc::F_WRLCK,
        start: epoch,
        end: epoch,
    }
}

fn vm_of(name: &str) -> Option<Incarnation> {
    let (vm, _mount) = name.rsplit_once('.')?;
    let (vm, number) = vm.rsplit_once('.')?;
    Some(Incarnation {
        vm: vm.to_owned(),
        number: number.parse().ok()?,
    })
}
