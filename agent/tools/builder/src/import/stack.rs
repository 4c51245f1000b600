//! What the disk of an import is made of, and the keys under which the cluster knows its files.

use std::path::{Path, PathBuf};

use client::failure::Failure;
use container::{
    digest,
    image::{Image, file_digest},
    root::{FORMAT, plan::Weight},
};
use serde_json::{Value, json};

use crate::{
    tiny::Tiny,
    work::{about, refused},
};

/// The layers to import.
#[derive(Debug, Clone)]
pub struct Stack {
    /// Number of the image's layers, from the lowest.
    pub layers: usize,
    pub extra: Option<Extra>,
    /// Folders in which every user may change everything. They affect only the top file.
    pub open_folders: Vec<PathBuf>,
}

impl Stack {
    /// An image as it is.
    pub fn of(image: &Image) -> Self {
        Self {
            layers: image.digests().len(),
            extra: None,
            open_folders: Vec::new(),
        }
    }
}

/// A layer that is put between those of an image.
#[derive(Debug, Clone)]
pub struct Extra {
    /// Stands for the content: layers with the same id on the same parents can replace each other.
    pub id: String,
    /// Number of the image's layers below it.
    pub after: usize,
    /// A tar archive. Without it, the import fails with `Reason::NotFound` unless the cluster has the layer.
    pub archive: Option<PathBuf>,
}

pub(super) enum LevelSource {
    Modules(PathBuf),
    /// A layer of the image, by its index.
    Layer(usize),
    Extra(Option<PathBuf>),
}

/// One of the archives that make a disk.
pub(super) struct Level {
    pub source: LevelSource,
    /// Hash of this level and of all below it.
    pub key: String,
    pub weight: Weight,
}

impl Level {
    /// The index of the image's layer, if this is one.
    pub fn layer(&self) -> Option<usize> {
        match self.source {
            LevelSource::Layer(index) => Some(index),
            _ => None,
        }
    }
}

/// Returns the levels of a stack, the lowest first.
pub(super) fn levels(image: &Image, stack: &Stack, tiny: &Tiny) -> Result<Vec<Level>, Failure> {
    let mut levels = Vec::new();
    if let Some(path) = &tiny.modules {
        let key = key_above(&levels, &json!(["modules", sha256(path)?]));
        levels.push(separate(LevelSource::Modules(path.clone()), key));
    }

    let sizes = image.sizes();
    for index in 0..=stack.layers {
        if let Some(extra) = stack.extra.as_ref().filter(|extra| extra.after == index) {
            let key = extra_key(&levels, &extra.id);
            levels.push(separate(LevelSource::Extra(extra.archive.clone()), key));
        }
        if let Some(&bytes) = sizes[..stack.layers].get(index) {
            levels.push(Level {
                source: LevelSource::Layer(index),
                key: key_above(&levels, &json!(["layer", image.digests()[index]])),
                weight: Weight {
                    bytes,
                    is_separate: false,
                },
            });
        }
    }
    Ok(levels)
}

fn separate(source: LevelSource, key: String) -> Level {
    Level {
        source,
        key,
        weight: Weight {
            bytes: 0,
            is_separate: true,
        },
    }
}

pub(super) fn extra_key(below: &[Level], id: &str) -> String {
    key_above(below, &json!(["extra", id]))
}

fn key_above(below: &[Level], content: &Value) -> String {
    let inputs = json!([FORMAT, below.last().map(|level| &level.key), content]);
    digest::digits(&digest::of(inputs.to_string().as_bytes())).to_owned()
}

/// Returns the SHA-256 of a local file, as the API writes it.
pub(crate) fn sha256(path: &Path) -> Result<String, Failure> {
    let digest = file_digest(path).map_err(|error| about(path.display(), &refused(error)))?;
    Ok(digest::digits(&digest).to_owned())
}
