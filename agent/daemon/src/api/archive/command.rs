//! Turns the manifest of an archive into the command that records it. The command gets no rights from the archive.

use std::collections::BTreeMap;

use archive::manifest::{self, Key, Manifest};
use domain::{
    Accelerator, Blob, Content, DiskBlob, FileId, FileUse, Firmware, GuestAgent, HistoryStep,
    Image, ImageId, ImportImage, ImportSnapshot, MachineModel, Mount, Network, NodeId, Note,
    OperationId, Safety, SnapshotFiles, State, VmSpec,
};
use qemu::hardware::Device;
use ulid::Ulid;

use crate::storage::{archive::keys::new_id, transfer::FileName};

/// Imported times are cut off here, in the year 5138: the API cannot express all later ones.
const LATEST_TIME: u64 = 100_000_000_000_000;

/// What an import is to record.
pub struct Draft {
    pub name: String,
    pub owner: String,
    pub author: String,
    pub node: NodeId,
    /// The files of images and layers, as far as they are checked and stored.
    pub blobs: BTreeMap<Key, DiskBlob>,
}

impl Draft {
    /// A file that has not arrived gets a stand-in, for a trial of the command.
    fn blob(&self, key: Key) -> DiskBlob {
        let stand_in = DiskBlob {
            blob: Blob {
                sha256: [0; 32],
                size_bytes: 0,
            },
            virtual_bytes: 1,
        };
        self.blobs.get(&key).cloned().unwrap_or(stand_in)
    }

    /// An image of one disk. The archive does not choose its name, because scripts trust the names of images.
    fn plain_image(&self, disk: Option<Key>) -> ImportImage {
        let id = ImageId(Ulid::new().0);
        ImportImage {
            id,
            name: format!("{:.50}-{}", self.name, &id.to_string().to_lowercase()[18..]),
            kernel: None,
            initrd: None,
            disk: disk.map(|key| self.blob(key)),
            cmdline: String::new(),
            ready_line: None,
            boot_timeout_ms: 0,
            guest_agent: GuestAgent::default(),
            firmware: None,
            is_layer: false,
            node: self.node,
        }
    }

    pub fn image(&self, image: &manifest::Image) -> ImportImage {
        ImportImage {
            kernel: image.kernel.map(|key| self.blob(key).blob),
            initrd: image.initrd.map(|key| self.blob(key).blob),
            cmdline: image.cmdline.clone(),
            ready_line: image.ready_line.clone(),
            boot_timeout_ms: image.boot_timeout_ms,
            guest_agent: match image.guest_agent {
                manifest::GuestAgent::ForkyPig => GuestAgent::ForkyPig,
                manifest::GuestAgent::Qemu => GuestAgent::Qemu,
                manifest::GuestAgent::None => GuestAgent::None,
            },
            firmware: image.kernel.is_none().then_some(if image.uefi {
                Firmware::Uefi
            } else {
                Firmware::Bios
            }),
            ..self.plain_image(image.disk)
        }
    }

    /// The command lacks the checksum of the stream.
    pub fn snapshot(&self, state: &State, manifest: &Manifest) -> ImportSnapshot {
        let (machine, content) = (&manifest.machine, content(manifest));
        let (mut images, mut reused) = (Vec::new(), Vec::new());
        let mut find_or_add = |new: ImportImage| {
            let mut own = state
                .images
                .values()
                .filter(|old| old.ownership.owner == self.owner && old.nodes.contains(&self.node));
            let found = own
                .find(|old| is_same(old, &new) && !reused.contains(&old.id))
                .map(|old| old.id);
            let id = found.unwrap_or(new.id);
            images.extend(found.is_none().then_some(new));
            reused.push(id);
            id
        };
        let has_network = machine
            .devices
            .iter()
            .any(|device| device == Device::Network.name());
        let mut spec = VmSpec {
            image: find_or_add(self.image(&manifest.image)),
            cpus: machine.cpus,
            memory_bytes: manifest.memory_bytes(),
            disk_bytes: machine.disk_bytes,
            machine: if machine.machine_type == "microvm" {
                MachineModel::Microvm
            } else {
                MachineModel::Q35
            },
            accelerator: content.accelerator,
            cpu_model: Some(machine.cpu_model.clone()),
            cmdline: machine.cmdline.clone(),
            network: if has_network {
                Network::User { egress: false }
            } else {
                Network::None
            },
            ..VmSpec::default()
        };
        let layers = &mut spec.attachments.layers;
        for (slot, key) in &manifest.layers {
            layers.slots.insert(
                *slot,
                find_or_add(ImportImage {
                    is_layer: true,
                    ..self.plain_image(Some(*key))
                }),
            );
        }
        for (path, mount) in &manifest.mounts {
            let stacked = mount.slots.iter().map(|slot| layers.slots[slot]).collect();
            layers.mounts.insert(
                path.clone(),
                Mount {
                    layers: stacked,
                    is_read_only: mount.read_only,
                },
            );
        }
        let step = |step: manifest::Step| HistoryStep {
            name: step.name,
            note: Note {
                author: step.author,
                message: step.message,
            },
            created_at: step.time_ms.min(LATEST_TIME),
            added_bytes: step.added_bytes,
        };
        ImportSnapshot {
            operation: OperationId::from_ulid(Ulid::new().0),
            name: self.name.clone(),
            spec,
            member: machine.member,
            content,
            images,
            note: Note {
                author: self.author.clone(),
                message: "imported".to_owned(),
            },
            history: manifest.history.iter().cloned().map(step).collect(),
            node: self.node,
        }
    }
}

fn is_same(old: &Image, new: &ImportImage) -> bool {
    (&old.kernel, &old.initrd, &old.disk, old.is_layer)
        == (&new.kernel, &new.initrd, &new.disk, new.is_layer)
        && (&old.cmdline, &old.ready_line, old.guest_agent, old.firmware)
            == (&new.cmdline, &new.ready_line, new.guest_agent, new.firmware)
}

fn content(manifest: &Manifest) -> Content {
    let new = |kind: fn(FileId) -> FileName, key| FileUse {
        file: new_id(kind, key),
        bytes: manifest.files[&key].data_bytes,
    };
    let files = SnapshotFiles {
        memory: manifest
            .memory_files()
            .map(|key| new(FileName::Base, key))
            .collect(),
        disk: manifest
            .disk
            .iter()
            .map(|key| new(FileName::Layer, *key))
            .collect(),
        added_bytes: manifest
            .snapshot_files()
            .map(|key| manifest.files[&key].data_bytes)
            .sum(),
    };
    let machine = manifest.machine.clone();
    Content {
        base: files.memory[0].file,
        stream: new_id(FileName::Stream, manifest.stream),
        layers: files.disk.iter().map(|used| used.file).collect(),
        accelerator: if machine.kvm {
            Accelerator::Kvm
        } else {
            Accelerator::Tcg
        },
        cpu_model: machine.cpu_model,
        processor: machine.processor,
        qemu_version: machine.qemu_version,
        machine: machine.machine_type,
        devices: machine.devices,
        agent: machine.agent_answers,
        base_bytes: files.memory.iter().map(|used| used.bytes).sum(),
        stream_bytes: manifest.files[&manifest.stream].size,
        stream_checksum: 0,
        layer_bytes: files.disk.first().map_or(0, |used| used.bytes),
        safety: Safety::Memory,
        report: Default::default(),
        files,
    }
}
