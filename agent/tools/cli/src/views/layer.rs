//! Application layers, as they are printed.

use container::application::Difference;
use proto::v1;
use serde::Serialize;

use super::{TimeView, age, holders, image::ImageView};
use crate::output::{Column, Row, column, wide};

/// A layer.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct LayerView {
    pub id: String,
    pub name: String,
    pub owner: String,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub sharing: Option<v1::Sharing>,
    pub sha256: String,
    pub size_bytes: u64,
    pub nodes: Vec<String>,
    pub in_store: bool,
    pub single_copy: bool,
    pub created_at: Option<TimeView>,
}

impl From<ImageView> for LayerView {
    fn from(mut image: ImageView) -> Self {
        let file = image.files.pop().map(|file| (file.sha256, file.size_bytes));
        let (sha256, size_bytes) = file.unwrap_or_default();
        Self {
            id: image.id,
            name: image.name,
            owner: image.owner,
            sharing: image.sharing,
            sha256,
            size_bytes,
            nodes: image.nodes,
            in_store: image.in_store,
            single_copy: image.single_copy,
            created_at: image.created_at,
        }
    }
}

impl Row for LayerView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("NAME", |layer| layer.name.clone()),
        column("SIZE", |layer| units::show_size(layer.size_bytes)),
        column("NODES", |layer| {
            holders(&layer.nodes, layer.in_store).join(",")
        }),
        column("AGE", |layer| age(layer.created_at)),
        wide("ID", |layer| layer.id.clone()),
    ];

    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }
}

impl Row for v1::LayerMount {
    const COLUMNS: &'static [Column<Self>] = &[
        column("PATH", |mount| mount.path.clone()),
        column("LAYERS", |mount| mount.layers.join(",")),
        column("ACCESS", access_text),
    ];
}

fn access_text(mount: &v1::LayerMount) -> String {
    if mount.read_only {
        "read-only".to_owned()
    } else {
        "writable".to_owned()
    }
}

/// A path in which two layers differ.
#[derive(Debug, Clone, PartialEq, Serialize)]
pub struct DifferenceView {
    change: &'static str,
    path: String,
}

impl From<(String, Difference)> for DifferenceView {
    fn from((path, difference): (String, Difference)) -> Self {
        let change = match difference {
            Difference::Added => "added",
            Difference::Removed => "removed",
            Difference::Changed => "changed",
        };
        Self { change, path }
    }
}

impl Row for DifferenceView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("CHANGE", |difference| difference.change.to_owned()),
        column("PATH", |difference| difference.path.clone()),
    ];
}
