//! Decides between which layers of an image the tools belong.

use client::failure::Failure;
use container::root::{
    Touched,
    system::{self, Footprint},
};

use super::install::ToolSet;
use crate::import::{Container, KnownExtra};

/// The result of an installation, which the cluster has.
#[derive(Clone, Copy)]
pub struct ToolsLayer {
    pub set: ToolSet,
    /// The number of the image's layers below it.
    pub position: usize,
    /// True if there was nothing to install. Images then leave the layer out, and share all with plain imports.
    pub is_empty: bool,
}

/// What the owner's earlier builds and imports have found out about the lowest layers of an image.
pub struct KnownPrefix {
    /// The number of these layers. They need no download.
    pub layers: usize,
    pub tools: Option<ToolsLayer>,
    /// The position of the tools, unless a further layer interferes.
    position: usize,
    footprint: Footprint,
}

impl KnownPrefix {
    /// Describes layers without tools, of which none after the first `system_layers` changes the system.
    pub fn plain(layers: usize, system_layers: usize) -> Self {
        Self {
            layers,
            tools: None,
            position: system_layers.max(1),
            footprint: Footprint::default(),
        }
    }

    /// Adds an installation, unless a known layer above it changes the system.
    pub fn with_tools(mut self, set: ToolSet, extra: &KnownExtra) -> Self {
        if extra.after < self.position {
            return self;
        }

        let is_empty = extra.paths.is_empty();
        self.layers = if is_empty {
            self.layers.max(extra.after)
        } else {
            extra.covered
        };
        self.position = extra.after;
        self.tools = Some(ToolsLayer {
            set,
            position: extra.after,
            is_empty,
        });
        for entry in &extra.paths {
            self.footprint.add(&entry.path, entry.is_folder);
        }
        self
    }

    /// Returns how many of the image's layers must be below the tools. Downloads the layers after this prefix.
    pub async fn position_in(&self, container: &Container) -> Result<usize, Failure> {
        let first = self.layers.max(self.position);
        let layers = container
            .touched(first..container.image.digests().len())
            .await?;

        let last = layers
            .iter()
            .rposition(|entries| entries.iter().any(|entry| self.interferes(entry)));
        Ok(last.map_or(self.position, |index| first + index + 1))
    }

    fn interferes(&self, Touched { path, is_folder }: &Touched) -> bool {
        system::is_changed_by(path, *is_folder) || self.footprint.collides_with(path, *is_folder)
    }
}
