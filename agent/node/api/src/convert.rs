//! Converts the replicated state to the API's messages, and some messages to the state.

use common::cluster::clock::timestamp;
use domain::{
    self, Actor, Constraints, EndCause, Ending, Firmware, Image, ImageId, Life, Owned as _,
    Ownership, Room, State,
};
use prost_types::Timestamp;
use proto::{peer, v1};
use storage::blobs::hex;

use self::spec::guest_agent_message;

pub mod attach;
pub mod egress;
pub mod history;
pub mod isolation;
mod map;
mod node;
pub mod rates;
pub mod screen;
mod snapshot;
pub mod spec;
pub mod steps;
mod vm;
pub mod volume;

pub use self::{
    map::{map, map_result, map_result_of},
    node::{authority_certificate, certificate, node, role},
    snapshot::{capture_mode, operation, pause_ms, report_message, snapshot},
    vm::{seen_state, vm},
};

/// Converts a node's report of its free memory and disk space.
pub fn room(room: peer::Room) -> Room {
    Room {
        memory_mib: room.memory_mib,
        disk_mib: room.disk_mib,
    }
}

/// Converts free memory and disk space to a message.
pub fn room_message(room: Room) -> peer::Room {
    peer::Room {
        memory_mib: room.memory_mib,
        disk_mib: room.disk_mib,
    }
}

/// Converts a request's constraints, which limit the nodes for new VMs.
pub fn constraints(constraints: Option<v1::Constraints>) -> Constraints {
    let v1::Constraints {
        node_labels,
        apart_from,
    } = constraints.unwrap_or_default();
    Constraints {
        node_labels,
        apart_from,
    }
}

/// Converts microseconds to milliseconds.
pub fn ms(us: u64) -> f64 {
    us as f64 / 1e3
}

/// Returns the expiry time of an object, and the id of its lease. An object has at most one of them.
pub fn lifetime(life: Life) -> (Option<Timestamp>, String) {
    match life {
        Life::Unbounded => (None, String::new()),
        Life::Until(end) => (Some(timestamp(end)), String::new()),
        Life::Leased(lease) => (None, lease.to_string()),
    }
}

fn ending_message(ending: &Ending) -> v1::Ending {
    let cause = match ending.cause {
        EndCause::Stopped => v1::EndCause::Stopped,
        EndCause::Poweroff => v1::EndCause::Poweroff,
        EndCause::Reboot => v1::EndCause::Reboot,
        EndCause::Panic => v1::EndCause::Panic,
        EndCause::Crash => v1::EndCause::Crash,
        EndCause::OutOfMemory => v1::EndCause::OutOfMemory,
        EndCause::BootFailed => v1::EndCause::BootFailed,
        EndCause::StartFailed => v1::EndCause::StartFailed,
        EndCause::HostLost => v1::EndCause::HostLost,
        EndCause::Unseen => v1::EndCause::Unseen,
        EndCause::Exited => v1::EndCause::Exited,
    };
    v1::Ending {
        cause: cause.into(),
        detail: ending.detail.clone(),
        at: Some(timestamp(ending.at)),
        exit_code: ending.exit_code,
    }
}

/// Returns with whom an object is shared. `None` if `by` may not change that.
pub fn sharing(ownership: &Ownership, by: &Actor) -> Option<v1::Sharing> {
    ownership.is_ruled_by(by).then(|| v1::Sharing {
        everyone: ownership.everyone,
        owners: ownership.shared_with.iter().cloned().collect(),
    })
}

/// Returns an image's name as `by` sees it. Empty if `by` may not see the image.
fn image_name(state: &State, by: &Actor, image: ImageId) -> String {
    let image = state.images.get(&image);
    let visible = image.filter(|image| image.ownership.is_seen_by(by));
    visible.map_or_else(String::new, |image| image.name_for(by))
}

/// Converts an image to a message for `by`.
pub fn image(state: &State, by: &Actor, image: &Image) -> v1::Image {
    v1::Image {
        id: image.id.to_string(),
        owner: image.ownership.owner.clone(),
        sharing: sharing(&image.ownership, by),
        name: image.name.clone(),
        files: image_files(image),
        disk_layers: image.disk_layers().iter().map(disk_layer).collect(),
        cmdline: image.cmdline.clone(),
        ready_line: image.ready_line.clone().unwrap_or_default(),
        boot_timeout_ms: image.boot_timeout_ms,
        nodes: image
            .nodes
            .iter()
            .map(|node| state.node_name(*node))
            .collect(),
        warnings: Vec::new(),
        in_store: image.is_in_bucket,
        single_copy: state.has_single_copy(domain::Holding::Image(image.id)),
        created_at: Some(timestamp(image.created_at)),
        guest_agent: guest_agent_message(image.guest_agent).into(),
        hardware: screen::hardware_message(&image.hardware),
        firmware: match image.firmware {
            None => v1::Firmware::Unspecified,
            Some(Firmware::Bios) => v1::Firmware::Bios,
            Some(Firmware::Uefi) => v1::Firmware::Uefi,
        }
        .into(),
    }
}

pub fn disk_layer(layer: &domain::DiskLayer) -> v1::DiskLayer {
    let origin = layer.origin.as_ref();
    v1::DiskLayer {
        sha256: hex(&layer.blob.sha256),
        size_bytes: layer.blob.size_bytes,
        key: origin.map(|origin| hex(&origin.key)).unwrap_or_default(),
        outline_sha256: origin
            .map(|origin| hex(&origin.outline.sha256))
            .unwrap_or_default(),
    }
}

fn image_files(image: &Image) -> Vec<v1::ImageFile> {
    use v1::ImageFileKind::{Cdrom, Disk, Initrd, Kernel, Layer};

    let kernel = image.kernel.iter().map(|blob| image_file(Kernel, blob, 0));
    let initrd = image.initrd.iter().map(|blob| image_file(Initrd, blob, 0));
    let disk = image.disk.iter().map(|disk| {
        if image.is_layer {
            image_file(Layer, &disk.blob, 0)
        } else if image.is_cdrom() {
            image_file(Cdrom, &disk.blob, 0)
        } else {
            image_file(Disk, &disk.blob, disk.virtual_bytes)
        }
    });
    kernel.chain(initrd).chain(disk).collect()
}

fn image_file(kind: v1::ImageFileKind, blob: &domain::Blob, virtual_bytes: u64) -> v1::ImageFile {
    v1::ImageFile {
        kind: kind.into(),
        sha256: hex(&blob.sha256),
        size_bytes: blob.size_bytes,
        virtual_bytes,
    }
}
