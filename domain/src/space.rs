//! The disk space of snapshots: what each one added, what deleting it would free, and what an owner's snapshots use.
//! All figures are for one copy. Used by the API and by quotas.
//!
//! The parts that snapshots need of a common memory file are nested along a history. So a file takes as much space as
//! the largest part that anybody needs.

use std::collections::BTreeMap;

use crate::model::{Content, FileId, FileUse, Snapshot, SnapshotFiles, State};

/// A file that snapshots and VMs can share. The files of one capture have the same id.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum SharedFile {
    Memory(FileId),
    Disk(FileId),
}

/// A file, and the bytes that are needed of it.
type Part = (SharedFile, u64);

fn memory_part(part: FileUse) -> Part {
    (SharedFile::Memory(part.file), part.bytes)
}

fn disk_part(part: FileUse) -> Part {
    (SharedFile::Disk(part.file), part.bytes)
}

/// Disk layers whose sizes are not known. They count as needed, but take no space.
fn unsized_layers(layers: &[FileId]) -> impl Iterator<Item = Part> {
    layers.iter().map(|file| (SharedFile::Disk(*file), 0))
}

impl SnapshotFiles {
    fn parts(&self) -> impl Iterator<Item = Part> {
        let memory = self.memory.iter().copied().map(memory_part);
        memory.chain(self.disk.iter().copied().map(disk_part))
    }
}

impl Content {
    /// Bytes that the capture added to the disk of its node.
    pub fn added_bytes(&self) -> u64 {
        if !self.is_flat() {
            return self.files.added_bytes;
        }
        let base = if self.report.new_base {
            self.base_bytes
        } else {
            0
        };
        total([base, self.stream_bytes, self.layer_bytes])
    }

    /// The parts that the snapshot needs, apart from its stream. A flat snapshot knows only the size of the disk layer
    /// that it added.
    fn parts(&self) -> impl Iterator<Item = Part> {
        let flat = self.is_flat().then(|| {
            let base = memory_part(FileUse {
                file: self.base,
                bytes: self.base_bytes,
            });
            let mut layers = unsized_layers(&self.layers);
            let newest = layers.next().map(|(file, _)| (file, self.layer_bytes));
            [base].into_iter().chain(newest).chain(layers)
        });
        flat.into_iter().flatten().chain(self.files.parts())
    }
}

/// What snapshots and VMs need of one file.
#[derive(Debug, Default)]
struct Demand {
    users: usize,
    largest: u64,
    second_largest: u64,
}

impl Demand {
    fn add(&mut self, bytes: u64) {
        self.users += 1;
        self.second_largest = self.second_largest.max(self.largest.min(bytes));
        self.largest = self.largest.max(bytes);
    }
}

/// Says what deleting a snapshot would free. Creating it visits all snapshots and VMs, so create one for a whole list.
#[derive(Debug)]
pub struct SnapshotSpace {
    demands: BTreeMap<SharedFile, Demand>,
}

impl SnapshotSpace {
    /// Finds out who needs the files of `snapshots`, which must be in `state`.
    pub fn of<'a>(state: &State, snapshots: impl IntoIterator<Item = &'a Snapshot>) -> Self {
        let contents = snapshots.into_iter().filter_map(Snapshot::stored);
        let mut demands = BTreeMap::<SharedFile, Demand>::new();
        for (file, _) in contents.flat_map(Content::parts) {
            demands.entry(file).or_default();
        }
        let mut space = Self { demands };

        // A flat capture is not recorded in its VM, but the VM builds on its files as well.
        let mut newest_flat = BTreeMap::new();
        for snapshot in state.snapshots.values() {
            let Some(content) = snapshot.stored() else {
                continue;
            };
            content.parts().for_each(|part| space.add_demand(part));
            if content.is_flat() {
                newest_flat.insert(snapshot.vm.vm, content);
            }
        }
        for vm in state.vms.values() {
            match (vm.builds_on(), newest_flat.get(&vm.id)) {
                (Some(last), _) => last.files.parts().for_each(|part| space.add_demand(part)),
                (None, Some(flat)) if vm.last_capture.is_none() => {
                    flat.parts().for_each(|part| space.add_demand(part))
                }
                (None, _) => {}
            }
            unsized_layers(vm.disk.as_deref().unwrap_or_default())
                .for_each(|part| space.add_demand(part));
        }
        space
    }

    /// Counts one more use of a file, if it is among the measured files.
    fn add_demand(&mut self, (file, bytes): Part) {
        if let Some(demand) = self.demands.get_mut(&file) {
            demand.add(bytes);
        }
    }

    /// Bytes that deleting only this snapshot would free. The snapshot must be one of those given to [`Self::of`].
    pub fn freed_by(&self, snapshot: &Snapshot) -> u64 {
        let Some(content) = snapshot.stored() else {
            return 0;
        };
        let freed = content.parts().filter_map(|(file, bytes)| {
            let demand = self.demands.get(&file)?;
            match file {
                SharedFile::Memory(_) => bytes.checked_sub(demand.second_largest),
                SharedFile::Disk(_) => (demand.users == 1).then_some(bytes),
            }
        });
        total(freed).saturating_add(content.stream_bytes)
    }
}

impl State {
    /// Bytes that an owner's snapshots take together.
    pub fn snapshot_bytes_of(&self, owner: &str) -> u64 {
        self.snapshots.usage().bytes_of(owner)
    }
}

/// Bytes that these snapshots take together.
pub(crate) fn bytes_of<'a>(snapshots: impl Iterator<Item = &'a Snapshot>) -> u64 {
    let mut streams = 0u64;
    let mut largest = BTreeMap::<SharedFile, u64>::new();
    let mut previous: &[FileUse] = &[];
    for content in snapshots.filter_map(Snapshot::stored) {
        streams = streams.saturating_add(content.stream_bytes);

        // Neighbouring checkpoints mostly use the same parts of dozens of memory files.
        let memory = &content.files.memory;
        let counted = memory
            .iter()
            .zip(previous)
            .take_while(|(own, other)| own.file == other.file && own.bytes <= other.bytes)
            .count();
        previous = memory;

        for (file, bytes) in content.parts().skip(counted) {
            let known = largest.entry(file).or_default();
            *known = bytes.max(*known);
        }
    }
    total(largest.into_values()).saturating_add(streams)
}

fn total(sizes: impl IntoIterator<Item = u64>) -> u64 {
    sizes.into_iter().fold(0, u64::saturating_add)
}
