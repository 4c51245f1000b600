//! Turns the manifest of an archive into the command that records it. The command gets no rights from the archive.

use std::collections::BTreeMap;

use archive::manifest::{self, Key, Manifest};
use domain::{
    Accelerator, Blob, Content, DiskBlob, DiskLayer, FileId, FileUse, Firmware, GuestAgent,
    HistoryStep, Image, ImageId, ImportImage, ImportSnapshot, MachineModel, Mount, Network, NodeId,
    Note, OperationId, PlainHardware, Safety, Screen, Size, SnapshotFiles, State, VmSpec,
};
use qemu::hardware::Device;
use storage::{archive::keys::new_id, blobs::unhex, transfer::FileName};
use ulid::Ulid;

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
    fn blob(&self, manifest: &Manifest, key: Key) -> DiskBlob {
        let file = &manifest.files[&key];
        let stand_in = DiskBlob {
            blob: Blob {
                sha256: file.sha256.as_deref().and_then(unhex).unwrap_or_default(),
                size_bytes: file.size,
            },
            virtual_bytes: 1,
            lower: Vec::new(),
        };
        self.blobs.get(&key).cloned().unwrap_or(stand_in)
    }

    /// The layers get no origins, or an archive could plant a layer under the key of a well-known base.
    fn disk(&self, manifest: &Manifest) -> Option<DiskBlob> {
        let image = &manifest.image;
        let top = self.blob(manifest, image.disk?);
        let lower = image.disk_layers.iter().map(|key| DiskLayer {
            blob: self.blob(manifest, *key).blob,
            origin: None,
        });

        Some(DiskBlob {
            blob: top.blob,
            virtual_bytes: image.disk_bytes.unwrap_or(top.virtual_bytes),
            lower: lower.collect(),
        })
    }

    /// An image of one disk. The archive does not choose its name, because scripts trust the names of images.
    fn plain_image(&self, disk: Option<DiskBlob>) -> ImportImage {
        let id = ImageId(Ulid::generate().0);
        ImportImage {
            id,
            name: format!("{:.50}-{}", self.name, &id.to_string().to_lowercase()[18..]),
            kernel: None,
            initrd: None,
            disk,
            cmdline: String::new(),
            ready_line: None,
            boot_timeout_ms: 0,
            guest_agent: GuestAgent::default(),
            firmware: None,
            is_layer: false,
            hardware: Default::default(),
            node: self.node,
        }
    }

    pub fn image(&self, manifest: &Manifest) -> ImportImage {
        let image = &manifest.image;
        ImportImage {
            kernel: image.kernel.map(|key| self.blob(manifest, key).blob),
            initrd: image.initrd.map(|key| self.blob(manifest, key).blob),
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
            hardware: image.hardware.iter().map(plain_hardware).collect(),
            ..self.plain_image(self.disk(manifest))
        }
    }

    /// The command lacks the checksum of the stream.
    pub fn snapshot(&self, state: &State, manifest: &Manifest) -> ImportSnapshot {
        let content = content(manifest);
        let mut images = ImageSet::new(state, self);
        let image = images.find_or_add(self.image(manifest));
        let mut spec = vm_spec(manifest, image, content.accelerator);
        self.attach_layers(manifest, &mut images, &mut spec);
        spec.attachments.volumes = missing_volumes(manifest);

        ImportSnapshot {
            operation: OperationId::from_ulid(Ulid::generate().0),
            name: self.name.clone(),
            spec,
            member: manifest.machine.member,
            content,
            images: images.added,
            note: Note {
                author: self.author.clone(),
                message: "imported".to_owned(),
            },
            history: manifest.history.iter().cloned().map(history_step).collect(),
            node: self.node,
        }
    }

    fn attach_layers(&self, manifest: &Manifest, images: &mut ImageSet<'_>, spec: &mut VmSpec) {
        let layers = &mut spec.attachments.layers;
        for (slot, key) in &manifest.layers {
            let layer = ImportImage {
                is_layer: true,
                ..self.plain_image(Some(self.blob(manifest, *key)))
            };
            layers.slots.insert(*slot, images.find_or_add(layer));
        }

        for (path, mount) in &manifest.mounts {
            let mount = Mount {
                layers: mount.slots.iter().map(|slot| layers.slots[slot]).collect(),
                is_read_only: mount.read_only,
            };
            layers.mounts.insert(path.clone(), mount);
        }
    }
}

/// Chooses the image and the application layers of an imported snapshot.
struct ImageSet<'a> {
    /// The owner's images on this node that the snapshot does not use yet.
    unused: Vec<&'a Image>,
    /// The images that the import must create.
    added: Vec<ImportImage>,
}

impl<'a> ImageSet<'a> {
    fn new(state: &'a State, draft: &Draft) -> Self {
        let own = state.images.values().filter(|image| {
            image.ownership.owner == draft.owner && image.nodes.contains(&draft.node)
        });
        Self {
            unused: own.map(|image| &**image).collect(),
            added: Vec::new(),
        }
    }

    fn find_or_add(&mut self, new: ImportImage) -> ImageId {
        if let Some(index) = self.unused.iter().position(|old| is_same(old, &new)) {
            return self.unused.remove(index).id;
        }
        let id = new.id;
        self.added.push(new);
        id
    }
}

/// Ignores the origins of layers.
fn is_same_disk(old: Option<&DiskBlob>, new: Option<&DiskBlob>) -> bool {
    match (old, new) {
        (Some(old), Some(new)) => {
            old.virtual_bytes == new.virtual_bytes && old.files().eq(new.files())
        }
        _ => old == new,
    }
}

fn is_same(old: &Image, new: &ImportImage) -> bool {
    is_same_disk(old.disk.as_ref(), new.disk.as_ref())
        && (&old.kernel, &old.initrd, old.is_layer) == (&new.kernel, &new.initrd, new.is_layer)
        && (&old.cmdline, &old.ready_line, old.guest_agent, old.firmware)
            == (&new.cmdline, &new.ready_line, new.guest_agent, new.firmware)
        && old.hardware == new.hardware
}

fn plain_hardware(hardware: &manifest::PlainHardware) -> PlainHardware {
    match hardware {
        manifest::PlainHardware::Sata => PlainHardware::Sata,
        manifest::PlainHardware::E1000e => PlainHardware::E1000e,
        manifest::PlainHardware::UsbTablet => PlainHardware::UsbTablet,
        manifest::PlainHardware::Vga => PlainHardware::Vga,
        manifest::PlainHardware::LocalTime => PlainHardware::LocalTime,
        manifest::PlainHardware::HyperV => PlainHardware::HyperV,
        manifest::PlainHardware::Cdrom => PlainHardware::Cdrom,
    }
}

fn screen(device: &str) -> Option<Screen> {
    match Device::named(device)? {
        Device::Screen(size) => Some(Screen {
            width: size.width,
            height: size.height,
        }),
        _ => None,
    }
}

/// An archive does not name its volumes, so each path gets an id that no volume has.
fn missing_volumes(manifest: &Manifest) -> domain::VolumeMounts {
    let mounts = manifest.volume_paths.iter().map(|path| {
        let mount = domain::VolumeMount {
            volume: domain::VolumeId(Ulid::generate().0),
            is_read_only: true,
            is_missing: true,
        };
        (path.clone(), mount)
    });
    mounts.collect()
}

/// The machine of an archive, without its application layers.
fn vm_spec(manifest: &Manifest, image: ImageId, accelerator: Accelerator) -> VmSpec {
    let machine = &manifest.machine;
    let has_network = machine
        .devices
        .iter()
        .any(|device| *device == Device::Network.name());

    VmSpec {
        image,
        cpus: machine.resizable.map_or(machine.cpus, |size| size.cpus),
        memory_bytes: machine
            .resizable
            .map_or(manifest.memory_bytes(), |size| size.memory_bytes),
        maxima: machine.resizable.map(|size| Size {
            cpus: machine.cpus,
            memory_bytes: size.max_memory_bytes,
        }),
        disk_bytes: machine.disk_bytes,
        machine: if machine.machine_type == "microvm" {
            MachineModel::Microvm
        } else {
            MachineModel::Q35
        },
        accelerator,
        cpu_model: Some(machine.cpu_model.clone()),
        screen: machine.devices.iter().find_map(|device| screen(device)),
        cmdline: machine.cmdline.clone(),
        network: if has_network {
            Network::User { egress: false }
        } else {
            Network::None
        },
        ..VmSpec::default()
    }
}

fn history_step(mut step: manifest::Step) -> HistoryStep {
    // An archive up to 0.6.0 does not say which messages are commands. Checkpoints have no names, unless they were tagged.
    if step.command.is_none() && step.name.is_empty() {
        step.command = Some(std::mem::take(&mut step.message));
    }

    HistoryStep {
        name: step.name,
        note: Note {
            author: step.author,
            message: step.message,
        },
        created_at: step.time_ms.min(LATEST_TIME),
        added_bytes: step.added_bytes,
        command: step.command.unwrap_or_default(),
    }
}

fn new_file(manifest: &Manifest, kind: fn(FileId) -> FileName, key: Key) -> FileUse {
    FileUse {
        file: new_id(kind, key),
        bytes: manifest.files[&key].data_bytes,
    }
}

fn content(manifest: &Manifest) -> Content {
    let files = SnapshotFiles {
        memory: manifest
            .memory_files()
            .map(|key| new_file(manifest, FileName::Base, key))
            .collect(),
        disk: manifest
            .disk
            .iter()
            .map(|key| new_file(manifest, FileName::DiskLayer, *key))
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
        cpu_features: machine.cpu_features.iter().map(String::as_str).collect(),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unnamed_steps_of_older_archives_have_commands_as_their_messages() {
        for (fields, message, command) in [
            (r#""name": """#, "", "text"),
            (r#""name": "release""#, "text", ""),
            (r#""name": "", "command": """#, "text", ""),
        ] {
            let json = format!(
                r#"{{{fields}, "author": "ann", "message": "text", "timeMs": 1, "addedBytes": 2}}"#
            );
            let step = history_step(serde_json::from_str(&json).unwrap());
            assert_eq!((&*step.note.message, &*step.command), (message, command));
        }
    }
}
