//! Receives the files of an image, checks them, and converts the disk.

use std::{fs::File, future::Future, io, sync::Arc, time::Duration};

use client::failure::chain;
use common::host::Host;
use control::node::Settings;
use domain::{
    Blob, DiskBlob, DiskLayer, Firmware, LayerOrigin, MAX_APP_LAYER_BYTES, MAX_DISK_LAYERS,
};
use os::failpoint;
use proto::v1::{ImageFileKind, ImportImageRequest, import_image_request::Part};
use qemu::disk::{
    DiskError,
    format::{BEGINNING, Format, NotADisk, check_layer, qcow2_virtual_bytes},
    import::Importer,
    partitions,
};
use storage::{
    blobs::{Incoming, Taken, unhex},
    pins::FilePin,
};
use tokio::{
    task::spawn_blocking,
    time::{MissedTickBehavior, interval},
};
use tonic::Streaming;
use ulid::Ulid;
use vms::Vms;

use crate::{
    calls::disk_space::has_room,
    errors::{ApiError, invalid},
    parts::from_node,
};

/// Bytes of an upload after which the free disk space is checked again.
const CHECK_ROOM_EVERY: u64 = 16 << 20;
/// Time after which the free disk space is checked again while a disk is converted.
const CONVERSION_CHECK: Duration = Duration::from_millis(200);

/// The files of an image that is being imported.
#[derive(Debug, Default)]
pub struct UploadedFiles {
    pub kernel: Option<Blob>,
    pub initrd: Option<Blob>,
    pub disk: Option<DiskBlob>,
    /// The firmware that can start the disk. `None` if the disk has no boot loader.
    pub firmware: Option<Firmware>,
    /// Hash of the disk's upload.
    pub received_disk: Option<[u8; 32]>,
    /// True if `disk` is an application layer.
    pub is_layer: bool,
    /// True if `disk` is a CD.
    pub is_cdrom: bool,
    /// The layers below `disk`, lowest first.
    pub disk_layers: Vec<DiskLayer>,
    /// The key of the last disk layer, until its outline has arrived.
    open_key: Option<[u8; 32]>,
}

/// What the file that is arriving will be.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Purpose {
    File(ImageFileKind),
    DiskLayer { key: Option<[u8; 32]> },
}

impl UploadedFiles {
    /// The firmware that starts the image. An image with a kernel needs none.
    pub fn boot_firmware(&self) -> Option<Firmware> {
        if self.kernel.is_some() {
            return None;
        }
        self.firmware
    }
}

pub fn parse_hash(field: &'static str, text: &str) -> Result<[u8; 32], ApiError> {
    unhex(text).ok_or_else(|| invalid(field, "must be 64 lowercase hexadecimal digits"))
}

pub fn write_failed(error: io::Error) -> ApiError {
    let cause = error
        .raw_os_error()
        .map(rustix::io::Errno::from_raw_os_error);
    match cause {
        Some(rustix::io::Errno::NOSPC | rustix::io::Errno::DQUOT) => {
            ApiError::DiskFull(format!("the file cannot be stored: {error}"))
        }
        _ => ApiError::Internal(format!("the file cannot be stored: {error}")),
    }
}

fn disk_failed(error: DiskError) -> ApiError {
    match error {
        DiskError::NotADisk(_) | DiskError::QemuImg { .. } => ApiError::BadImage(chain(&error)),
        DiskError::Io { .. } => ApiError::HostIncompatible {
            problem: chain(&error),
            hint: "install qemu-img (package qemu-utils) on this node",
        },
    }
}

from_node! {
    /// Stores the files of new images.
    Uploads {
        host: Arc<Host>,
        vms: Arc<Vms>,
        settings: Arc<Settings>,
    }
}

impl Uploads {
    /// Receives the rest of an import, and adds it to the known `files`.
    pub async fn take_files(
        &self,
        parts: &mut Streaming<ImportImageRequest>,
        mut files: UploadedFiles,
        pin: &FilePin,
    ) -> Result<UploadedFiles, ApiError> {
        let mut current: Option<(Purpose, Incoming)> = None;
        let mut since_check = 0;

        loop {
            let part = parts.message().await.map_err(|status| {
                ApiError::BadImage(format!("the import was interrupted: {}", status.message()))
            })?;
            match part.map(|part| part.part) {
                Some(Some(Part::Chunk(chunk))) => {
                    let Some((_, incoming)) = &mut current else {
                        return Err(invalid("part", "a chunk must follow the start of its file"));
                    };
                    since_check += chunk.len() as u64;
                    if since_check > CHECK_ROOM_EVERY {
                        has_room(&self.host)?;
                        since_check = 0;
                    }
                    incoming.write(&chunk).map_err(write_failed)?;
                }
                Some(Some(Part::Zeros(count))) => {
                    let Some((
                        Purpose::File(ImageFileKind::Disk) | Purpose::DiskLayer { .. },
                        incoming,
                    )) = &mut current
                    else {
                        return Err(invalid("part", "only a disk can have skipped zeros"));
                    };
                    incoming.write_zeros(count).map_err(write_failed)?;
                }
                Some(Some(Part::BeginFile(kind))) => {
                    self.finish_upload(&mut files, current.take(), pin).await?;
                    let kind = ImageFileKind::try_from(kind).unwrap_or_default();
                    current = Some((Purpose::File(kind), self.new_file()?));
                }
                Some(Some(Part::BeginDiskLayer(key))) => {
                    self.finish_upload(&mut files, current.take(), pin).await?;
                    let key = match key.as_str() {
                        "" => None,
                        key => Some(parse_hash("beginDiskLayer", key)?),
                    };
                    current = Some((Purpose::DiskLayer { key }, self.new_file()?));
                }
                Some(Some(Part::Header(_)) | None) => {
                    return Err(invalid(
                        "part",
                        "must be a chunk or the start of a file after the header",
                    ));
                }
                None => {
                    self.finish_upload(&mut files, current.take(), pin).await?;
                    return Ok(files);
                }
            }
        }
    }

    pub fn importer(&self) -> Importer {
        Importer {
            qemu_img: self.settings.qemu_img.clone(),
            user: self.settings.helper_user,
        }
    }

    pub fn new_file(&self) -> Result<Incoming, ApiError> {
        let name = format!("import-{}", Ulid::generate());
        Incoming::begin(&self.vms.engine().layout, &name).map_err(write_failed)
    }

    async fn finish_upload(
        &self,
        files: &mut UploadedFiles,
        current: Option<(Purpose, Incoming)>,
        pin: &FilePin,
    ) -> Result<(), ApiError> {
        let Some((purpose, incoming)) = current else {
            return Ok(());
        };
        if files.open_key.is_some() && purpose != Purpose::File(ImageFileKind::Outline) {
            return Err(invalid(
                "part",
                "a disk layer with a key must be followed by its outline",
            ));
        }

        match purpose {
            Purpose::File(kind) => self.finish_file(files, kind, incoming, pin).await,
            Purpose::DiskLayer { key } => {
                if files.disk.is_some() || files.disk_layers.len() >= MAX_DISK_LAYERS {
                    let problem =
                        format!("at most {MAX_DISK_LAYERS} layers can be sent, before the disk");
                    return Err(invalid("beginDiskLayer", &problem));
                }
                let blob = self.keep_disk_layer(incoming, pin).await?.blob;
                files.disk_layers.push(DiskLayer { blob, origin: None });
                files.open_key = key;
                Ok(())
            }
        }
    }

    /// Checks a complete file, keeps it, and adds it to `files`.
    pub async fn finish_file(
        &self,
        files: &mut UploadedFiles,
        kind: ImageFileKind,
        mut incoming: Incoming,
        pin: &FilePin,
    ) -> Result<(), ApiError> {
        let is_first = files.kernel.is_none()
            && files.initrd.is_none()
            && files.disk.is_none()
            && files.disk_layers.is_empty();
        if !is_first && (files.is_layer || kind == ImageFileKind::Layer) {
            return Err(invalid("beginFile", "a layer must be the only file"));
        }
        if !is_first && (files.is_cdrom || kind == ImageFileKind::Cdrom) {
            return Err(invalid("beginFile", "a CD must be the only file"));
        }

        match kind {
            ImageFileKind::Layer => {
                let layer = self.keep_layer(incoming, pin).await?;
                files.is_layer = true;
                files.received_disk = Some(layer.blob.sha256);
                files.disk = Some(layer);
            }
            ImageFileKind::Kernel => {
                if !incoming.is_kernel().map_err(write_failed)? {
                    return Err(ApiError::BadImage(
                        "the kernel is neither a bzImage nor an ELF file".to_owned(),
                    ));
                }
                files.kernel = Some(self.keep(incoming, pin).await?);
            }
            ImageFileKind::Initrd => {
                if !incoming.is_initrd().map_err(write_failed)? {
                    return Err(ApiError::BadImage(
                        "the initrd is not a cpio archive, plain or compressed".to_owned(),
                    ));
                }
                files.initrd = Some(self.keep(incoming, pin).await?);
            }
            ImageFileKind::Disk if !files.disk_layers.is_empty() => {
                files.received_disk = Some(incoming.received());
                files.disk = Some(DiskBlob {
                    lower: files.disk_layers.clone(),
                    ..self.keep_disk_layer(incoming, pin).await?
                });
            }
            ImageFileKind::Disk => {
                files.received_disk = Some(incoming.received());
                let (disk, firmware) = self.keep_disk(incoming, Format::of_file, pin).await?;
                files.disk = Some(disk);
                files.firmware = firmware;
            }
            ImageFileKind::Cdrom => {
                files.received_disk = Some(incoming.received());
                let (disk, firmware) = self.keep_disk(incoming, Format::of_cd, pin).await?;
                files.disk = Some(disk);
                // A CD needs no partition table to boot with a BIOS.
                files.firmware = firmware.or(Some(Firmware::Bios));
                files.is_cdrom = true;
            }
            ImageFileKind::Outline => {
                let Some((layer, key)) = files.disk_layers.last_mut().zip(files.open_key.take())
                else {
                    return Err(invalid(
                        "beginFile",
                        "an outline must follow a disk layer with a key",
                    ));
                };
                let outline = self.keep(incoming, pin).await?;
                layer.origin = Some(LayerOrigin { key, outline });
            }
            ImageFileKind::Unspecified => {
                return Err(invalid(
                    "beginFile",
                    "must be kernel, initrd, disk, cdrom or layer",
                ));
            }
        }
        Ok(())
    }

    /// Checks one file of a layered disk, and keeps it. Only the sandboxed QEMU of a VM reads more than its header.
    pub async fn keep_disk_layer(
        &self,
        incoming: Incoming,
        pin: &FilePin,
    ) -> Result<DiskBlob, ApiError> {
        let mut file = File::open(incoming.path()).map_err(write_failed)?;
        check_layer(&mut file).map_err(|problem| disk_failed(problem.into()))?;
        let virtual_bytes = qcow2_virtual_bytes(&mut file)
            .map_err(|error| disk_failed(DiskError::NotADisk(error.into())))?;

        let blob = self.keep(incoming, pin).await?;
        failpoint::reached("image.layer-kept");
        Ok(DiskBlob {
            blob,
            virtual_bytes,
            lower: Vec::new(),
        })
    }

    async fn keep_layer(
        &self,
        mut incoming: Incoming,
        pin: &FilePin,
    ) -> Result<DiskBlob, ApiError> {
        let virtual_bytes = incoming.path().metadata().map_err(write_failed)?.len();
        if virtual_bytes > MAX_APP_LAYER_BYTES || !incoming.is_erofs().map_err(write_failed)? {
            let limit = units::show_size(MAX_APP_LAYER_BYTES);
            return Err(ApiError::BadImage(format!(
                "a layer must be an EROFS file system of at most {limit}"
            )));
        }
        Ok(DiskBlob {
            blob: self.keep(incoming, pin).await?,
            virtual_bytes,
            lower: Vec::new(),
        })
    }

    /// Checks a disk, converts it to qcow2 if necessary, and keeps it. Also returns the firmware that can start it.
    async fn keep_disk(
        &self,
        incoming: Incoming,
        recognize: fn(&mut File) -> Result<Format, NotADisk>,
        pin: &FilePin,
    ) -> Result<(DiskBlob, Option<Firmware>), ApiError> {
        let importer = self.importer();
        let path = incoming.path().to_owned();
        let format = spawn_blocking(move || recognize(&mut File::open(path)?));
        let format = format
            .await
            .map_err(|panic| ApiError::Internal(panic.to_string()))?;
        let disk = match format.map_err(|problem| disk_failed(problem.into()))? {
            Format::Qcow2 => incoming,
            other => {
                let mut converted = self.new_file()?;
                let conversion = importer.convert(incoming.path(), other, converted.path());
                self.while_there_is_room(conversion)
                    .await?
                    .map_err(disk_failed)?;
                converted.is_written_by_others();
                converted
            }
        };

        let virtual_bytes = importer.virtual_bytes(disk.path()).await;
        let virtual_bytes = virtual_bytes.map_err(disk_failed)?;
        let scratch = self.new_file()?;
        let beginning = importer.beginning(disk.path(), BEGINNING, scratch.path());
        let firmware = partitions::firmware(&beginning.await.map_err(disk_failed)?);

        let blob = DiskBlob {
            blob: self.keep(disk, pin).await?,
            virtual_bytes,
            lower: Vec::new(),
        };
        let firmware = firmware.map(|firmware| match firmware {
            partitions::Firmware::Bios => Firmware::Bios,
            partitions::Firmware::Uefi => Firmware::Uefi,
        });
        Ok((blob, firmware))
    }

    /// Runs work that writes files, and returns its result. Fails before the work takes the disk space that is reserved
    /// for the log.
    pub async fn while_there_is_room<T, E>(
        &self,
        work: impl Future<Output = Result<T, E>>,
    ) -> Result<Result<T, E>, ApiError> {
        let mut work = std::pin::pin!(work);
        let mut check = interval(CONVERSION_CHECK);
        check.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                done = &mut work => {
                    if done.is_err() {
                        // `qemu-img` fails in any way when the disk is full.
                        has_room(&self.host)?;
                    }
                    return Ok(done);
                }
                _ = check.tick() => has_room(&self.host)?,
            }
        }
    }

    pub async fn keep(&self, incoming: Incoming, pin: &FilePin) -> Result<Blob, ApiError> {
        if self.host.free_bytes().map_err(write_failed)? < self.host.reserves.disk {
            has_room(&self.host)?;
        }
        let layout = self.vms.engine().layout.clone();
        let pin = pin.clone();
        let kept: Taken = spawn_blocking(move || incoming.keep(&layout, &pin))
            .await
            .map_err(|panic| ApiError::Internal(panic.to_string()))?
            .map_err(write_failed)?;
        Ok(Blob {
            sha256: kept.sha256,
            size_bytes: kept.bytes,
        })
    }
}
