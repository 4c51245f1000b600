//! The files of one volume: opens them by id, and orders the changes to them.

use std::{
    collections::HashMap,
    fs::File,
    io,
    sync::{Arc, Weak},
    time::Duration,
};

use guest::volume::{FileId, ROOT};
use parking_lot::{Mutex, MutexGuard};
use rustix::fs::{Mode, OFlags};

use super::{
    dirty::DirtyLog,
    inode::{Access, Inode, Inodes},
    ledger::Ledger,
    places::Places,
};
use crate::{
    control::Limits,
    disk::{
        beneath::{self, Name, if_accessible, if_present, numbered},
        roots::Roots,
    },
};

/// The folder of [`Tree::orphans`].
pub const ORPHANS: &str = "orphans";
/// Number of the mutexes that all files share.
const STRIPES: usize = 64;
/// How long the id of a deleted file is known as such.
const DELETED_FOR: Duration = Duration::from_hours(24);

/// Keeps a file of a host folder alive, which host programs may delete at any time.
pub type Anchor = Arc<Mutex<File>>;

/// Excludes the other threads and servers until it is dropped.
pub struct Guard<'a> {
    servers: Option<File>,
    _threads: MutexGuard<'a, ()>,
}

impl Drop for Guard<'_> {
    fn drop(&mut self) {
        if let Some(file) = &self.servers {
            let _closing_unlocks_too = file.unlock();
        }
    }
}

/// A file with one of its names.
pub struct Located {
    pub inode: Inode,
    pub folder: File,
    pub name: Arc<[u8]>,
}

pub struct Tree {
    pub roots: Roots,
    pub top: File,
    /// Files that have lost their last name, by id. Empty for a host folder, which is another file system.
    pub orphans: File,
    pub inodes: Inodes,
    pub ledger: Ledger,
    pub dirty: Mutex<DirtyLog>,
    pub(super) places: Mutex<Places>,
    /// Held during a search.
    pub(super) searching: Mutex<()>,
    anchors: Mutex<HashMap<FileId, Weak<Mutex<File>>>>,
    names: Mutex<()>,
    contents: [Mutex<()>; STRIPES],
}

impl Tree {
    pub fn open(roots: Roots, limits: Limits) -> io::Result<Self> {
        let top = match &roots.host_folder {
            Some(folder) => beneath::open(folder, ".", OFlags::DIRECTORY)?,
            // Every user of a guest can write to a new volume. The folder above keeps the host's users out.
            None => beneath::ensure_folder(&roots.own, "files", Mode::from_raw_mode(0o777))?,
        };
        Ok(Self {
            orphans: beneath::ensure_folder(&roots.own, ORPHANS, Mode::RWXU)?,
            inodes: Inodes::new(&roots, &top)?,
            ledger: Ledger::open(&roots.own, &top, limits)?,
            roots,
            top,
            dirty: Mutex::default(),
            places: Mutex::default(),
            searching: Mutex::default(),
            anchors: Mutex::default(),
            names: Mutex::default(),
            contents: std::array::from_fn(|_| Mutex::default()),
        })
    }

    pub fn is_host_folder(&self) -> bool {
        self.roots.host_folder.is_some()
    }

    /// True if only this server changes the files.
    pub fn is_exclusive(&self) -> bool {
        !self.is_host_folder() && !self.roots.is_shared
    }

    /// Must be held to change names or records.
    pub fn lock_names(&self) -> io::Result<Guard<'_>> {
        let mut guard = Guard {
            servers: None,
            _threads: self.names.lock(),
        };
        if self.roots.is_shared {
            let file = beneath::open(&self.roots.own, "names", OFlags::RDWR | OFlags::CREATE)?;
            guard.servers.insert(file).lock()?;
        }
        Ok(guard)
    }

    /// Must be held to change the content of a file. Refreshes `inode`, which must be open for writing if the volume is
    /// shared. Take it after [`Self::lock_names`].
    pub fn lock_content(&self, inode: &mut Inode) -> io::Result<Guard<'_>> {
        let mut guard = Guard {
            servers: None,
            _threads: self.contents[inode.id as usize % STRIPES].lock(),
        };
        if self.roots.is_shared {
            guard.servers.insert(inode.file.try_clone()?).lock()?;
        }
        inode.refresh()?;
        Ok(guard)
    }

    /// Opens a name, and remembers where its file is.
    pub fn lookup(&self, folder: &Inode, name: Name<'_>) -> io::Result<Inode> {
        let inode = self.inodes.open(&folder.file, name, Access::Inspect)?;
        self.places
            .lock()
            .remember(inode.id, folder.id, name.bytes());
        Ok(inode)
    }

    /// Opens a file if that needs no search.
    pub fn open_known(&self, id: FileId, access: Access) -> io::Result<Option<Inode>> {
        if id == ROOT {
            let top = beneath::open(&self.top, ".", OFlags::DIRECTORY)?;
            return self.inodes.examine(top).map(Some);
        }

        let paths = self.places.lock().paths(id);
        for path in paths {
            let inode = if_present(self.open_path(&path, access))?;
            if let Some(inode) = inode.filter(|inode| inode.id == id) {
                if access == Access::Write {
                    self.replace_anchor(&inode)?;
                }
                return Ok(Some(inode));
            }
        }

        match self.anchor_of(id) {
            Some(anchor) => self.inodes.examine(anchor.lock().try_clone()?).map(Some),
            None => self.open_orphan(&numbered(id), access),
        }
    }

    pub fn open_orphan(&self, name: &str, access: Access) -> io::Result<Option<Inode>> {
        let orphan = if_present(self.inodes.open(
            &self.orphans,
            Name::new(name.as_bytes())?,
            access,
        ))?;
        Ok(orphan.map(|inode| Inode {
            is_orphan: true,
            ..inode
        }))
    }

    /// Opens a file if it is still where it was seen.
    pub fn locate(&self, id: FileId, access: Access) -> io::Result<Option<Located>> {
        let paths = self.places.lock().paths(id);
        for path in paths {
            let located = if_present(self.follow(&path, access))?;
            if let Some(located) = located.filter(|located| located.inode.id == id) {
                return Ok(Some(located));
            }
        }
        Ok(None)
    }

    /// Like [`Self::follow`], but usually opens the file with one system call.
    fn open_path(&self, path: &[impl AsRef<[u8]>], access: Access) -> io::Result<Inode> {
        // Only a host folder can contain real FIFOs and devices, which must not be opened.
        if !self.is_host_folder() {
            let names: Vec<&[u8]> = path.iter().map(AsRef::as_ref).collect();
            // This fails for a symbolic link, and for a very long path.
            if let Ok(file) = beneath::open(&self.top, names.join(&b'/'), access.flags()) {
                return self.inodes.examine(file);
            }
        }
        Ok(self.follow(path, access)?.inode)
    }

    fn follow(&self, path: &[impl AsRef<[u8]>], access: Access) -> io::Result<Located> {
        let (name, folders) = path.split_last().ok_or(io::ErrorKind::InvalidInput)?;
        let folder = beneath::descend(&self.top, folders)?;
        let inode = self
            .inodes
            .open(&folder, Name::new(name.as_ref())?, access)?;
        Ok(Located {
            inode,
            folder,
            name: name.as_ref().into(),
        })
    }

    /// Whether a client's path, such as `a/b`, leads to a file. If it does, the file needs no search afterwards.
    pub fn leads_to(&self, path: &[u8], id: FileId) -> io::Result<bool> {
        let names: Vec<&[u8]> = path.split(|byte| *byte == b'/').collect();
        names
            .iter()
            .try_for_each(|name| Name::new(name).map(drop))?;
        let inode = if_accessible(self.open_path(&names, Access::Inspect))?;
        if inode.is_none_or(|inode| inode.id != id) {
            return Ok(false);
        }

        let known = self.places.lock().paths(id);
        if !known.iter().any(|known| known.join(&b'/') == path) {
            let top = self.inodes.examine(self.top.try_clone()?)?;
            if_accessible(
                names
                    .iter()
                    .try_fold(top, |folder, name| self.lookup(&folder, Name::new(name)?)),
            )?;
        }
        Ok(true)
    }

    /// Drops all that is known of a deleted file.
    pub fn forget(&self, inode: &Inode) -> io::Result<()> {
        self.places.lock().set_missing(inode.id, DELETED_FOR);
        self.inodes.records.remove(self.inodes.slot(inode))
    }

    /// Keeps a file of a host folder within reach for as long as the result lives.
    pub fn anchor(&self, inode: Inode) -> Option<Anchor> {
        if !self.is_host_folder() || inode.is_folder() {
            return None;
        }
        let mut anchors = self.anchors.lock();
        if anchors.len() == anchors.capacity() {
            anchors.retain(|_, anchor| anchor.strong_count() > 0);
        }

        let entry = anchors.entry(inode.id).or_default();
        let anchor = entry
            .upgrade()
            .unwrap_or_else(|| Arc::new(Mutex::new(inode.file)));
        *entry = Arc::downgrade(&anchor);
        Some(anchor)
    }

    pub fn anchor_of(&self, id: FileId) -> Option<Anchor> {
        self.anchors.lock().get(&id)?.upgrade()
    }

    pub fn anchors(&self) -> Vec<Anchor> {
        self.anchors
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }

    /// An anchor becomes writable only on demand, because the host cannot execute a file that is open for writing.
    fn replace_anchor(&self, writable: &Inode) -> io::Result<()> {
        if let Some(anchor) = self.anchor_of(writable.id) {
            *anchor.lock() = writable.file.try_clone()?;
        }
        Ok(())
    }
}
