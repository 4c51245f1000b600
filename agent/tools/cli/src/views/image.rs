//! Images, as they are printed.

use proto::v1;
use serde::Serialize;

use super::{TimeView, age, holders, list_cell, resources::stated, time, unless_zero};
use crate::output::{Column, Row, column, wide};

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
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub hardware: Vec<v1::PlainHardware>,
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
        let hardware = image.hardware().collect();
        let file_bytes: u64 = image.files.iter().map(|file| file.size_bytes).sum();
        let layer_bytes: u64 = image.disk_layers.iter().map(|layer| layer.size_bytes).sum();

        Self {
            guest_agent,
            firmware,
            hardware,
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
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |image| image.name.clone()),
        column("FILES", |image| {
            list_cell(image.files.iter().map(|file| file.kind().word()), ",")
        }),
        column("SIZE", |image| units::show_size(image.size_bytes)),
        column("DISK", |image| {
            unless_zero(
                image.files.iter().map(|file| file.virtual_bytes).sum(),
                units::show_size,
            )
        }),
        column("NODES", |image| {
            holders(&image.nodes, image.in_store).join(",")
        }),
        column("AGE", |image| age(image.created_at)),
        wide("ID", |image| image.id.clone()),
        wide("CMDLINE", |image| image.cmdline.clone()),
        wide("READY LINE", |image| image.ready_line.clone()),
        wide("GUEST AGENT", |image| image.guest_agent.to_owned()),
    ];
    const MINOR: &'static [&'static str] = &["FILES", "NODES"];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}
