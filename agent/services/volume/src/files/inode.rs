//! Opens a file of the host, and gives it the id and the attributes that guests see.

use std::{
    fs::File,
    io,
    time::{Duration, SystemTime},
};

use guest::volume::{Attributes, FileId, ROOT, Time};
use os::sys::file_handle;
use rustix::{
    fs::{
        AtFlags, FileType, Mode, OFlags, Statx, StatxFlags, StatxTimestamp, Timespec, Timestamps,
        UTIME_OMIT, chownat, fchmod, fstatfs, statx, utimensat,
    },
    io::Errno,
    process::geteuid,
};
use serde::{Deserialize, Serialize};

use super::records::{self, Record, Records, Slot};
use crate::disk::{
    beneath::{self, Name, errno},
    roots::Roots,
    state_file::{StateFile, unique_number},
};

pub const PERMISSIONS: u32 = 0o7777;
/// The version of all that a volume's folder contains.
const VERSION: u32 = 1;
/// How long changes may get the same time, with this host's clock.
const FINE_TICK: Duration = Duration::from_millis(50);
/// The same with whole seconds, or with the clock of a file server.
const COARSE_TICK: Duration = Duration::from_secs(3);

/// What the first server of a folder has decided for all later ones.
#[derive(Default, Serialize, Deserialize)]
pub struct Format {
    pub version: u32,
    /// Keeps the keys of this folder apart from the ids that came from another one.
    pub salt: u64,
    pub uses_attributes: bool,
    pub uses_handles: bool,
}

impl Format {
    fn establish(own: &File, top: &File) -> io::Result<Self> {
        let mut file = StateFile::lock(own, "format")?;
        let stored: Self = file.read()?;
        match stored.version {
            0 => {}
            VERSION => return Ok(stored),
            _ => {
                return Err(io::Error::other(
                    "a newer release has written this volume; upgrade this node",
                ));
            }
        }

        // The handles of FUSE differ between mounts.
        let is_fuse = fstatfs(top)?.f_type == libc::FUSE_SUPER_MAGIC;
        let format = Self {
            version: VERSION,
            salt: unique_number()?,
            uses_attributes: records::has_attributes(top),
            uses_handles: !is_fuse && file_handle::of(top).is_ok(),
        };
        file.write(&format)?;
        file.sync()?;
        own.sync_all()?;
        Ok(format)
    }
}

/// What a file is opened for.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Access {
    /// Like `Read`, but also succeeds for a file that the server may not read.
    Inspect,
    Read,
    Write,
}

impl Access {
    /// The flags for a regular file. They are harmless if a host program has put a FIFO in its place.
    pub fn flags(self) -> OFlags {
        let mode = match self {
            Self::Inspect | Self::Read => OFlags::RDONLY,
            Self::Write => OFlags::RDWR,
        };
        mode | OFlags::NONBLOCK | OFlags::NOCTTY
    }
}

/// A file that is open for one request.
pub struct Inode {
    pub file: File,
    pub id: FileId,
    pub stat: Statx,
    pub record: Record,
    /// False if `record` only repeats the real attributes, and is stored nowhere.
    pub has_stored_record: bool,
    /// Identifies the file on this file system, and is not used again.
    pub key: u64,
    /// True if it has no name that guests see.
    pub is_orphan: bool,
}

impl Inode {
    /// The type on the host. The special files of guests are empty regular files there.
    pub fn host_type(&self) -> FileType {
        type_of(&self.stat)
    }

    pub fn is_folder(&self) -> bool {
        self.host_type() == FileType::Directory
    }

    pub fn require_regular(&self) -> io::Result<()> {
        match FileType::from_raw_mode(self.record.mode) {
            FileType::RegularFile => Ok(()),
            FileType::Directory => Err(Errno::ISDIR.into()),
            _ => Err(Errno::INVAL.into()),
        }
    }

    /// Reads the size, the links and the times again.
    pub fn refresh(&mut self) -> io::Result<()> {
        self.stat = stat(&self.file, b"")?;
        Ok(())
    }

    pub fn set_times(&self, atime: Option<Time>, mtime: Option<Time>) -> io::Result<()> {
        let times = Timestamps {
            last_access: timespec(atime),
            last_modification: timespec(mtime),
        };
        Ok(utimensat(&self.file, "", &times, ITSELF)?)
    }

    /// Replaces the times that a change has just set by those of the client. The file keeps the server's times if that
    /// fails, as it does for another user's file in a host folder.
    pub fn date(&mut self, atime: Option<Time>, mtime: Option<Time>) {
        if atime.or(mtime).is_some() {
            let _has_changed_anyway = self.set_times(atime, mtime).and_then(|()| self.refresh());
        }
    }

    /// Sets the time of the last change to now.
    pub fn touch(&self) -> io::Result<()> {
        Ok(chownat(&self.file, "", None, None, ITSELF)?)
    }
}

const ITSELF: AtFlags = AtFlags::EMPTY_PATH.union(AtFlags::SYMLINK_NOFOLLOW);

/// Examines a name in a folder, or with an empty name the file itself. Bypasses the cache of a network file system.
pub fn stat(base: &File, name: &[u8]) -> io::Result<Statx> {
    let fields = StatxFlags::BASIC_STATS | StatxFlags::BTIME;
    Ok(statx(
        base,
        name,
        ITSELF | AtFlags::STATX_FORCE_SYNC,
        fields,
    )?)
}

pub fn type_of(stat: &Statx) -> FileType {
    FileType::from_raw_mode(stat.stx_mode.into())
}

/// The time since the last change.
pub fn age_of(stat: &Statx) -> Duration {
    let ctime = stat.stx_ctime;
    let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    now.saturating_sub(Duration::new(ctime.tv_sec.max(0) as u64, ctime.tv_nsec))
}

fn timespec(time: Option<Time>) -> Timespec {
    match time {
        Some(time) => Timespec {
            tv_sec: time.seconds,
            tv_nsec: time.nanoseconds.into(),
        },
        None => Timespec {
            tv_sec: 0,
            tv_nsec: UTIME_OMIT,
        },
    }
}

fn time(stamp: StatxTimestamp) -> Time {
    Time {
        seconds: stamp.tv_sec,
        nanoseconds: stamp.tv_nsec,
    }
}

/// The real permissions for a guest's `mode`. They have no set-id bits, and never lock the server out.
pub fn host_mode(mode: u32) -> Mode {
    Mode::from_raw_mode(match FileType::from_raw_mode(mode) {
        FileType::Directory => mode & 0o1777 | 0o700,
        _ => mode & 0o777 | 0o600,
    })
}

/// The inodes of one volume.
pub struct Inodes {
    pub records: Records,
    format: Format,
    root_key: u64,
    /// The server's user, which guests see as root. `None` in a host folder, whose owners they see as they are.
    hidden_user: Option<u32>,
    has_own_clock: bool,
}

impl Inodes {
    pub fn new(roots: &Roots, top: &File) -> io::Result<Self> {
        let is_own = roots.host_folder.is_none();
        let mut inodes = Self {
            records: Records::open(&roots.own)?,
            format: Format::establish(&roots.own, top)?,
            root_key: 0,
            hidden_user: is_own.then(|| geteuid().as_raw()),
            has_own_clock: is_own && !roots.is_shared,
        };
        inodes.root_key = inodes.key(top, &stat(top, b"")?)?;
        Ok(inodes)
    }

    pub fn open(&self, folder: &File, name: Name<'_>, access: Access) -> io::Result<Inode> {
        let name = name.bytes();
        let flags = match type_of(&stat(folder, name)?) {
            FileType::RegularFile => access.flags(),
            FileType::Directory => Access::Read.flags(),
            _ => OFlags::PATH,
        };

        let file = match beneath::open(folder, name, flags) {
            Err(error)
                if access == Access::Inspect
                    && matches!(errno(&error), Errno::ACCESS | Errno::LOOP) =>
            {
                beneath::open(folder, name, OFlags::PATH)
            }
            other => other,
        };
        self.examine(file?)
    }

    pub fn examine(&self, file: File) -> io::Result<Inode> {
        let stat = stat(&file, b"")?;
        let key = self.key(&file, &stat)?;
        let mut inode = Inode {
            file,
            id: ROOT,
            stat,
            record: Record::default(),
            has_stored_record: false,
            key,
            is_orphan: false,
        };

        self.load(&mut inode)?;
        if key != self.root_key {
            inode.id = key ^ inode.record.id_mask;
        }
        Ok(inode)
    }

    fn key(&self, file: &File, stat: &Statx) -> io::Result<u64> {
        let mut hasher = blake3::Hasher::new();
        hasher.update(&self.format.salt.to_le_bytes());
        hasher.update(&stat.stx_ino.to_le_bytes());
        if self.format.uses_handles {
            hasher.update(&file_handle::of(file)?);
        } else {
            hasher.update(&stat.stx_btime.tv_sec.to_le_bytes());
            hasher.update(&stat.stx_btime.tv_nsec.to_le_bytes());
        }

        let mut bytes = [0; 8];
        bytes.copy_from_slice(&hasher.finalize().as_bytes()[..8]);
        // Some programs keep inode numbers as signed integers.
        Ok((u64::from_le_bytes(bytes) >> 1).max(ROOT + 1))
    }

    pub fn slot<'a>(&self, inode: &'a Inode) -> Slot<'a> {
        match inode.host_type() {
            FileType::RegularFile | FileType::Directory if self.format.uses_attributes => {
                Slot::Attribute(&inode.file)
            }
            _ => Slot::Link { key: inode.key },
        }
    }

    /// What guests see of a file without a record.
    fn implied(&self, stat: &Statx) -> Record {
        let mode = u32::from(stat.stx_mode);
        let mut record = Record {
            mode,
            host_mode: mode & PERMISSIONS,
            ..Record::default()
        };
        if self.hidden_user != Some(stat.stx_uid) {
            record.uid = stat.stx_uid;
            record.gid = stat.stx_gid;
        }
        record
    }

    /// Reads the inode's record.
    pub fn load(&self, inode: &mut Inode) -> io::Result<()> {
        let real = self.implied(&inode.stat);
        let stored = self.records.read(self.slot(inode))?;
        inode.has_stored_record = stored.is_some();
        let stored = stored.unwrap_or(real);

        let is_placeholder = inode.host_type() == FileType::RegularFile && is_special(stored.mode);
        let kind = if is_placeholder {
            stored.mode
        } else {
            real.mode
        };
        let permissions = if stored.host_mode == real.host_mode {
            stored.mode
        } else {
            real.mode
        };
        inode.record = Record {
            mode: kind & libc::S_IFMT | permissions & PERMISSIONS,
            host_mode: real.host_mode,
            ..stored
        };
        Ok(())
    }

    /// Changes the inode's record, and its real permissions to match. Sets `record.host_mode` itself.
    pub fn store(&self, inode: &mut Inode, mut record: Record) -> io::Result<()> {
        record.host_mode = inode.record.host_mode;
        if record == inode.record {
            return Ok(());
        }

        // The top's real permissions decide which users of the host reach the files.
        let mode = host_mode(record.mode);
        let has_mode = inode.id != ROOT && inode.host_type() != FileType::Symlink;
        if has_mode && mode.bits() != record.host_mode & !libc::S_ISGID {
            // A file that the server may not read is not open.
            fchmod(&inode.file, mode).map_err(|error| {
                if error == Errno::BADF {
                    Errno::PERM
                } else {
                    error
                }
            })?;
            record.host_mode = mode.bits();
        }

        let real = Record {
            mode: u32::from(inode.stat.stx_mode) & libc::S_IFMT | record.host_mode,
            host_mode: record.host_mode,
            ..self.implied(&inode.stat)
        };
        if inode.has_stored_record || record != real {
            self.records.write(self.slot(inode), record)?;
            inode.has_stored_record = true;
        }
        inode.record = record;
        inode.refresh()
    }

    pub fn attributes(&self, inode: &Inode) -> Attributes {
        let Inode { stat, record, .. } = inode;
        let is_fine = self.has_own_clock && stat.stx_ctime.tv_nsec != 0;
        Attributes {
            id: inode.id,
            mode: record.mode,
            links: stat.stx_nlink.saturating_sub(inode.is_orphan.into()),
            uid: record.uid,
            gid: record.gid,
            device: record.device,
            size: stat.stx_size,
            blocks: stat.stx_blocks,
            atime: time(stat.stx_atime),
            mtime: time(stat.stx_mtime),
            ctime: time(stat.stx_ctime),
            is_settled: age_of(stat) > if is_fine { FINE_TICK } else { COARSE_TICK },
        }
    }
}

fn is_special(mode: u32) -> bool {
    matches!(
        mode & libc::S_IFMT,
        libc::S_IFIFO | libc::S_IFSOCK | libc::S_IFCHR | libc::S_IFBLK
    )
}
