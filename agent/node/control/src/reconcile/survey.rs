//! Takes the inventory of this node's disk. Everything here blocks.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
    time::SystemTime,
};

use domain::{
    Evictable, EvictionGround, Holding, ImageId, Millis, NodeId, Owned as _, Retained, Retention,
    Snapshot, State, Volume,
};
use proto::v1::SpaceKind;
use qemu::names::DiskLayerName;
use storage::{
    files::FileSet,
    snapshots::{Integrity, files_of},
    transfer::FileName,
};
use vms::{vm_name, volumes};

use super::sweep::records;
use crate::{
    node::Node,
    space::inventory::{FileIndex, Inventory, Item, Removal},
};

/// Longest time for which a lease keeps the caches that were used under it. No build on a node takes longer.
const LONGEST_BUILD: Millis = 4 * 3_600_000;
/// How much the cluster time may differ between two nodes.
const CLOCK_ERROR: Millis = 1_000;
/// Deepest level of folders that is measured. Workers and QEMU could nest theirs without end.
const MAX_DEPTH: u32 = 8;

/// What is known of the copies on other nodes.
#[derive(Debug, Clone, Default)]
pub struct OtherCopies {
    pub online: BTreeSet<NodeId>,
    /// Copies that the state lists, but whose nodes have not confirmed them.
    pub missing: BTreeSet<(NodeId, Holding)>,
    /// Copies that the state lists in the bucket, but that the bucket has not confirmed.
    pub missing_in_bucket: BTreeSet<Holding>,
    /// True if the bucket does not answer, or has another owner.
    pub is_bucket_failing: bool,
}

impl OtherCopies {
    pub fn by_heartbeats(node: &Node) -> Self {
        Self {
            online: node.cluster.heartbeats.online().unwrap_or_default(),
            ..Self::default()
        }
    }

    fn has(&self, node: NodeId, object: Holding) -> bool {
        self.online.contains(&node) && !self.missing.contains(&(node, object))
    }
}

/// Lists the objects on this node with their files.
pub fn survey(node: &Node, state: &State, others: &OtherCopies) -> io::Result<Inventory> {
    let mut survey = Survey {
        node,
        state,
        others,
        retention: Retention::of(state, node.cluster.here()),
        files: BTreeMap::new(),
        items: Vec::new(),
    };
    survey.add_images();
    survey.add_snapshots();
    survey.add_vms()?;
    survey.add_starters();
    survey.add_uploads();

    let mut sizes = vec![0; survey.files.len()];
    for (path, file) in &survey.files {
        sizes[*file] = allocated(path)?;
    }

    let mut inventory = Inventory {
        items: survey.items,
        sizes,
    };
    for volume in state.volumes_to_move(node.cluster.here()) {
        add_volume(&mut inventory, volume);
        if let Some(deleted) = node.volumes.servers.slots.deleted_files(volume.id) {
            add_deleted_files(&mut inventory, volume, deleted);
        }
    }
    Ok(inventory)
}

/// A volume counts as one file of its reported size. It may have millions.
fn add_volume(inventory: &mut Inventory, volume: &Volume) {
    inventory.items.push(Item {
        kind: SpaceKind::Volume,
        name: volume.name.clone(),
        owner: volume.ownership.owner.clone(),
        files: BTreeSet::from([inventory.sizes.len()]),
        used_at: volume.created_at,
        removal: Err(Retained::LastCopy),
    });
    inventory.sizes.push(volume.used_bytes);
}

fn add_deleted_files(inventory: &mut Inventory, volume: &Volume, deleted: volumes::DeletedFiles) {
    inventory.items.push(Item {
        kind: SpaceKind::DeletedFiles,
        name: volume.name.clone(),
        owner: volume.ownership.owner.clone(),
        files: BTreeSet::from([inventory.sizes.len()]),
        used_at: deleted.since,
        removal: Ok(Removal::DeletedFiles(volume.id)),
    });
    inventory.sizes.push(deleted.bytes);
}

struct Survey<'a> {
    node: &'a Node,
    state: &'a State,
    others: &'a OtherCopies,
    retention: Retention<'a>,
    files: BTreeMap<PathBuf, FileIndex>,
    items: Vec<Item>,
}

impl Survey<'_> {
    fn add_images(&mut self) {
        let state = self.state;
        let lasting = state
            .snapshots
            .values()
            .filter(|snapshot| !snapshot.is_build_cache());
        let lasting: BTreeSet<ImageId> = lasting
            .flat_map(|snapshot| snapshot.spec.images())
            .collect();

        for image in state.images.values() {
            if !self.retention.keeps_files_of(image) {
                continue;
            }
            let object = Holding::Image(image.id);
            let evictable = if image.nodes.contains(&self.node.cluster.here()) {
                self.retention
                    .of_image(image, |node| self.others.has(node, object))
            } else {
                Err(Retained::Incomplete)
            };

            let is_cache = image.is_build_cache() && !lasting.contains(&image.id);
            let used_at = self
                .node
                .space
                .use_times
                .get(object)
                .unwrap_or(image.created_at);
            let files = self.named(image.blobs().map(|blob| FileName::Image(blob.sha256)));
            self.items.push(Item {
                kind: if is_cache {
                    SpaceKind::BuildCache
                } else {
                    SpaceKind::Image
                },
                name: image.name.clone(),
                owner: image.ownership.owner.clone(),
                files,
                used_at,
                removal: self.removal(object, evictable, &image.ownership.owner, used_at),
            });
        }
    }

    fn add_snapshots(&mut self) {
        let state = self.state;
        let here = self.node.cluster.here();
        for snapshot in state
            .snapshots
            .values()
            .filter(|one| one.nodes.contains(&here))
        {
            let object = Holding::Snapshot(snapshot.id);
            let evictable = self
                .retention
                .of_snapshot(snapshot, |node| self.others.has(node, object));
            let name = snapshot.name.as_ref().or(snapshot.template.tags.first());

            let used_at = self
                .node
                .space
                .use_times
                .get(object)
                .unwrap_or(snapshot.created_at);
            let files = self.named(snapshot.content.iter().flat_map(files_of));
            self.items.push(Item {
                kind: kind_of(snapshot),
                name: name.cloned().unwrap_or_else(|| snapshot.shown_name()),
                owner: snapshot.ownership.owner.clone(),
                files,
                used_at,
                removal: self.removal(object, evictable, &snapshot.ownership.owner, used_at),
            });
        }
    }

    /// Leaves out the images of VMs: these are kept as a whole.
    fn add_vms(&mut self) -> io::Result<()> {
        let state = self.state;
        let engine = self.node.vms.engine();
        let records = records(engine).map_err(io::Error::other)?;

        for vm in state.vms.of(self.node.cluster.here()) {
            let mut set = FileSet::default();
            match records.get(&vm.id.to_string()) {
                // The record and its files go with the VM's snapshot.
                _ if state.rests_in_bucket(vm) => {}
                Some(record) => set.add_record(record),
                None => set.add_layers(vm.disk.as_deref().unwrap_or_default()),
            }
            let mut files = self.listed(&set);
            files.insert(self.file(engine.layout.vm(&vm_name(vm.id)).path().to_owned()));

            self.items.push(Item {
                kind: SpaceKind::Vm,
                name: vm.name.clone(),
                owner: vm.ownership.owner.clone(),
                files,
                used_at: vm.created_at,
                removal: Err(Retained::Vm),
            });
        }
        Ok(())
    }

    fn add_starters(&mut self) {
        for starter in self.node.starters.list() {
            let files = self.listed(&starter.files);
            self.items.push(Item {
                kind: SpaceKind::Starter,
                name: format!(
                    "{}cpu-{}",
                    starter.cpus,
                    units::show_size(starter.memory_bytes)
                ),
                owner: starter.owner,
                files,
                used_at: self.cluster_time(starter.last_used),
                removal: Ok(Removal::Starter(starter.key)),
            });
        }
    }

    fn add_uploads(&mut self) {
        for upload in self.node.builds.workers.files.uploads() {
            let used_at = self.cluster_time(upload.used_at);
            let files = BTreeSet::from([self.file(upload.path.clone())]);
            self.items.push(Item {
                kind: SpaceKind::BuildCache,
                name: format!("upload-{:.12}", upload.name),
                removal: self
                    .check_no_build(&upload.owner, used_at)
                    .map(|()| Removal::Upload(upload.path)),
                owner: upload.owner,
                files,
                used_at,
            });
        }
    }

    fn removal(
        &self,
        object: Holding,
        evictable: Result<Evictable, Retained>,
        owner: &str,
        used_at: Millis,
    ) -> Result<Removal, Retained> {
        let evictable = evictable?;
        if matches!(evictable.ground, EvictionGround::BuildCache(_)) {
            self.check_no_build(owner, used_at)?;
        }
        if evictable.ground == EvictionGround::InBucket
            && (self.others.is_bucket_failing || self.others.missing_in_bucket.contains(&object))
        {
            return Err(Retained::BucketUnconfirmed);
        }
        Ok(Removal::Replicated(object, evictable))
    }

    /// A build relies on the caches that it has found, even while no VM uses them. The cluster sees only its lease.
    fn check_no_build(&self, owner: &str, used_at: Millis) -> Result<(), Retained> {
        let is_recent = used_at.saturating_add(LONGEST_BUILD) > self.node.cluster.now();
        let mut leases = self.state.leases.values();
        if is_recent
            && leases.any(|lease| lease.owner == owner && lease.created_at <= used_at + CLOCK_ERROR)
        {
            return Err(Retained::Build);
        }
        Ok(())
    }

    /// Converts a past time of the host's clock.
    fn cluster_time(&self, time: SystemTime) -> Millis {
        self.node
            .cluster
            .now()
            .saturating_sub(units::millis(time.elapsed().unwrap_or_default()))
    }

    fn named(&mut self, names: impl Iterator<Item = FileName>) -> BTreeSet<FileIndex> {
        let layout = &self.node.vms.engine().layout;
        names.map(|name| self.file(name.path(layout))).collect()
    }

    fn listed(&mut self, set: &FileSet) -> BTreeSet<FileIndex> {
        let layout = &self.node.vms.engine().layout;
        let bases = set.bases.iter().map(|name| layout.bases().join(name));
        let streams = set.streams.iter().map(|name| layout.streams().join(name));
        let layers = set
            .layers
            .iter()
            .map(|name| layout.layer(&DiskLayerName(name.clone())));
        bases
            .chain(streams)
            .chain(layers)
            .map(|path| self.file(path))
            .collect()
    }

    fn file(&mut self, path: PathBuf) -> FileIndex {
        let next = self.files.len();
        *self.files.entry(path).or_insert(next)
    }
}

fn kind_of(snapshot: &Snapshot) -> SpaceKind {
    if snapshot.is_build_cache() {
        SpaceKind::BuildCache
    } else if snapshot.template.build.is_some() || !snapshot.template.tags.is_empty() {
        SpaceKind::Template
    } else {
        SpaceKind::Snapshot
    }
}

/// True if this node could send all files of an object from its disk.
pub fn has_whole_copy(node: &Node, state: &State, object: Holding) -> bool {
    let layout = &node.vms.engine().layout;
    match object {
        Holding::Image(id) => state
            .images
            .get(&id)
            .is_some_and(|image| image.blobs().all(|blob| node.storage.is_ready(image, blob))),
        Holding::Snapshot(id) => {
            let content = state
                .snapshots
                .get(&id)
                .and_then(|found| found.content.as_ref());
            content.is_some_and(|content| {
                node.storage.snapshots.inspect(content) == Integrity::Good
                    && files_of(content).all(|file| {
                        file.path(layout)
                            .symlink_metadata()
                            .is_ok_and(|file| file.is_file())
                    })
            })
        }
    }
}

/// The allocated bytes of the whole data directory.
pub fn data_bytes(node: &Node) -> io::Result<u64> {
    let state = node.cluster.state();
    let mut bytes = state
        .volumes_to_move(node.cluster.here())
        .map(|volume| volume.used_bytes)
        .sum();
    for entry in fs::read_dir(node.vms.engine().layout.root())? {
        let entry = entry?;
        // The page server only shows files of other folders.
        if entry.file_name() != "arriving" && entry.file_name() != volumes::FOLDER {
            bytes += allocated(&entry.path())?;
        }
    }
    Ok(bytes)
}

/// The allocated bytes of a file or a folder. Links are not followed.
fn allocated(path: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    let mut pending = vec![(path.to_owned(), 0)];
    while let Some((path, depth)) = pending.pop() {
        let file = match path.symlink_metadata() {
            Err(error)
                if matches!(
                    error.kind(),
                    io::ErrorKind::NotFound | io::ErrorKind::NotADirectory
                ) =>
            {
                continue;
            }
            found => found?,
        };
        bytes += file.blocks() * 512;

        if file.is_dir() && depth < MAX_DEPTH {
            // The folder may be deleted at any time.
            let entries = fs::read_dir(path).into_iter().flatten().flatten();
            pending.extend(entries.map(|entry| (entry.path(), depth + 1)));
        }
    }
    Ok(bytes)
}
