//! Remembers the checksums of files.

use std::{collections::VecDeque, sync::Arc};

use parking_lot::{Mutex, MutexGuard};
use qemu::{checksum::PageSums, names::BaseName};

/// The page checksums of the files of memory that were used last, the oldest first. With them, a snapshot's checksums
/// cost only the reading of its new layer.
#[derive(Debug, Default)]
pub(super) struct KnownSums(Mutex<VecDeque<(BaseName, Arc<PageSums>)>>);

impl KnownSums {
    fn all(&self) -> MutexGuard<'_, VecDeque<(BaseName, Arc<PageSums>)>> {
        self.0.lock()
    }

    /// Returns the checksums of a file, which then counts as used last.
    pub(super) fn get(&self, name: &BaseName) -> Option<Arc<PageSums>> {
        let mut all = self.all();
        let found = all.iter().position(|(known, _)| known == name)?;
        let entry = all.remove(found)?;
        all.push_back(entry.clone());
        Some(entry.1)
    }

    pub(super) fn forget(&self, name: &BaseName) {
        self.all().retain(|(known, _)| known != name);
    }

    pub(super) fn put(&self, name: &BaseName, sums: Arc<PageSums>) {
        let mut all = self.all();
        let mut count: usize = all.iter().map(|(_, sums)| sums.count()).sum();
        while (count > KEPT_SUMS || all.len() >= KEPT_FILES)
            && let Some((_, oldest)) = all.pop_front()
        {
            count -= oldest.count();
        }
        all.push_back((name.clone(), sums));
    }
}

/// Number of page checksums that are kept: those of 32 GiB, in 32 MiB.
const KEPT_SUMS: usize = 8 << 20;
/// Number of files whose checksums are kept. Each suspension adds one.
const KEPT_FILES: usize = 256;
