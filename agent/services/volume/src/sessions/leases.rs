//! The promises of [`guest::volume::Reply::is_leased`]: which folders contain only the names of one client.

use std::{collections::HashMap, time::Instant};

use guest::volume::{FileId, LEASE};

const MAX_FOLDERS: usize = 16_384;

struct Lease {
    /// The epoch of the folder's creator, until another client adds a name.
    holder: Option<u64>,
    until: Instant,
}

#[derive(Default)]
pub struct Leases(HashMap<FileId, Lease>);

impl Leases {
    /// Notes a new folder. No other client may have added a name to it yet.
    pub fn add(&mut self, folder: FileId, epoch: u64) {
        let now = Instant::now();
        if self.0.len() >= MAX_FOLDERS {
            self.0.retain(|_, lease| lease.until > now);
        }
        self.0.insert(
            folder,
            Lease {
                holder: Some(epoch),
                until: now,
            },
        );
    }

    /// Returns whether the client has the lease, from now on.
    pub fn renew(&mut self, folder: FileId, epoch: u64) -> bool {
        let lease = self
            .0
            .get_mut(&folder)
            .filter(|lease| lease.holder == Some(epoch));
        lease
            .map(|lease| lease.until = Instant::now() + LEASE)
            .is_some()
    }

    /// Notes that a client has added a name. If another one had the lease, returns its end.
    pub fn revoke(&mut self, folder: FileId, epoch: u64) -> Option<Instant> {
        let lease = self
            .0
            .get_mut(&folder)
            .filter(|lease| lease.holder != Some(epoch))?;
        lease.holder = None;
        Some(lease.until)
    }
}
