//! Keeps a volume within its size limit, and the host's disk above its reserve.
//!
//! A name costs one block. A file costs its length, with its holes, so that no later write within it can pass the limit.

use std::{fs::File, io};

use guest::volume::Space;
use parking_lot::Mutex;
use rustix::{
    fs::{FileType, Statx, fstatvfs},
    io::Errno,
};
use serde::{Deserialize, Serialize};

use super::inode::type_of;
use crate::{control::Limits, disk::state_file::StateFile};

pub const BLOCK: u64 = 4096;
pub const FILE_NAME: &str = "usage";
/// How much a server uses before it tells the others, and before it looks at the host's disk again.
const BATCH: u64 = 1 << 20;
/// One in so many inodes of the host's file system stays free.
const INODE_RESERVE: u64 = 100;

pub fn length_cost(length: u64) -> u64 {
    length.div_ceil(BLOCK).saturating_mul(BLOCK)
}

/// What a file costs besides its names.
pub fn content_cost(stat: &Statx) -> u64 {
    match type_of(stat) {
        FileType::RegularFile => length_cost(stat.stx_size),
        // On ext4, a folder keeps its blocks when its entries are deleted.
        FileType::Directory => (stat.stx_blocks * 512).saturating_sub(BLOCK),
        _ => 0,
    }
}

/// The part that all servers share.
#[derive(Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Balance {
    pub used: u64,
    /// Rises when a server reports changes.
    pub revision: u64,
    /// The revision at which the last count began.
    pub counted: Option<u64>,
}

impl Balance {
    pub fn is_verified(&self) -> bool {
        self.counted == Some(self.revision)
    }
}

#[derive(Default)]
struct Account {
    limits: Limits,
    shared: Balance,
    /// The change of the usage that is not yet in `shared`. `None` if nothing has happened.
    unreported: Option<i128>,
    /// Bytes that can be written without another look at the host's disk.
    headroom: u64,
}

impl Account {
    fn used(&self) -> u64 {
        let used = i128::from(self.shared.used) + self.unreported.unwrap_or(0);
        used.clamp(0, u64::MAX.into()) as u64
    }

    fn has_room(&self, bytes: u64) -> bool {
        self.limits
            .size
            .is_none_or(|size| bytes <= size.saturating_sub(self.used()))
    }
}

pub struct Ledger {
    own: File,
    top: File,
    account: Mutex<Account>,
}

impl Ledger {
    pub fn open(own: &File, top: &File, limits: Limits) -> io::Result<Self> {
        let shared = StateFile::lock(own, FILE_NAME)?.read()?;
        Ok(Self {
            own: own.try_clone()?,
            top: top.try_clone()?,
            account: Mutex::new(Account {
                limits,
                shared,
                ..Account::default()
            }),
        })
    }

    pub fn limits(&self) -> Limits {
        self.account.lock().limits
    }

    pub fn set_limits(&self, limits: Limits) {
        let mut account = self.account.lock();
        account.limits = limits;
        account.headroom = 0;
    }

    pub fn is_exceeded(&self) -> bool {
        let account = self.account.lock();
        account
            .limits
            .size
            .is_some_and(|size| account.used() > size)
    }

    /// Adds `bytes` to the usage, or fails with `ENOSPC`.
    pub fn charge(&self, bytes: u64) -> io::Result<()> {
        if bytes == 0 {
            return Ok(());
        }
        let mut account = self.account.lock();
        let unreported = account.unreported.unwrap_or(0) + i128::from(bytes);
        // The first change is reported at once, so that a server that follows a killed one counts again.
        if unreported <= BATCH.into() && account.has_room(bytes) && !account.shared.is_verified() {
            account.unreported = Some(unreported);
            return Ok(());
        }

        let mut file = self.report(&mut account)?;
        if !account.has_room(bytes) {
            return Err(Errno::NOSPC.into());
        }
        account.shared.used = account.shared.used.saturating_add(bytes);
        account.shared.revision += 1;
        file.write(&account.shared)
    }

    /// Notes that something that cost `before` now costs `after`, whatever the limit.
    pub fn adjust(&self, before: u64, after: u64) {
        *self.account.lock().unreported.get_or_insert(0) += i128::from(after) - i128::from(before);
    }

    /// Fails with `ENOSPC` if `bytes` more would take from the reserve of the host's disk.
    pub fn claim_disk(&self, bytes: u64) -> io::Result<()> {
        let mut account = self.account.lock();
        if account.headroom < bytes {
            let free = self.free_disk(account.limits)?;
            account.headroom = free.min(bytes.saturating_add(BATCH));
        }
        account.headroom = account.headroom.checked_sub(bytes).ok_or(Errno::NOSPC)?;
        Ok(())
    }

    /// False if the host's disk is the reason, or one of the reasons, why a change with `bytes` of data has no room.
    pub fn has_disk_for(&self, bytes: u64) -> io::Result<bool> {
        Ok(self.free_disk(self.limits())? >= bytes.max(BLOCK))
    }

    fn free_disk(&self, limits: Limits) -> io::Result<u64> {
        let host = self.host_space(limits)?;
        Ok(if host.free_files == 0 {
            0
        } else {
            host.free_bytes
        })
    }

    /// Exchanges changes with the other servers.
    pub fn balance(&self) -> io::Result<Balance> {
        let mut account = self.account.lock();
        self.report(&mut account)?;
        Ok(account.shared)
    }

    /// Takes the result of a count that began at `revision`. A count during changes can only raise the usage, because
    /// renames can hide files from it.
    pub fn correct(&self, revision: u64, counted: u64) -> io::Result<()> {
        let mut account = self.account.lock();
        let mut file = self.report(&mut account)?;

        let shared = &mut account.shared;
        if shared.revision == revision || counted > shared.used {
            shared.used = counted;
        }
        shared.counted = Some(revision);
        file.write(shared)
    }

    fn report(&self, account: &mut Account) -> io::Result<StateFile> {
        let mut file = StateFile::lock(&self.own, FILE_NAME)?;
        account.shared = file.read()?;
        if account.unreported.is_some() {
            let balance = Balance {
                used: account.used(),
                revision: account.shared.revision + 1,
                ..account.shared
            };
            file.write(&balance)?;
            account.shared = balance;
            account.unreported = None;
        }
        Ok(file)
    }

    /// What guests are told if `used` bytes are in use.
    pub fn space(&self, used: u64) -> io::Result<Space> {
        let limits = self.limits();
        let host = self.host_space(limits)?;
        let Some(size) = limits.size else {
            return Ok(host);
        };

        let free_bytes = size.saturating_sub(used).min(host.free_bytes);
        Ok(Space {
            total_bytes: size,
            free_bytes,
            total_files: size / BLOCK,
            free_files: (free_bytes / BLOCK).min(host.free_files),
        })
    }

    fn host_space(&self, limits: Limits) -> io::Result<Space> {
        let host = fstatvfs(&self.top)?;
        let total_bytes = host.f_blocks.saturating_mul(host.f_frsize);
        let free_bytes = host
            .f_bavail
            .saturating_mul(host.f_frsize)
            .saturating_sub(limits.reserve);
        let (total_files, free_files) = match host.f_files {
            // Such a file system has no fixed number of inodes.
            0 => (total_bytes / BLOCK, free_bytes / BLOCK),
            files => (files, host.f_ffree.saturating_sub(files / INODE_RESERVE)),
        };
        Ok(Space {
            total_bytes,
            free_bytes,
            total_files,
            free_files,
        })
    }
}
