//! Sets of files of a node.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use std::collections::BTreeSet;

use domain::{Content, FileId, VmId};
use qemu::record::VmRecord;

/// A set of files of a node, by name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FileSet {
    /// Bases and memory layers.
    pub bases: BTreeSet<String>,
    /// Snapshot streams.
    pub streams: BTreeSet<String>,
    /// Disk layers.
    pub layers: BTreeSet<String>,
    pub images: BTreeSet<String>,
}

impl FileSet {
    /// The files of a snapshot.
    pub fn of_content(content: &Content) -> Self {
        let mut files = Self::default();
        files.add_content(content);
        files
    }

    /// A set of disk layers.
    pub fn of_layers(layers: &[FileId]) -> Self {
        let mut files = Self::default();
        files.add_layers(layers);
        files
    }

    /// Adds the files of a snapshot.
    pub fn add_content(&mut self, content: &Content) {
        self.bases
            .extend(content.memory().map(|used| name(used.file)));
        self.streams.insert(name(content.stream));
        self.add_layers(&content.layers);
    }

    /// Adds disk layers.
    pub fn add_layers(&mut self, layers: &[FileId]) {
        self.layers.extend(layers.iter().map(|layer| name(*layer)));
    }

    /// Adds all files of `others`.
    pub fn add(&mut self, others: &Self) {
        self.bases.extend(others.bases.iter().cloned());
        self.streams.extend(others.streams.iter().cloned());
        self.layers.extend(others.layers.iter().cloned());
        self.images.extend(others.images.iter().cloned());
    }

    /// Adds a file by its path relative to the data directory.
    pub fn add_file(&mut self, path: &str) {
        if let Some((files, name)) = self.of(path) {
            files.insert(name.to_owned());
        }
    }

    /// True if the set contains the file with this path relative to the data directory.
    pub fn contains(&self, path: &str) -> bool {
        let mut file = Self::default();
        file.add_file(path);
        !file.is_disjoint(self)
    }

    /// The paths of all files, relative to the data directory.
    pub fn paths(&self) -> impl Iterator<Item = String> {
        let folders = [
            ("images", &self.images, ""),
            ("bases", &self.bases, ""),
            ("streams", &self.streams, ""),
            ("layers", &self.layers, ".qcow2"),
        ];
        folders.into_iter().flat_map(|(folder, names, ending)| {
            names
                .iter()
                .map(move |name| format!("{folder}/{name}{ending}"))
        })
    }

    fn of<'a>(&mut self, path: &'a str) -> Option<(&mut BTreeSet<String>, &'a str)> {
        let (folder, name) = path.split_once('/')?;
        Some(match folder {
            "bases" => (&mut self.bases, name),
            "streams" => (&mut self.streams, name),
            "layers" => (&mut self.layers, name.strip_suffix(".qcow2")?),
            "images" => (&mut self.images, name),
            _ => return None,
        })
    }

    /// True if no file is in both sets.
    pub fn is_disjoint(&self, others: &Self) -> bool {
        self.bases.is_disjoint(&others.bases)
            && self.streams.is_disjoint(&others.streams)
            && self.layers.is_disjoint(&others.layers)
            && self.images.is_disjoint(&others.images)
    }

    /// Adds the files to which a VM's record refers.
    pub fn add_record(&mut self, record: &VmRecord) {
        for map in record.memory_maps() {
            self.bases
                .extend(map.files().iter().map(|file| file.0.clone()));
        }
        self.layers
            .extend(record.layer_files().map(|layer| layer.0));
        self.images.extend(record.image_disk.clone());
        self.images.extend(record.image_layers.iter().cloned());
    }

    /// Removes all files of `others` from the set.
    pub fn without(mut self, others: &Self) -> Self {
        self.bases.retain(|name| !others.bases.contains(name));
        self.streams.retain(|name| !others.streams.contains(name));
        self.layers.retain(|name| !others.layers.contains(name));
        self.images.retain(|name| !others.images.contains(name));
        self
    }
}

fn name(id: u128) -> String {
    VmId(id).to_string()
}
