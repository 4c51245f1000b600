//! The storage of a node's Raft log, in memory. It outlives agents, and forgets what was not synced when the power fails.

use std::{collections::BTreeMap, ops::Range, sync::Arc};

use bytes::Bytes;
use parking_lot::Mutex;
use raft::log::{Key, LogBackend, LogError};

#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Device>>);

#[derive(Default)]
struct Device {
    written: Contents,
    synced: Contents,
    /// The lowest index at which a record was added or cut off since the last sync.
    changed_from: Option<u64>,
    mark: Vec<u8>,
}

#[derive(Clone, Default)]
struct Contents {
    records: BTreeMap<u64, Bytes>,
    values: BTreeMap<u8, Vec<u8>>,
}

impl Device {
    fn note_change(&mut self, index: u64) {
        self.changed_from = Some(self.changed_from.map_or(index, |from| from.min(index)));
    }

    /// Copies only what has changed, because a log is long.
    fn sync(&mut self) {
        let Self {
            written, synced, ..
        } = self;
        if let Some(from) = self.changed_from.take() {
            synced.records.split_off(&from);
            let changed = written.records.range(from..);
            synced
                .records
                .extend(changed.map(|(index, record)| (*index, record.clone())));
        }

        let first = written.records.keys().next().copied().unwrap_or(u64::MAX);
        synced.records = synced.records.split_off(&first);
        synced.values.clone_from(&written.values);
    }
}

impl Log {
    pub fn lose_power(&self) {
        let mut device = self.0.lock();
        device.written = device.synced.clone();
    }
}

impl LogBackend for Log {
    fn allows_own_threads(&self) -> bool {
        false
    }

    fn append(&self, records: &[(u64, Bytes)]) -> Result<(), LogError> {
        let mut device = self.0.lock();
        for (index, record) in records {
            device.note_change(*index);
            device.written.records.insert(*index, record.clone());
        }
        Ok(())
    }

    fn read(&self, range: Range<u64>, max_bytes: usize) -> Result<Vec<(u64, Bytes)>, LogError> {
        let mut found = Vec::new();
        let mut bytes = 0;
        for (index, record) in self.0.lock().written.records.range(range.start..) {
            if *index >= range.end || (bytes >= max_bytes && !found.is_empty()) {
                break;
            }
            bytes += record.len();
            found.push((*index, record.clone()));
        }
        Ok(found)
    }

    fn truncate(&self, from: u64) -> Result<(), LogError> {
        let mut device = self.0.lock();
        device.note_change(from);
        device.written.records.split_off(&from);
        Ok(())
    }

    fn remove_upto(&self, index: u64, _limit: usize) -> Result<bool, LogError> {
        let records = &mut self.0.lock().written.records;
        *records = records.split_off(&(index + 1));
        Ok(false)
    }

    fn put(&self, key: Key, value: &[u8]) -> Result<(), LogError> {
        let mut device = self.0.lock();
        device.written.values.insert(key as u8, value.to_vec());
        Ok(())
    }

    fn get(&self, key: Key) -> Result<Option<Vec<u8>>, LogError> {
        Ok(self.0.lock().written.values.get(&(key as u8)).cloned())
    }

    fn flush(&self) -> Result<(), LogError> {
        Ok(())
    }

    fn sync(&self) -> Result<(), LogError> {
        self.0.lock().sync();
        Ok(())
    }

    fn mark(&self, value: &[u8]) -> Result<(), LogError> {
        self.0.lock().mark = value.to_vec();
        Ok(())
    }

    fn marked(&self) -> Result<Vec<u8>, LogError> {
        Ok(self.0.lock().mark.clone())
    }
}
