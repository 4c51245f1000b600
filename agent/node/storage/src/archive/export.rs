//! Reads the files of a snapshot as the parts of an archive.

use std::{collections::BTreeMap, fs::File, io, sync::Arc};

use archive::{
    manifest::{self, FileEntry, Key, Machine, Manifest, UsedPages},
    part::{self, Part},
    record::Record,
};
use bytes::Bytes;
use common::blocking::in_parallel;
use domain::{
    Accelerator, Blob, Content, DiskBlob, Firmware, GuestAgent, Image, PlainHardware, Snapshot,
    State, VmId,
};
use futures::{TryStreamExt as _, stream::BoxStream};
use os::PAGE;
use qemu::{checksum, memory_map::MemoryMap, memory_slots, names::BaseName, stream::map_trailer};
use rustix::{
    fs::{SeekFrom, seek},
    io::Errno,
};

use super::keys::key_of;
use crate::{
    Storage,
    blobs::hex,
    names::{base_name, stream_name},
    snapshots::files_of,
    transfer::FileName,
};

/// The open files of a snapshot.
pub struct Export {
    /// Has no parts and no history.
    outline: Manifest,
    used: UsedPages,
    files: BTreeMap<Key, File>,
}

impl Storage {
    pub fn open_file(&self, name: FileName) -> io::Result<File> {
        match name {
            FileName::Base(id) => self.host.engine.bases.read(&base_name(id)),
            _ => File::open(name.path(&self.layout)),
        }
    }
}

impl Export {
    /// Opens a snapshot whose files and images are on this node. Blocks.
    pub fn open(
        storage: &Storage,
        state: &State,
        snapshot: &Snapshot,
        content: &Content,
    ) -> io::Result<Arc<Self>> {
        let images: Option<Vec<_>> = snapshot
            .spec
            .images()
            .map(|id| state.images.get(&id))
            .collect();
        let images = images.ok_or_else(|| io::Error::other("an image of the snapshot is gone"))?;
        let blobs = images
            .iter()
            .flat_map(|image| exported_blobs(image))
            .map(|blob| FileName::Image(blob.sha256));
        let bases = &storage.host.engine.bases;
        let map = bases.map_of(&stream_name(content.stream))?;

        let mut files = BTreeMap::new();
        let mut entries = BTreeMap::new();
        for name in files_of(content).chain(blobs) {
            let file = storage.open_file(name)?;
            entries.insert(
                key_of(name),
                file_entry(name, &file, content, map.as_ref())?,
            );
            files.insert(key_of(name), file);
        }

        // A flat snapshot has no map.
        let spec = &snapshot.spec;
        let ram_bytes = spec.maxima.map_or(spec.memory_bytes, |maxima| {
            memory_slots::ram_bytes(maxima.memory_bytes)
        });
        let pages = (ram_bytes / PAGE as u64) as u32;
        let map = map.unwrap_or_else(|| MemoryMap::of_base(base_name(content.base), pages));
        let outline = outline(snapshot, content, &images, &map, entries);
        Ok(Arc::new(Self {
            used: outline.used_pages(),
            outline,
            files,
        }))
    }

    /// The parts that may have data. Blocks.
    pub fn candidates(&self) -> io::Result<Vec<(Key, u32)>> {
        let mut all = Vec::new();
        for (key, file) in &self.files {
            let mut next = 0;
            loop {
                let index = match seek(file, SeekFrom::Data(next * part::BYTES)) {
                    Ok(data) if data < self.outline.files[key].size => data / part::BYTES,
                    Ok(_) | Err(Errno::NXIO) => break,
                    Err(error) => return Err(error.into()),
                };
                all.push((*key, index as u32));
                next = index + 1;
            }
        }
        Ok(all)
    }

    fn read(&self, (file, index): (Key, u32)) -> io::Result<Option<Part>> {
        let part = Part::read(
            &self.files[&file],
            self.outline.files[&file].size,
            index,
            &self.used.of(file, index),
        )?;
        Ok(Some(part).filter(|part| part.bytes() > 0))
    }

    /// Reads all `candidates`, for their hashes.
    pub async fn manifest(self: Arc<Self>, candidates: Vec<(Key, u32)>) -> io::Result<Manifest> {
        let mut manifest = self.outline.clone();
        let mut hashed = in_parallel(candidates, move |at| {
            Ok(self.read(at)?.map(|part| (at, part.hash(), part.bytes())))
        });
        while let Some(next) = hashed.try_next().await? {
            if let Some(((file, index), hash, bytes)) = next {
                let entry = manifest.files.entry(file).or_default();
                entry.parts.insert(index, hash);
                entry.data_bytes += bytes;
            }
        }
        Ok(manifest)
    }

    /// The record of each part. An empty part has no bytes.
    pub fn records(
        self: Arc<Self>,
        parts: Vec<(Key, u32)>,
    ) -> BoxStream<'static, io::Result<Bytes>> {
        in_parallel(parts, move |(file, index)| {
            match self.read((file, index))? {
                Some(part) => Record::Part {
                    file,
                    index,
                    frame: part.compress()?.into(),
                }
                .encode(),
                None => Ok(Bytes::new()),
            }
        })
    }
}

/// The files of an image without its outlines, which count only for the owner who made them.
fn exported_blobs(image: &Image) -> impl Iterator<Item = &Blob> {
    let disk = image.disk.iter().flat_map(DiskBlob::files);
    image.kernel.iter().chain(&image.initrd).chain(disk)
}

/// Describes a file without its parts. Verifies a stream, and leaves out its memory `map`, which the manifest has.
fn file_entry(
    name: FileName,
    file: &File,
    content: &Content,
    map: Option<&MemoryMap>,
) -> io::Result<FileEntry> {
    let mut entry = FileEntry {
        size: file.metadata()?.len(),
        ..FileEntry::default()
    };
    match name {
        FileName::Stream(_) => {
            if checksum::of_open_file(file)? != content.stream_checksum {
                return Err(io::Error::other("the snapshot's stream is damaged"));
            }
            entry.size -= map.map_or(0, |map| map_trailer(map).len() as u64);
        }
        FileName::Image(hash) => entry.sha256 = Some(hex(&hash)),
        FileName::Base(_) | FileName::DiskLayer(_) | FileName::WorkingSet(_) => {}
    }
    Ok(entry)
}

/// The manifest without parts and history. `images` are the snapshot's image, and then its application layers.
fn outline(
    snapshot: &Snapshot,
    content: &Content,
    images: &[&Arc<Image>],
    map: &MemoryMap,
    files: BTreeMap<Key, FileEntry>,
) -> Manifest {
    let memory = map.renamed(|name| {
        let id = name.0.parse().map_or(0, |id: VmId| id.0);
        BaseName(key_of(FileName::Base(id)).to_string())
    });
    let disk = content
        .layers
        .iter()
        .map(|id| key_of(FileName::DiskLayer(*id)));

    let layers = &snapshot.spec.attachments.layers;
    let layer_disks = images[1..].iter().filter_map(|layer| describe(layer).disk);
    let mounts = layers.mounts.iter().map(|(path, mount)| {
        let slots = mount.layers.iter().filter_map(|id| layers.slot_of(*id));
        let mount = manifest::Mount {
            slots: slots.collect(),
            read_only: mount.is_read_only,
        };
        (path.clone(), mount)
    });

    Manifest {
        name: snapshot.name.clone().unwrap_or_default(),
        machine: machine(snapshot, content),
        memory,
        stream: key_of(FileName::Stream(content.stream)),
        disk: disk.collect(),
        image: describe(images[0]),
        layers: layers.slots.keys().copied().zip(layer_disks).collect(),
        mounts: mounts.collect(),
        volume_paths: snapshot.spec.attachments.volumes.keys().cloned().collect(),
        history: Vec::new(),
        files,
        since: None,
    }
}

fn machine(snapshot: &Snapshot, content: &Content) -> Machine {
    Machine {
        cpus: snapshot.spec.max_cpus(),
        resizable: snapshot.spec.maxima.map(|maxima| manifest::Resizable {
            cpus: snapshot.spec.cpus,
            memory_bytes: snapshot.spec.memory_bytes,
            max_memory_bytes: maxima.memory_bytes,
        }),
        disk_bytes: snapshot.spec.disk_bytes,
        cmdline: snapshot.spec.cmdline.clone(),
        member: snapshot.member,
        kvm: content.accelerator == Accelerator::Kvm,
        cpu_model: content.cpu_model.clone(),
        cpu_features: content.cpu_features.names().map(str::to_owned).collect(),
        processor: content.processor.clone(),
        qemu_version: content.qemu_version.clone(),
        machine_type: content.machine.clone(),
        devices: content.devices.clone(),
        agent_answers: content.agent,
    }
}

fn describe(image: &Image) -> manifest::Image {
    manifest::Image {
        kernel: image.kernel.as_ref().map(blob_key),
        initrd: image.initrd.as_ref().map(blob_key),
        disk: image.disk.as_ref().map(|disk| blob_key(&disk.blob)),
        disk_layers: image
            .disk_layers()
            .iter()
            .map(|layer| blob_key(&layer.blob))
            .collect(),
        disk_bytes: match &image.disk {
            Some(disk) if image.is_layered() => Some(disk.virtual_bytes),
            _ => None,
        },
        cmdline: image.cmdline.clone(),
        ready_line: image.ready_line.clone(),
        boot_timeout_ms: image.boot_timeout_ms,
        guest_agent: match image.guest_agent {
            GuestAgent::ForkyPig => manifest::GuestAgent::ForkyPig,
            GuestAgent::Qemu => manifest::GuestAgent::Qemu,
            GuestAgent::None => manifest::GuestAgent::None,
        },
        uefi: image.firmware == Some(Firmware::Uefi),
        hardware: image.hardware.iter().map(plain_hardware).collect(),
    }
}

fn plain_hardware(hardware: &PlainHardware) -> manifest::PlainHardware {
    match hardware {
        PlainHardware::Sata => manifest::PlainHardware::Sata,
        PlainHardware::E1000e => manifest::PlainHardware::E1000e,
        PlainHardware::UsbTablet => manifest::PlainHardware::UsbTablet,
        PlainHardware::Vga => manifest::PlainHardware::Vga,
        PlainHardware::LocalTime => manifest::PlainHardware::LocalTime,
        PlainHardware::HyperV => manifest::PlainHardware::HyperV,
        PlainHardware::Cdrom => manifest::PlainHardware::Cdrom,
    }
}

fn blob_key(blob: &Blob) -> Key {
    key_of(FileName::Image(blob.sha256))
}
