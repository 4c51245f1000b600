//! The replies to a VM's latest changes, in a ring of slots in a file. They make a repeated change happen once.

use std::{
    fs::{File, TryLockError},
    io,
    os::unix::fs::FileExt as _,
    thread,
    time::{Duration, Instant},
};

use guest::volume::{MAX_UNANSWERED, Reply};
use prost::Message as _;
use rustix::{fs::OFlags, io::Errno};

use crate::{
    disk::beneath,
    files::{content::read_at, inode::stat},
};

/// Holds any reply to a change. It divides a page, so a kill cannot tear a slot.
const SLOT_BYTES: usize = 512;
const RING_BYTES: usize = MAX_UNANSWERED * SLOT_BYTES;
/// How long the VM's previous server may take to finish its requests.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Only one connection at a time has the replies of a session, among all servers.
pub struct Replies {
    file: File,
    /// The request in each slot.
    ids: [u64; MAX_UNANSWERED],
    newest: usize,
}

impl Replies {
    pub fn open(folder: &File, name: &str) -> io::Result<Self> {
        let file = beneath::open(folder, name, OFlags::RDWR | OFlags::CREATE)?;
        let started = Instant::now();
        loop {
            match file.try_lock() {
                Err(TryLockError::WouldBlock) if started.elapsed() < HANDOVER_TIMEOUT => {
                    thread::sleep(POLL_INTERVAL)
                }
                other => break other?,
            }
        }

        let mut ids = [0; MAX_UNANSWERED];
        let slots = read_at(&file, 0, RING_BYTES)?;
        for (id, slot) in ids.iter_mut().zip(slots.chunks(SLOT_BYTES)) {
            *id = Reply::decode_length_delimited(slot)?.id;
        }
        let newest = (0..MAX_UNANSWERED)
            .max_by_key(|slot| ids[*slot])
            .unwrap_or(0);

        // Takes the space now, so that a guest can delete files when the disk is full. NFS 4.1 has no `fallocate`.
        // A guest can read without this space, and `put` reports its lack.
        let _may_be_full =
            file.write_all_at(&vec![0; RING_BYTES - slots.len()], slots.len() as u64);
        Ok(Self { file, ids, newest })
    }

    /// False once any server has ended the session.
    pub fn exists(&self) -> bool {
        stat(&self.file, b"").is_ok_and(|stat| stat.stx_nlink > 0)
    }

    pub fn clear(&mut self) -> io::Result<()> {
        // A truncation would give up the space.
        if self.ids[self.newest] != 0 {
            let length = RING_BYTES.min(stat(&self.file, b"")?.stx_size as usize);
            self.file.write_all_at(&vec![0; length], 0)?;
            self.ids.fill(0);
        }
        Ok(())
    }

    /// Returns `None` for a new request. Fails for one that is too old to be remembered.
    pub fn get(&self, id: u64) -> io::Result<Option<Reply>> {
        if id > self.ids[self.newest] {
            return Ok(None);
        }
        let slot = self
            .ids
            .iter()
            .position(|known| *known == id && id != 0)
            .ok_or(Errno::IO)?;
        let bytes = read_at(&self.file, (slot * SLOT_BYTES) as u64, SLOT_BYTES)?;
        let reply = Reply::decode_length_delimited(bytes.as_slice())?;
        Ok(Some(Reply {
            is_leased: false,
            ..reply
        }))
    }

    /// Stores the reply to a new request, or replaces that to the newest one.
    pub fn put(&mut self, reply: &Reply) -> io::Result<()> {
        let is_new = self.ids[self.newest] != reply.id;
        let slot = (self.newest + usize::from(is_new)) % MAX_UNANSWERED;
        self.file.write_all_at(
            &reply.encode_length_delimited_to_vec(),
            (slot * SLOT_BYTES) as u64,
        )?;
        self.ids[slot] = reply.id;
        self.newest = slot;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ring_has_its_full_size_from_the_start_and_after_clearing() {
        let temporary = tempfile::tempdir().unwrap();
        let folder = File::open(temporary.path()).unwrap();
        let mut replies = Replies::open(&folder, "a").unwrap();
        assert_eq!(replies.file.metadata().unwrap().len(), RING_BYTES as u64);

        replies
            .put(&Reply {
                id: 1,
                ..Reply::default()
            })
            .unwrap();
        replies.clear().unwrap();
        assert_eq!(replies.file.metadata().unwrap().len(), RING_BYTES as u64);
        drop(replies);
        assert!(
            Replies::open(&folder, "a")
                .unwrap()
                .get(1)
                .unwrap()
                .is_none()
        );
    }
}
