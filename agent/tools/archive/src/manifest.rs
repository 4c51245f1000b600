//! The description of an exported snapshot. It has no field for rights: ports, policies, devices and volumes never travel.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::Range,
};

use formats::{
    memory_map::{MemoryMap, PageSource},
    page_set::PageSet,
    sizes,
};
use portable::PAGE;
use serde::{Deserialize, Serialize};

use crate::{errors::BadArchive, part};

/// Limit for the JSON of a manifest, bytes. It is enough for 700 GiB of data.
pub const MAX_BYTES: usize = 32 << 20;
/// Number of bits of a [`Key`].
pub const KEY_BITS: u32 = 40;
/// Number of parts that a segment covers.
pub const SEGMENT_PARTS: u32 = 32;
const MAX_FILE: u64 = 8 << 40;
const MAX_MEMORY: u64 = 4 << 40;
const MAX_STREAM: u64 = 1 << 30;
const MAX_EXTENTS: usize = 1 << 16;
const MAX_DISK_LAYERS: usize = 64;
const MAX_IMAGE_LAYERS: usize = 24;
const MAX_FILES: usize = 400;

/// The names in [`Machine::devices`] on which other fields depend.
const CDROM: &str = "cdrom";
const MEMORY_SLOTS: &str = "memory-slots";

/// Names a file. A file keeps its key in all clusters, so that a receiver can find the parts that it already has.
pub type Key = u64;

/// Names the parts of 64 MiB of a file. A registry stores each segment as one blob.
pub fn segment(file: Key, part: u32) -> String {
    format!("{file}-{}", part / SEGMENT_PARTS)
}

/// The oldest version of the format that can express a manifest. Readers of version 1 know no layers of images, and
/// those of version 2 no plain hardware.
pub fn version_of(json: &[u8]) -> u32 {
    #[derive(Deserialize)]
    struct ImageField {
        image: Image,
    }

    match serde_json::from_slice::<ImageField>(json) {
        Ok(field) if !field.image.hardware.is_empty() => 3,
        Ok(field) if field.image.is_layered() => 2,
        _ => 1,
    }
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Manifest {
    /// The snapshot's name. May be empty.
    pub name: String,
    pub machine: Machine,
    /// Its files are named by their keys.
    pub memory: MemoryMap,
    /// QEMU's migration stream, without a memory map.
    pub stream: Key,
    /// The layers of the disk, newest first.
    pub disk: Vec<Key>,
    pub image: Image,
    /// Application layers by their slots.
    pub layers: BTreeMap<u32, Key>,
    pub mounts: BTreeMap<String, Mount>,
    /// Where the guest had volumes. Calls at these paths fail in a fork that gets no other volume there.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub volume_paths: Vec<String>,
    /// The steps that led to the snapshot, newest first.
    pub history: Vec<Step>,
    pub files: BTreeMap<Key, FileEntry>,
    /// The stream of the snapshot whose parts are left out. Many snapshots may each have other pages of one file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Key>,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Machine {
    /// The processors of the virtual hardware.
    pub cpus: u32,
    /// Set for a VM with maxima.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resizable: Option<Resizable>,
    pub disk_bytes: u64,
    /// The VM's addition to the image's kernel command line.
    pub cmdline: String,
    /// The VM's number in its group.
    pub member: Option<u32>,
    pub kvm: bool,
    pub cpu_model: String,
    /// What the guest has under KVM. Without them, `processor` decides where it can continue.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub cpu_features: Vec<String>,
    pub processor: String,
    pub qemu_version: String,
    pub machine_type: String,
    pub devices: Vec<String>,
    /// Whether the guest's agent answered at the capture.
    pub agent_answers: bool,
}

/// The part of its virtual hardware that a guest with maxima had at the capture.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Resizable {
    pub cpus: u32,
    pub memory_bytes: u64,
    pub max_memory_bytes: u64,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    pub kernel: Option<Key>,
    pub initrd: Option<Key>,
    pub disk: Option<Key>,
    /// The qcow2 files below `disk`, lowest first. Equal files have the same key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub disk_layers: Vec<Key>,
    /// The size of a disk with layers. Its files may state a smaller one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disk_bytes: Option<u64>,
    pub cmdline: String,
    pub ready_line: Option<String>,
    pub boot_timeout_ms: u64,
    pub guest_agent: GuestAgent,
    /// Whether an image without a kernel boots with UEFI.
    pub uefi: bool,
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub hardware: BTreeSet<PlainHardware>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum PlainHardware {
    Sata,
    E1000e,
    UsbTablet,
    Vga,
    LocalTime,
    HyperV,
    /// The image's `disk` is a CD, which does not lie below the snapshot's disk.
    Cdrom,
}

impl Image {
    pub fn is_layered(&self) -> bool {
        !self.disk_layers.is_empty()
    }

    /// The files of the disk, each once.
    pub fn disk_files(&self) -> BTreeSet<Key> {
        self.disk_layers.iter().copied().chain(self.disk).collect()
    }
}

#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GuestAgent {
    ForkyPig,
    Qemu,
    None,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Mount {
    /// Lowest first.
    pub slots: Vec<u32>,
    pub read_only: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Step {
    pub name: String,
    pub author: String,
    pub message: String,
    /// The command line of a checkpoint, or empty. Absent in the archives of versions up to 0.6.0, which put it in `message`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<String>,
    pub time_ms: u64,
    pub added_bytes: u64,
}

#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct FileEntry {
    pub size: u64,
    /// The size of the pages in all parts.
    pub data_bytes: u64,
    /// Set for the files of the image and of application layers.
    pub sha256: Option<String>,
    /// The hashes of the parts that are not empty.
    pub parts: BTreeMap<u32, String>,
}

/// The pages that a snapshot uses of its files of memory. It uses all pages of its other files.
pub struct UsedPages(BTreeMap<Key, Vec<Range<u32>>>);

impl UsedPages {
    /// The used pages of a part, counted from its start.
    pub fn of(&self, file: Key, index: u32) -> Vec<Range<u32>> {
        let start = index * part::PAGES;
        let end = (index + 1) * part::PAGES;
        let Some(runs) = self.0.get(&file) else {
            return std::iter::once(0..part::PAGES).collect();
        };
        let within = runs[runs.partition_point(|run| run.end <= start)..]
            .iter()
            .take_while(|run| run.start < end);
        within
            .map(|run| run.start.max(start) - start..run.end.min(end) - start)
            .collect()
    }
}

impl Manifest {
    /// Reads a manifest. Each key in the result has an entry in `files`, and one purpose.
    pub fn parse(json: &[u8]) -> Result<Self, BadArchive> {
        let manifest: Self = serde_json::from_slice(json)
            .map_err(|error| BadArchive::Manifest(error.to_string()))?;
        manifest
            .check()
            .map_err(|problem| BadArchive::Manifest(problem.to_owned()))?;
        Ok(manifest)
    }

    fn check(&self) -> Result<(), &'static str> {
        self.check_counts()?;
        // The later checks rely on each named file being listed.
        self.check_files()?;
        self.check_memory()?;
        self.check_maxima()?;
        self.check_image()?;

        require(
            self.files[&self.stream].size <= MAX_STREAM,
            "its stream is too large",
        )?;
        require(
            self.machine.disk_bytes <= 8 * MAX_FILE,
            "its disk is too large",
        )?;
        require(
            self.disk.is_empty() || self.machine.disk_bytes > 0,
            "its disk has no size",
        )?;

        for mount in self.mounts.values() {
            let is_known = mount.slots.len() <= self.layers.len()
                && mount
                    .slots
                    .iter()
                    .all(|slot| self.layers.contains_key(slot));
            require(is_known, "a mount has an unknown layer")?;
        }
        Ok(())
    }

    /// Bounds the work of the other checks.
    fn check_counts(&self) -> Result<(), &'static str> {
        require(
            self.files.len() <= MAX_FILES && self.disk.len() <= MAX_DISK_LAYERS,
            "it has too many files",
        )?;
        require(
            self.image.disk_layers.len() <= MAX_IMAGE_LAYERS,
            "its image has too many layers",
        )?;
        require(
            self.layers.len() <= 32 && self.mounts.len() <= 32,
            "it has too many application layers",
        )?;
        require(
            self.memory_bytes() <= MAX_MEMORY && self.memory.extents().len() <= MAX_EXTENTS,
            "its memory is too large",
        )?;
        Ok(())
    }

    fn check_files(&self) -> Result<(), &'static str> {
        let count = self.memory.files().len();
        require(
            count > 0 && self.memory_files().count() == count,
            "its memory has no valid files",
        )?;

        let layers: BTreeSet<Key> = self.layers.values().copied().collect();
        let mut named: Vec<Key> = self
            .snapshot_files()
            .chain(self.image_files())
            .chain(layers)
            .collect();
        named.sort_unstable();
        require(
            named.iter().eq(self.files.keys()),
            "each file must be listed, and have one purpose",
        )?;

        for (key, file) in &self.files {
            require(
                key >> KEY_BITS == 0 && file.size <= MAX_FILE,
                "a file or its key is too large",
            )?;
            require(
                file.parts
                    .keys()
                    .all(|index| u64::from(*index) * part::BYTES < file.size),
                "a part is outside its file",
            )?;
            require(
                file.data_bytes <= file.parts.len() as u64 * part::BYTES,
                "a file has more data than parts",
            )?;
        }
        Ok(())
    }

    fn check_image(&self) -> Result<(), &'static str> {
        let image = &self.image;
        let mut devices = self.machine.devices.iter();
        let has_drive = devices.any(|device| device == CDROM);
        require(
            has_drive == image.hardware.contains(&PlainHardware::Cdrom)
                && !(has_drive && image.is_layered()),
            "it needs both a CD in one file and a drive for it, or neither",
        )?;

        if !image.is_layered() {
            return require(
                image.disk_bytes.is_none(),
                "its image has a size, but no layers",
            );
        }

        require(image.disk.is_some(), "its image has layers, but no disk")?;
        require(
            image
                .disk_bytes
                .is_some_and(|bytes| (1..=self.machine.disk_bytes).contains(&bytes)),
            "its image does not fit its disk",
        )
    }

    fn check_memory(&self) -> Result<(), &'static str> {
        for (key, runs) in self.used_pages().0 {
            let size = self.files[&key].size;
            let is_inside = runs.iter().all(|run| sizes::bytes(run.end) <= size);
            require(
                is_inside && size.is_multiple_of(PAGE as u64),
                "its memory is outside its files",
            )?;
            require(
                runs.is_sorted_by(|one, next| one.end <= next.start),
                "its memory uses a page twice",
            )?;
            require(
                size <= 2 * self.memory_bytes(),
                "a file is larger than its memory",
            )?;
        }
        Ok(())
    }

    fn check_maxima(&self) -> Result<(), &'static str> {
        let has_slots = self
            .machine
            .devices
            .iter()
            .any(|device| device == MEMORY_SLOTS);
        require(
            has_slots == self.machine.resizable.is_some(),
            "it needs both maxima and memory slots, or neither",
        )?;

        let maximum = self.machine.resizable.map(|size| size.max_memory_bytes);
        require(
            maximum.is_none_or(|bytes| {
                bytes <= MAX_MEMORY && sizes::ram_bytes(bytes) == self.memory_bytes()
            }),
            "its memory does not match its maximum",
        )
    }

    pub fn memory_bytes(&self) -> u64 {
        sizes::bytes(self.memory.pages())
    }

    /// The files of the memory, oldest first.
    pub fn memory_files(&self) -> impl Iterator<Item = Key> {
        self.memory
            .files()
            .iter()
            .filter_map(|name| name.0.parse().ok())
    }

    /// The files of memory, stream and disk layers.
    pub fn snapshot_files(&self) -> impl Iterator<Item = Key> {
        self.memory_files()
            .chain([self.stream])
            .chain(self.disk.iter().copied())
    }

    pub fn image_files(&self) -> impl Iterator<Item = Key> {
        [self.image.kernel, self.image.initrd]
            .into_iter()
            .flatten()
            .chain(self.image.disk_files())
    }

    pub fn used_pages(&self) -> UsedPages {
        // Runs are not joined: in an unchecked manifest they may overlap.
        let mut used = vec![Vec::new(); self.memory.files().len()];
        for extent in self.memory.extents() {
            if let Some(PageSource { file, page }) = extent.source {
                used[file as usize].push(page..page + extent.pages.len() as u32);
            }
        }
        used.iter_mut()
            .for_each(|runs| runs.sort_by_key(|run| run.start));
        UsedPages(self.memory_files().zip(used).collect())
    }

    /// All parts, each as its file and its index.
    pub fn parts(&self) -> impl Iterator<Item = (Key, u32)> {
        self.files
            .iter()
            .flat_map(|(key, file)| file.parts.keys().map(|index| (*key, *index)))
    }

    pub fn hash(&self, file: Key, index: u32) -> Option<&str> {
        self.files.get(&file)?.parts.get(&index).map(String::as_str)
    }

    pub fn segments(&self) -> BTreeSet<String> {
        self.parts()
            .map(|(file, index)| segment(file, index))
            .collect()
    }

    /// The segments whose layers a push must not take from that of `earlier`. These include all memory: up to 0.7.0, a
    /// layer could have more pages than its own manifest uses, so only its digest shows that it has no others.
    pub fn segments_beyond(&self, earlier: &Self) -> BTreeSet<String> {
        let memory = BTreeSet::from_iter(self.memory_files());
        self.parts()
            .chain(earlier.parts())
            .filter(|(file, index)| {
                memory.contains(file) || self.hash(*file, *index) != earlier.hash(*file, *index)
            })
            .map(|(file, index)| segment(file, index))
            .collect()
    }

    /// The parts that a receiver of `earlier` lacks. Files never change, so a part of memory can also be taken from
    /// a snapshot that used more of its pages.
    pub fn parts_beyond(&self, earlier: &Self) -> Vec<(Key, u32)> {
        let ours = self.used_pages();
        let theirs = earlier.used_pages();

        let mut parts = Vec::new();
        for (file, index) in self.parts() {
            let is_covered = earlier.hash(file, index).is_some_and(|hash| {
                Some(hash) == self.hash(file, index)
                    || is_proper_subset(&ours.of(file, index), &theirs.of(file, index))
            });
            if !is_covered {
                parts.push((file, index));
            }
        }
        parts
    }
}

fn require(holds: bool, problem: &'static str) -> Result<(), &'static str> {
    if holds { Ok(()) } else { Err(problem) }
}

/// True if `present` has all pages of `needed`, and more.
fn is_proper_subset(needed: &[Range<u32>], present: &[Range<u32>]) -> bool {
    let mut needed = PageSet::of(needed);
    let present = PageSet::of(present);
    let is_larger = present.len() > needed.len();
    needed.subtract(&present);
    is_larger && needed.is_empty()
}
