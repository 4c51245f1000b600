//! Images, as they are printed.

use proto::v1;
use serde::Serialize;

use super::{TimeView, age, holders, resources::stated, time};
use crate::output::Row;

/// An image, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct ImageView {
    pub id: String,
    pub name: String,
    pub owner: String,
    /// Present only for its owner and for administrators.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<v1::Sharing>,
    /// The size of `files` and `disk_layers`, including those that other images share.
    pub size_bytes: u64,
    pub files: Vec<v1::ImageFile>,
    /// The layers below the disk in `files`, lowest first.
    pub disk_layers: Vec<DiskLayerView>,
    pub cmdline: String,
    pub ready_line: String,
    pub boot_timeout_ms: u64,
    pub nodes: Vec<String>,
    pub in_store: bool,
    pub single_copy: bool,
    pub created_at: Option<TimeView>,
    pub guest_agent: &'static str,
    /// Present only if the image boots from its disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub firmware: Option<&'static str>,
}

/// A layer of an image's disk.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct DiskLayerView {
    pub sha256: String,
    pub size_bytes: u64,
}

impl From<v1::Image> for ImageView {
    fn from(image: v1::Image) -> Self {
        let guest_agent = image.guest_agent().word();
        let firmware = stated(image.firmware()).map(v1::Firmware::word);
        let file_bytes: u64 = image.files.iter().map(|file| file.size_bytes).sum();
        let layer_bytes: u64 = image.disk_layers.iter().map(|layer| layer.size_bytes).sum();

        Self {
            guest_agent,
            firmware,
            id: image.id,
            name: image.name,
            owner: image.owner,
            sharing: image.sharing,
            files: image.files,
            disk_layers: image
                .disk_layers
                .into_iter()
                .map(DiskLayerView::from)
                .collect(),
            size_bytes: file_bytes + layer_bytes,
            cmdline: image.cmdline,
            ready_line: image.ready_line,
            boot_timeout_ms: image.boot_timeout_ms,
            nodes: image.nodes,
            in_store: image.in_store,
            single_copy: image.single_copy,
            created_at: time(image.created_at),
        }
    }
}

impl From<v1::DiskLayer> for DiskLayerView {
    fn from(layer: v1::DiskLayer) -> Self {
        Self {
            sha256: layer.sha256,
            size_bytes: layer.size_bytes,
        }
    }
}

impl Row for ImageView {
    const MINOR: &'static [&'static str] = &["FILES", "NODES"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }

    fn header(wide: bool) -> Vec<&'static str> {
        let mut header = vec!["NAME", "FILES", "SIZE", "DISK", "NODES", "AGE"];
        if wide {
            header.extend(["ID", "CMDLINE", "READY LINE", "GUEST AGENT"]);
        }
        header
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let disk: u64 = self.files.iter().map(|file| file.virtual_bytes).sum();
        let mut cells = vec![
            self.name.clone(),
            self.files
                .iter()
                .map(|file| file.kind().word())
                .collect::<Vec<_>>()
                .join(","),
            units::show_size(self.size_bytes),
            if disk == 0 {
                String::new()
            } else {
                units::show_size(disk)
            },
            holders(&self.nodes, self.in_store).join(","),
            age(self.created_at),
        ];
        if wide {
            cells.extend([
                self.id.clone(),
                self.cmdline.clone(),
                self.ready_line.clone(),
                self.guest_agent.to_owned(),
            ]);
        }
        cells
    }
}
