//! Running totals of each owner's snapshots: their disk space, and their checkpoints by VM. Every step needs these, so
//! it must not visit all snapshots. [`crate::Snapshots`] keeps them up to date.

use std::{cmp::Reverse, sync::Arc};

use crate::{holders::HeldFile, ids::VmId, model::Snapshot, shared_map::SharedMap};

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct SnapshotUsage {
    owners: SharedMap<String, Arc<OwnerUsage>>,
    /// The number of checkpoints that all VMs keep.
    pub(crate) checkpoints: i64,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct OwnerUsage {
    /// All streams, and the largest part of each file.
    bytes: i128,
    /// How many snapshots need this many bytes of a file.
    parts: SharedMap<(HeldFile, Reverse<u64>), i64>,
    checkpoints: SharedMap<VmId, i64>,
}

impl SnapshotUsage {
    pub(crate) fn bytes_of(&self, owner: &str) -> u64 {
        let bytes = self.owners.get(owner).map_or(0, |usage| usage.bytes);
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }

    /// The VMs that keep checkpoints, each after their number. Without `owner`, those of all owners.
    pub(crate) fn checkpoints_by_vm(
        &self,
        owner: Option<&str>,
    ) -> impl Iterator<Item = (i64, VmId)> {
        self.owners
            .iter()
            .filter(move |(name, _)| owner.is_none_or(|owner| owner == *name))
            .flat_map(|(_, usage)| usage.checkpoints.iter().map(|(vm, count)| (*count, *vm)))
    }

    /// Counts `new` in place of `old`, which must be as it was counted.
    pub(crate) fn replace(&mut self, old: Option<&Snapshot>, new: Option<&Snapshot>) {
        if let Some((old, new)) = old.zip(new)
            && old.is_kept_checkpoint() == new.is_kept_checkpoint()
            && old.stored() == new.stored()
        {
            return;
        }
        if let Some(old) = old {
            self.count(old, -1);
        }
        if let Some(new) = new {
            self.count(new, 1);
        }
    }

    fn count(&mut self, snapshot: &Snapshot, sign: i64) {
        let owner = &snapshot.ownership.owner;
        let mut usage = Arc::unwrap_or_clone(self.owners.remove(owner).unwrap_or_default());

        if snapshot.is_kept_checkpoint() {
            self.checkpoints += sign;
            add(&mut usage.checkpoints, snapshot.vm.vm, sign);
        }
        if let Some(content) = snapshot.stored() {
            usage.bytes += i128::from(sign) * i128::from(content.stream_bytes);
            for (file, bytes) in content.sized_files() {
                usage.count_part(file, bytes, sign);
            }
        }

        if !usage.parts.is_empty() || !usage.checkpoints.is_empty() {
            self.owners.insert(owner.clone(), Arc::new(usage));
        }
    }
}

impl OwnerUsage {
    fn count_part(&mut self, file: HeldFile, bytes: u64, sign: i64) {
        let part = (file, Reverse(bytes));
        // Neighbouring checkpoints need mostly the same parts, so the largest one rarely changes.
        if let Some(count) = self.parts.get_mut(&part)
            && *count + sign > 0
        {
            *count += sign;
            return;
        }

        self.bytes -= self.largest_part(file);
        add(&mut self.parts, part, sign);
        self.bytes += self.largest_part(file);
    }

    fn largest_part(&self, file: HeldFile) -> i128 {
        let mut parts = self
            .parts
            .range((file, Reverse(u64::MAX))..=(file, Reverse(0)));
        parts
            .next()
            .map_or(0, |((_, Reverse(bytes)), _)| (*bytes).into())
    }
}

/// Changes a count. Counts of zero have no entry.
fn add<K: Ord + Clone>(counts: &mut SharedMap<K, i64>, key: K, change: i64) {
    match counts.get(&key).copied().unwrap_or_default() + change {
        0 => counts.remove(&key),
        count => counts.insert(key, count),
    };
}
