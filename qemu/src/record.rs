//! A node's own record of a VM, stored in the VM's directory. It holds what the replicated state does not: the QEMU
//! process, the base of its memory, its disk chain and its progress. With it a restarted agent finds its VMs again.

use std::{fs, io, ops::Range, path::Path};

use os::{
    PAGE,
    files::{if_there, remove_if_there},
    process::ProcessId,
};
use serde::{Deserialize, Serialize};

use crate::{
    exits::ExitHistory,
    hardware::Hardware,
    layout::{VmDir, write_whole},
    memory_map::MemoryMap,
    names::{BaseName, DiskLayerName},
};

/// Progress of a VM's process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase", tag = "stage")]
pub enum Stage {
    /// The process is starting or has started, but its guest has not run yet. A restarted agent kills such a process.
    Preparing,
    /// The guest runs or has run. Set before `cont` is sent. From then on the process is the VM.
    Running,
    /// The process has ended. [`VmRecord::exits`] has the cause.
    Ended,
}

/// A node's record of a VM.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VmRecord {
    /// Version of the record's format.
    pub version: u32,
    /// Boot number of the VM that this process belongs to.
    pub boot: u64,
    /// Progress of the process.
    #[serde(flatten)]
    pub stage: Stage,
    /// Whether the guest has ever run. A fork that has not starts from its snapshot; all other VMs start from their
    /// disk.
    pub has_run: bool,
    /// The QEMU process.
    pub process: Option<ProcessId>,
    /// Boot id of the host (`/proc/sys/kernel/random/boot_id`) at the time when the process was started.
    pub host_boot: String,
    /// User id and group id of the process. The group is the one of the VM's lineage.
    pub user: Option<(u32, u32)>,
    /// The user id that the process has instead, because it is the copy of a [fork server](crate::fork_server).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub runs_as: Option<u32>,
    /// Set if the process can become a fork server: a hash of its QEMU, its library and the node's settings for both.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub copyable_as: Option<String>,
    /// Machine type, processors, memory and devices.
    pub hardware: Hardware,
    /// The oldest file of the snapshot that the guest was loaded from; `None` for a guest that was booted.
    pub base: Option<BaseName>,
    /// The memory of that snapshot. `None` if it is all of `base`. Read it with [`Self::memory_maps`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mapped: Option<MemoryMap>,
    /// The flat base or early base that the next capture builds on, unless there is a map.
    pub delta_base: Option<BaseName>,
    /// The memory of the last capture. `None` after a flat one, as 0.1.0 made them. Read it with [`Self::builds_on`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub captured: Option<MemoryMap>,
    /// Whether the guest was booted on [shared memory](crate::shared_memory).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_shared_memory: bool,
    /// The base that the shared memory has become.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sealed_as: Option<BaseName>,
    /// Pages that may be mapped from the [page file](VmDir::page_file), ascending.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub paged_out: Vec<Range<u32>>,
    /// The parts of its own captures' layers that the process may map. Each map has one file, and zeros elsewhere.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shared: Vec<MemoryMap>,
    /// Layers of the disk, the writable one first; the image's disk lies below. Empty without a disk.
    pub layers: Vec<DiskLayerName>,
    /// A layer that is being added on top of the disk. Only QEMU knows whether the layer is already in use. An unused
    /// layer is empty, so a chain that includes it is correct in both cases.
    pub next_layer: Option<DiskLayerName>,
    /// SHA-256 of the image's disk.
    pub image_disk: Option<String>,
    /// SHA-256 of the image's files below `image_disk`, topmost first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub image_layers: Vec<String>,
    /// The merge of layers that is under way.
    #[serde(default)]
    pub merge: Option<Merge>,
    /// Layers that were merged away but may belong to a snapshot that is not in the replicated state yet. Their files
    /// must stay.
    #[serde(default)]
    pub replaced: Vec<DiskLayerName>,
    /// Whether the guest was stopped in order to move to another node or to be suspended. It may only continue here
    /// once it is certain that this did not happen.
    #[serde(default, rename = "held")]
    pub stays_paused: bool,
    /// Whether the disk with the settings for the first boot is attached.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_seed: bool,
    /// Whether devices of the host may be plugged in.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_devices: bool,
    /// Whether the process has no network stack, and only the files that the agent lends it. False in records from
    /// 0.4.0 or earlier. The agent does not start while such a process runs.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_confined: bool,
    /// Whether the kernel may merge pages of the process.
    #[serde(default)]
    pub merge_memory: bool,
    /// History of the VM's processes.
    #[serde(default, rename = "past")]
    pub exits: ExitHistory,
}

/// A merge of adjacent layers into one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Merge {
    /// The layer that is being created. Until it is in the disk chain, nothing refers to it.
    pub into: DiskLayerName,
    /// The layers that it will replace, newest first.
    pub layers: Vec<DiskLayerName>,
}

impl Merge {
    /// Id of QEMU's job that creates the layer.
    pub(crate) fn job_id(&self) -> String {
        format!("merge-{}", self.into)
    }
}

/// Says that a process has become the VM. Written before the guest starts; the record follows later.
///
/// A client waits for the guest at this point, and saving the record would take longer: replacing a file makes ext4
/// write it to disk at once (`auto_da_alloc`). A claim may be lost when the host reboots, since the process is gone
/// then as well.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Claim {
    pub process: ProcessId,
    /// Boot number of the VM.
    pub boot: u64,
    /// Time of the claim, milliseconds since the epoch.
    pub at: u64,
}

impl Claim {
    /// Writes the claim. It is valid once this returns.
    pub fn write(&self, dir: &VmDir) -> Result<(), RecordError> {
        Ok(fs::write(dir.claim(), serde_json::to_vec(self)?)?)
    }

    fn load(dir: &VmDir) -> io::Result<Option<Self>> {
        let bytes = if_there(fs::read(dir.claim()))?;
        // An incomplete file counts as no claim.
        Ok(bytes.and_then(|bytes| serde_json::from_slice(&bytes).ok()))
    }
}

/// Version of the record format that this agent writes.
pub const RECORD_VERSION: u32 = 1;

/// A record could not be read or written.
#[derive(Debug, thiserror::Error)]
pub enum RecordError {
    /// The file could not be read or written.
    #[error("the VM's record could not be read or written")]
    Io(#[from] io::Error),
    /// The file is not a valid record, or is from a newer agent.
    #[error("the VM's record is damaged, or of a newer version")]
    Form(#[from] serde_json::Error),
}

impl VmRecord {
    /// Makes the saved record survive a power failure. Necessary before others may use a layer that an earlier record calls
    /// writable: with that record, the VM would boot and write to the layer again. Blocks.
    pub fn sync(dir: &VmDir) -> io::Result<()> {
        fs::File::open(dir.record())?.sync_all()?;
        fs::File::open(dir.path())?.sync_all()
    }

    /// The user id and group id that the process really has. The VM's files belong to [`Self::user`] in any case.
    pub fn process_user(&self) -> Option<(u32, u32)> {
        self.user
            .map(|(uid, gid)| (self.runs_as.unwrap_or(uid), gid))
    }

    /// Group of the VM's lineage. It may read the files that the VM shares with its forks.
    pub fn lineage(&self) -> Option<u32> {
        self.user.map(|(_, gid)| gid)
    }

    /// Size of the memory, pages.
    pub fn memory_pages(&self) -> u32 {
        (self.hardware.memory_bytes / PAGE as u64) as u32
    }

    /// The memory that the next capture builds on. `None` for a booted guest that has no base yet.
    pub fn builds_on(&self) -> Option<MemoryMap> {
        let map = self.captured.clone().or_else(|| self.mapped.clone());
        map.or_else(|| self.flat(self.delta_base.as_ref()))
    }

    /// All memory whose files must stay: what the process maps, and what the next capture builds on.
    pub fn memory_maps(&self) -> impl Iterator<Item = MemoryMap> {
        let mapped = self
            .mapped
            .clone()
            .or_else(|| self.flat(self.base.as_ref()));
        mapped
            .into_iter()
            .chain(self.shared.clone())
            .chain(self.builds_on())
    }

    fn flat(&self, base: Option<&BaseName>) -> Option<MemoryMap> {
        base.map(|base| MemoryMap::flat(base.clone(), self.memory_pages()))
    }

    /// Reads a VM's record and applies its claim, if there is one. Returns `None` if the VM has no record.
    pub fn load(dir: &VmDir) -> Result<Option<Self>, RecordError> {
        let mut record: Self = match fs::read(dir.record()) {
            Ok(bytes) => serde_json::from_slice(&bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error.into()),
        };
        if let Some(claim) = Claim::load(dir)?
            && record.stage == Stage::Preparing
            && record.process == Some(claim.process)
        {
            record.apply_claim(&claim);
        }
        Ok(Some(record))
    }

    /// Marks the process as the VM.
    pub(crate) fn apply_claim(&mut self, claim: &Claim) {
        self.stage = Stage::Running;
        self.boot = claim.boot;
        self.has_run = true;
        self.exits.running_since = Some(claim.at);
    }

    /// Saves the record. It survives the end of the agent, but not necessarily a crash of the host.
    pub fn save(&self, dir: &VmDir) -> Result<(), RecordError> {
        if self.stage == Stage::Preparing {
            remove_if_there(&dir.claim())?;
        }
        write_whole(&dir.record(), &serde_json::to_vec_pretty(self)?)?;
        Ok(remove_if_there(&dir.claim())?)
    }

    /// Returns all layers whose files must not be deleted.
    pub fn layer_files(&self) -> impl Iterator<Item = DiskLayerName> {
        let merge = self.merge.iter().map(|merge| merge.into.clone());
        self.layers_with_next()
            .into_iter()
            .chain(merge)
            .chain(self.replaced.clone())
    }

    /// Returns all layers of the disk except the writable one.
    pub(crate) fn frozen_layers(&self) -> &[DiskLayerName] {
        self.layers.get(1..).unwrap_or_default()
    }

    /// Returns the layers as they are if [`Self::next_layer`] is in use.
    pub fn layers_with_next(&self) -> Vec<DiskLayerName> {
        self.next_layer
            .iter()
            .chain(&self.layers)
            .cloned()
            .collect()
    }
}

/// The kernel's file with the host's boot id.
pub const HOST_BOOT: &str = "/proc/sys/kernel/random/boot_id";

/// Reads the host's boot id from `file`: [`HOST_BOOT`], except in tests. After a change of the id all earlier processes
/// are gone, and files that were not synced may have lost data.
pub fn host_boot(file: &Path) -> io::Result<String> {
    Ok(fs::read_to_string(file)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::hardware::{Accelerator, MachineType};
    use crate::{layout::Layout, names::VmName};

    fn record(process: ProcessId) -> VmRecord {
        VmRecord {
            version: RECORD_VERSION,
            boot: 1,
            stage: Stage::Preparing,
            has_run: false,
            process: Some(process),
            host_boot: "boot".to_owned(),
            user: None,
            runs_as: None,
            copyable_as: None,
            hardware: Hardware {
                machine: MachineType::Microvm,
                accelerator: Accelerator::Tcg,
                cpu_model: "max".to_owned(),
                cpu_features: Default::default(),
                cpus: 1,
                memory_bytes: 1 << 28,
                devices: Vec::new(),
            },
            base: None,
            mapped: None,
            delta_base: None,
            captured: None,
            has_shared_memory: false,
            sealed_as: None,
            paged_out: Vec::new(),
            shared: Vec::new(),
            layers: Vec::new(),
            next_layer: None,
            image_disk: None,
            image_layers: Vec::new(),
            merge: None,
            replaced: Vec::new(),
            stays_paused: false,
            has_seed: false,
            merge_memory: false,
            exits: ExitHistory::default(),
            has_devices: false,
            is_confined: false,
        }
    }

    #[test]
    fn a_claim_is_its_processs_own_and_ends_with_the_next_record() {
        let data = tempfile::tempdir().unwrap();
        let dir = Layout::create(data.path(), None)
            .unwrap()
            .vm(&VmName("vm".to_owned()));
        dir.create(None).unwrap();
        let load = || VmRecord::load(&dir).unwrap().unwrap();
        let process = ProcessId {
            pid: 7,
            started: 70,
        };
        let mut saved = record(process);
        saved.save(&dir).unwrap();

        let claim = |started| Claim {
            process: ProcessId { pid: 7, started },
            boot: 3,
            at: 5,
        };
        claim(71).write(&dir).unwrap();
        assert_eq!(load(), saved, "another process's");
        fs::write(dir.claim(), "{\"process\":").unwrap();
        assert_eq!(load(), saved, "an incomplete claim");

        claim(70).write(&dir).unwrap();
        let claimed = load();
        saved.apply_claim(&claim(70));
        assert_eq!(claimed, saved);
        assert_eq!((saved.boot, &saved.stage), (3, &Stage::Running));

        saved.boot = 4;
        saved.save(&dir).unwrap();
        assert!(!dir.claim().exists());
        assert_eq!(load().boot, 4);
    }
}
