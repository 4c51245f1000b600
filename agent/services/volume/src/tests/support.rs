//! A volume in a temporary folder, and a client with one method for each request.

use std::{
    env,
    fs::{self, File},
    path::PathBuf,
    sync::atomic::{AtomicU64, AtomicUsize, Ordering},
};

use guest::volume::*;
use rustix::io::Errno;
use tempfile::TempDir;

use crate::{
    connection::{Connection, Response},
    control::{Backing, Identity, Incarnation, Limits, Settings},
    disk::state_file::StateFile,
    files::inode::Format,
    volume::Volume,
};

pub const FILE: u32 = libc::S_IFREG | 0o644;
pub const FOLDER: u32 = libc::S_IFDIR | 0o755;
pub const LIMIT: u64 = 16 << 20;

pub struct Site {
    pub scratch: TempDir,
    pub settings: Settings,
    /// The top of the volume on the host.
    pub files: PathBuf,
    /// The volume's folder as each host sees it. New servers take turns.
    folders: Vec<PathBuf>,
    servers: AtomicUsize,
}

impl Site {
    pub fn local() -> Self {
        Self::in_mounts(&[env::temp_dir()], Backing::Local)
    }

    /// `FP_TEST_MOUNTS` can list several mounts of one network file system, separated by colons.
    pub fn shared() -> Self {
        let mounts = match env::var_os("FP_TEST_MOUNTS") {
            Some(list) => env::split_paths(&list).collect(),
            None => vec![env::temp_dir()],
        };
        Self::in_mounts(&mounts, Backing::Shared)
    }

    fn in_mounts(mounts: &[PathBuf], backing: Backing) -> Self {
        let scratch = tempfile::tempdir_in(&mounts[0]).unwrap();
        let folder = scratch.path().join("volume");
        fs::create_dir(&folder).unwrap();

        let below_mount = folder.strip_prefix(&mounts[0]).unwrap();
        let limits = Limits {
            size: Some(LIMIT),
            reserve: 0,
        };
        Self {
            files: folder.join("files"),
            folders: mounts.iter().map(|mount| mount.join(below_mount)).collect(),
            servers: AtomicUsize::new(0),
            settings: Settings {
                folder,
                backing,
                user: 61_234,
                limits,
            },
            scratch,
        }
    }

    /// As on NFS 4.1.
    pub fn without_extended_attributes() -> Self {
        let site = Self::shared();
        site.serve();

        let mut file =
            StateFile::lock(&File::open(&site.settings.folder).unwrap(), "format").unwrap();
        file.write(&Format {
            uses_attributes: false,
            ..file.read().unwrap()
        })
        .unwrap();
        site
    }

    pub fn host_folder() -> Self {
        let mut site = Self::local();
        site.files = site.scratch.path().canonicalize().unwrap().join("offered");
        fs::create_dir(&site.files).unwrap();
        site.settings.backing = Backing::HostFolder(site.files.clone());
        site
    }

    pub fn of_each_kind() -> [Self; 4] {
        [
            Self::local(),
            Self::shared(),
            Self::without_extended_attributes(),
            Self::host_folder(),
        ]
    }

    /// A new server, which knows only what is in the folder.
    pub fn serve(&self) -> Volume {
        let host = self.servers.fetch_add(1, Ordering::Relaxed) % self.folders.len();
        let settings = Settings {
            folder: self.folders[host].clone(),
            ..self.settings.clone()
        };
        Volume::unconfined(&settings).unwrap()
    }
}

pub fn vm(name: &str) -> Incarnation {
    Incarnation {
        vm: name.into(),
        number: 1,
    }
}

pub fn request(file: FileId, operation: Operation) -> Request {
    static NEXT_ID: AtomicU64 = AtomicU64::new(1);
    Request {
        id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
        file,
        operation: Some(operation),
        ..Request::default()
    }
}

pub fn creation(name: &str, mode: u32) -> Create {
    Create {
        name: name.into(),
        mode,
        uid: 1000,
        gid: 100,
        ..Create::default()
    }
}

pub fn range(kind: LockKind, start: u64, end: u64) -> Lock {
    Lock {
        kind: kind.into(),
        start,
        end,
        ..Lock::default()
    }
}

pub fn whole(kind: LockKind) -> Lock {
    Lock {
        is_flock: true,
        ..range(kind, 0, END_OF_FILE)
    }
}

pub struct Guest<'a>(pub Connection<'a>);

impl<'a> Guest<'a> {
    pub fn new(volume: &'a Volume, name: &str) -> Self {
        Self(Connection::start(volume, &Identity::Vm(vm(name)), false, Hello::default()).unwrap())
    }

    pub fn send(
        &mut self,
        file: FileId,
        operation: Operation,
        data: &[u8],
    ) -> Result<Response, Errno> {
        let response = self.0.answer(&request(file, operation), data);
        match response.reply.errno {
            0 => Ok(response),
            errno => Err(Errno::from_raw_os_error(errno)),
        }
    }

    pub fn call(&mut self, file: FileId, operation: Operation) -> Result<Reply, Errno> {
        Ok(self.send(file, operation, &[])?.reply)
    }

    pub fn create(&mut self, folder: FileId, name: &str, mode: u32) -> Result<FileId, Errno> {
        Ok(self
            .call(folder, Operation::Create(creation(name, mode)))?
            .attributes
            .unwrap()
            .id)
    }

    pub fn symlink(&mut self, name: &str, target: &str) -> FileId {
        let create = Create {
            target: target.into(),
            ..creation(name, libc::S_IFLNK)
        };
        self.call(ROOT, Operation::Create(create))
            .unwrap()
            .attributes
            .unwrap()
            .id
    }

    pub fn lookup(&mut self, folder: FileId, name: &str) -> Result<FileId, Errno> {
        Ok(self
            .call(folder, Operation::Lookup(name.into()))?
            .attributes
            .unwrap()
            .id)
    }

    pub fn stat(&mut self, file: FileId) -> Result<Attributes, Errno> {
        Ok(self
            .call(file, Operation::GetAttributes(()))?
            .attributes
            .unwrap())
    }

    pub fn open(&mut self, file: FileId) {
        self.call(file, Operation::Open(())).unwrap();
    }

    pub fn read(&mut self, file: FileId) -> Result<Vec<u8>, Errno> {
        Ok(self
            .send(
                file,
                Operation::Read(Read {
                    offset: 0,
                    length: 1 << 20,
                }),
                &[],
            )?
            .data)
    }

    pub fn write(&mut self, file: FileId, offset: Option<u64>, data: &[u8]) -> Result<(), Errno> {
        self.send(file, Operation::Write(Write { offset }), data)
            .map(drop)
    }

    pub fn truncate(&mut self, file: FileId, size: u64) -> Result<(), Errno> {
        self.call(
            file,
            Operation::SetAttributes(SetAttributes {
                size: Some(size),
                ..SetAttributes::default()
            }),
        )
        .map(drop)
    }

    pub fn link(&mut self, folder: FileId, name: &str, source: FileId) -> Result<(), Errno> {
        self.call(
            folder,
            Operation::Link(Link {
                name: name.into(),
                source,
            }),
        )
        .map(drop)
    }

    pub fn unlink(&mut self, folder: FileId, name: &str) -> Result<(), Errno> {
        self.call(folder, Operation::Unlink(name.into())).map(drop)
    }

    pub fn remove_folder(&mut self, parent: FileId, name: &str) -> Result<(), Errno> {
        self.call(parent, Operation::RemoveFolder(name.into()))
            .map(drop)
    }

    pub fn rename(
        &mut self,
        old: (FileId, &str),
        new: (FileId, &str),
        flags: u32,
    ) -> Result<(), Errno> {
        let rename = Rename {
            name: old.1.into(),
            new_folder: new.0,
            new_name: new.1.into(),
            flags,
        };
        self.call(old.0, Operation::Rename(rename)).map(drop)
    }

    pub fn lock(&mut self, file: FileId, lock: Lock) -> Result<(), Errno> {
        self.call(file, Operation::Lock(lock)).map(drop)
    }

    pub fn list(&mut self, folder: FileId) -> Vec<Entry> {
        let mut entries: Vec<Entry> = Vec::new();
        loop {
            let after = entries
                .last()
                .map(|entry| entry.name.clone())
                .unwrap_or_default();
            let reply = self.call(folder, Operation::List(List { after })).unwrap();
            entries.extend(reply.entries);
            if reply.is_last {
                return entries;
            }
        }
    }
}
