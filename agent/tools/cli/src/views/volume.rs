//! Volumes and their mounts, as they are printed.

use std::collections::BTreeMap;

use proto::v1::{self, VolumeLocation};
use serde::Serialize;
use units::show_size;

use super::{
    TimeView, age, labels_text,
    owner::{owners_text, sharing_text},
    resources::stated,
    time,
};
use crate::output::{Column, Row, column, wide};

/// A volume, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct VolumeView {
    pub id: String,
    pub name: String,
    pub owner: String,
    /// Present only for its owner and for administrators, like `writers`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<v1::Sharing>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writers: Option<v1::Sharing>,
    pub location: &'static str,
    pub node: String,
    pub host_path: String,
    pub read_only: bool,
    pub used_bytes: u64,
    /// `None` for a host's folder without a limit.
    pub limit_bytes: Option<u64>,
    pub vms: Vec<String>,
    pub vm_count: u32,
    pub labels: BTreeMap<String, String>,
    pub created_at: Option<TimeView>,
}

impl From<v1::Volume> for VolumeView {
    fn from(volume: v1::Volume) -> Self {
        Self {
            location: volume.location().word(),
            id: volume.id,
            name: volume.name,
            owner: volume.owner,
            sharing: volume.sharing,
            writers: volume.writers,
            node: volume.node,
            host_path: volume.host_path,
            read_only: volume.read_only,
            used_bytes: volume.used_bytes,
            limit_bytes: stated(volume.limit_bytes),
            vms: volume.vms,
            vm_count: volume.vm_count,
            labels: volume.labels,
            created_at: time(volume.created_at),
        }
    }
}

impl VolumeView {
    /// Says where the files are.
    pub(super) fn place(&self) -> String {
        match (self.node.as_str(), self.host_path.as_str()) {
            ("", _) => format!("({})", self.location),
            (node, "") => node.to_owned(),
            (node, path) => format!("{node}:{path}"),
        }
    }

    /// Empty for a host's folder without a limit, whose files are not counted.
    pub(super) fn used_text(&self) -> String {
        self.limit_bytes
            .map_or_else(String::new, |_| show_size(self.used_bytes))
    }

    /// Says what the caller may do with the files.
    pub(super) fn access(&self) -> &'static str {
        if self.location == VolumeLocation::Lost.word() {
            "no access"
        } else if self.read_only {
            "read-only"
        } else {
            "read-write"
        }
    }

    /// Says who else may read and write. Empty if the caller may not know that.
    pub fn sharing_text(&self) -> String {
        let Some(sharing) = &self.sharing else {
            return String::new();
        };

        let nobody = v1::Sharing::default();
        let readers = sharing_text(sharing);
        match &self.writers {
            Some(writers) if *writers != nobody => {
                format!("{readers}; writable for {}", owners_text(writers))
            }
            _ if *sharing == nobody => readers,
            _ => format!("{readers}; read-only"),
        }
    }

    /// Names the VMs that mount the volume, and counts those that the answer leaves out.
    pub(super) fn vms_text(&self) -> String {
        let names = self.vms.join(", ");
        match (self.vm_count as usize).saturating_sub(self.vms.len()) {
            0 => names,
            others if names.is_empty() => format!("{others} of other owners"),
            others => format!("{names} and {others} more"),
        }
    }
}

impl Row for VolumeView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |volume| volume.name.clone()),
        column("USED", Self::used_text),
        column("SIZE", |volume| {
            volume.limit_bytes.map_or_else(String::new, show_size)
        }),
        column("LOCATION", Self::place),
        column("ACCESS", |volume| volume.access().to_owned()),
        column("VMS", |volume| volume.vm_count.to_string()),
        column("AGE", |volume| age(volume.created_at)),
        wide("ID", |volume| volume.id.clone()),
        wide("LABELS", |volume| labels_text(&volume.labels)),
        wide("SHARING", Self::sharing_text),
    ];
    const MINOR: &'static [&'static str] = &["AGE", "ACCESS"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

/// Returns a mount in the form of `--volume`.
pub(super) fn mount_text(mount: &v1::VolumeMount) -> String {
    let volume = if mount.volume.is_empty() {
        "(hidden)"
    } else {
        &mount.volume
    };
    let mode = if mount.read_only { ":ro" } else { "" };
    format!("{}={volume}{mode}", mount.path)
}
