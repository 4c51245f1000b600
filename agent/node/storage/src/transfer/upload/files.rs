//! Says which files of an object are to be uploaded, and in which queue the object waits. Pure.
#![deny(clippy::disallowed_types, clippy::disallowed_methods)]

use domain::{Content, Holding, Image, Safety, State};

use crate::transfer::{
    file::{self, Expected, FileName},
    source::upload_of,
};

/// An object that lacks more bytes than this is large.
const LARGE: u64 = 256 << 20;

#[derive(Debug, Clone, Copy)]
pub(super) struct LocalFile {
    pub name: FileName,
    pub expected: Expected,
    /// The bytes that the object uses of the file.
    pub bytes: u64,
}

/// Each class has its own queue and slots, so that none waits for another.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Class {
    SmallSnapshot,
    LargeSnapshot,
    SmallImage,
    LargeImage,
}

impl Class {
    /// The number of jobs of each class that run at once.
    pub const SLOTS: [(Self, usize); 4] = [
        (Self::SmallSnapshot, 4),
        (Self::LargeSnapshot, 2),
        (Self::SmallImage, 1),
        (Self::LargeImage, 1),
    ];

    pub fn of(object: Holding, files: &[LocalFile]) -> Self {
        let is_large = files.iter().map(|file| file.bytes).sum::<u64>() > LARGE;
        match object {
            Holding::Snapshot(_) if is_large => Self::LargeSnapshot,
            Holding::Snapshot(_) => Self::SmallSnapshot,
            Holding::Image(_) if is_large => Self::LargeImage,
            Holding::Image(_) => Self::SmallImage,
        }
    }
}

/// The files of an object that the bucket lacks. `None` if the object is deleted, or not on disk yet.
pub(super) fn missing_files(state: &State, object: Holding) -> Option<Vec<LocalFile>> {
    let mut files = match object {
        Holding::Image(id) => of_image(state.images.get(&id)?),
        Holding::Snapshot(_) => of_snapshot(content_of(state, object)?),
    };
    files.retain(|file| upload_of(state, file.name).is_none());
    Some(files)
}

/// The working set of a snapshot, if the bucket lacks it. The file need not exist.
pub(super) fn missing_working_set(state: &State, object: Holding) -> Option<LocalFile> {
    let name = FileName::WorkingSet(content_of(state, object)?.stream);
    upload_of(state, name).is_none().then_some(LocalFile {
        name,
        expected: Expected::Parts,
        bytes: 0,
    })
}

/// The content of a snapshot that is on disk.
pub(super) fn content_of(state: &State, object: Holding) -> Option<&Content> {
    let Holding::Snapshot(id) = object else {
        return None;
    };
    let content = state.snapshots.get(&id)?.content.as_ref();
    content.filter(|content| content.safety != Safety::Memory)
}

fn of_image(image: &Image) -> Vec<LocalFile> {
    let mut files: Vec<_> = image
        .blobs()
        .map(|blob| LocalFile {
            name: FileName::Image(blob.sha256),
            expected: Expected::Name,
            bytes: blob.size_bytes,
        })
        .collect();
    files.sort_by_key(|file| file.name);
    files.dedup_by_key(|file| file.name);
    files
}

fn of_snapshot(content: &Content) -> Vec<LocalFile> {
    file::of_snapshot(content)
        .into_iter()
        .map(|(name, expected)| LocalFile {
            name,
            expected,
            bytes: used_bytes(content, name),
        })
        .collect()
}

fn used_bytes(content: &Content, name: FileName) -> u64 {
    let used = match name {
        FileName::Base(id) => content.memory().find(|used| used.file == id),
        FileName::DiskLayer(id) => content
            .files
            .disk
            .iter()
            .copied()
            .find(|used| used.file == id),
        _ => return content.stream_bytes,
    };
    // A flat snapshot knows only the size of its newest disk layer.
    used.map_or(content.layer_bytes, |used| used.bytes)
}
