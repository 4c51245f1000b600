//! Application layers, as they are printed.

use container::application::Difference;
use proto::v1;
use serde::Serialize;

use super::{TimeView, age, holders, image::ImageView};
use crate::output::Row;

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
    fn owner(&self) -> Option<&str> {
        Some(&self.owner)
    }

    fn header(wide: bool) -> Vec<&'static str> {
        ["NAME", "SIZE", "NODES", "AGE"]
            .into_iter()
            .chain(wide.then_some("ID"))
            .collect()
    }

    fn cells(&self, wide: bool) -> Vec<String> {
        let cells = [
            self.name.clone(),
            units::show_size(self.size_bytes),
            holders(&self.nodes, self.in_store).join(","),
            age(self.created_at),
        ];
        cells
            .into_iter()
            .chain(wide.then(|| self.id.clone()))
            .collect()
    }
}

impl Row for v1::LayerMount {
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["PATH", "LAYERS", "ACCESS"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        let access = if self.read_only {
            "read-only"
        } else {
            "writable"
        };
        vec![self.path.clone(), self.layers.join(","), access.to_owned()]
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
    fn header(_wide: bool) -> Vec<&'static str> {
        vec!["CHANGE", "PATH"]
    }

    fn cells(&self, _wide: bool) -> Vec<String> {
        vec![self.change.to_owned(), self.path.clone()]
    }
}
