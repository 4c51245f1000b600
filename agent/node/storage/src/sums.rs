//! Remembers the checksums of files.

use std::{collections::BTreeMap, sync::Arc};

use os::sizing::Sizing;
use parking_lot::Mutex;
use qemu::{checksum::PageSums, names::BaseName};

/// Page checksums that are kept for each CPU of the host: those of 8 GiB, in 8 MiB.
const SUMS_PER_CPU: usize = 2 << 20;
/// Files that are kept for each CPU. A VM with a long history has 32.
const FILES_PER_CPU: usize = 128;
/// A smaller host keeps as much as one with this many CPUs.
const MIN_CPUS: usize = 4;

/// The page checksums of the files of memory that were used last. With them, a snapshot's checksums cost only the
/// reading of its new layer.
#[derive(Debug, Default)]
pub(super) struct KnownSums(Mutex<Cache>);

#[derive(Debug, Default)]
struct Cache {
    files: BTreeMap<BaseName, Entry>,
    /// The checksums in all entries.
    sums: usize,
    /// Counts the uses of entries.
    clock: u64,
}

#[derive(Debug)]
struct Entry {
    sums: Arc<PageSums>,
    used_at: u64,
}

impl KnownSums {
    /// Returns the checksums of a file, which then counts as used last.
    pub(super) fn get(&self, name: &BaseName) -> Option<Arc<PageSums>> {
        let mut cache = self.0.lock();
        let now = cache.tick();
        let entry = cache.files.get_mut(name)?;
        entry.used_at = now;
        Some(Arc::clone(&entry.sums))
    }

    pub(super) fn forget(&self, name: &BaseName) {
        self.0.lock().remove(name);
    }

    pub(super) fn put(&self, name: &BaseName, sums: Arc<PageSums>) {
        let mut cache = self.0.lock();
        cache.remove(name);
        while cache.is_full()
            && let Some(oldest) = cache.least_recently_used()
        {
            cache.remove(&oldest);
        }

        let used_at = cache.tick();
        cache.sums += sums.count();
        cache.files.insert(name.clone(), Entry { sums, used_at });
    }
}

impl Cache {
    fn tick(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    fn is_full(&self) -> bool {
        let cpus = Sizing::here().processors.max(MIN_CPUS);
        self.sums > cpus * SUMS_PER_CPU || self.files.len() >= cpus * FILES_PER_CPU
    }

    fn least_recently_used(&self) -> Option<BaseName> {
        let (name, _) = self.files.iter().min_by_key(|(_, entry)| entry.used_at)?;
        Some(name.clone())
    }

    fn remove(&mut self, name: &BaseName) {
        if let Some(entry) = self.files.remove(name) {
            self.sums -= entry.sums.count();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_base_in_use_outlasts_any_number_of_layers() {
        let name = |number: usize| BaseName(number.to_string());
        let capacity = Sizing::here().processors.max(MIN_CPUS) * FILES_PER_CPU;

        let known = KnownSums::default();
        for number in 0..=capacity {
            known.put(&name(number), Arc::default());
            assert!(known.get(&name(0)).is_some());
        }
        assert!(known.get(&name(1)).is_none());
        assert!(known.get(&name(2)).is_some());
    }
}
