//! The files that nodes exchange: their names on disk and in messages, and how a complete file is verified.

use std::{fs::File, io, path::PathBuf};

use domain::{BucketFile, Content, FileId, Safety, VmId};
use proto::peer::{HeldFile, held_file};
use qemu::{
    bases::Bases,
    checksum::{self, Checksum, PageSums, Sparse},
    layout::{self, Layout},
    starter_base,
};

use crate::{
    blobs::{hex, unhex},
    hash::Sha256,
    names::{base_name, layer_name, stream_name},
};

/// The name of an immutable file.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum FileName {
    /// A base or a memory layer, which snapshots share.
    Base(FileId),
    DiskLayer(FileId),
    /// A snapshot's stream.
    Stream(FileId),
    /// A file of an image, by the SHA-256 of its content.
    Image([u8; 32]),
    /// What the guest of the snapshot with this stream reads first. The snapshot is complete without it.
    WorkingSet(FileId),
}

/// How a received file is verified.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Expected {
    /// No checksum of the whole file exists yet. Each part was verified when it arrived.
    Parts,
    /// Checksum of the file's data without holes, see [`Sparse`].
    Sparse(Checksum),
    /// Checksum of the pages that the snapshot with this stream uses, see [`PageSums`].
    Pages {
        /// The stream, which has the memory map.
        stream: FileId,
        sum: Checksum,
    },
    /// Checksum of all bytes.
    Bytes(Checksum),
    /// The file's name is the hash of its content.
    Name,
}

impl FileName {
    /// Parses the name in a message from another node. `None` if it is invalid.
    pub fn of(message: &HeldFile) -> Option<Self> {
        Some(match message.file.as_ref()? {
            held_file::File::Base(name) => Self::Base(parse_id(name)?),
            held_file::File::Layer(name) => Self::DiskLayer(parse_id(name)?),
            held_file::File::Stream(name) => Self::Stream(parse_id(name)?),
            held_file::File::Image(name) => Self::Image(unhex(name)?),
            held_file::File::WorkingSet(name) => Self::WorkingSet(parse_id(name)?),
        })
    }

    /// True for the [base of a starter](starter_base), which belongs to no lineage.
    pub fn is_starter_base(self) -> bool {
        matches!(self, Self::Base(id) if starter_base::checksum(id).is_some())
    }

    /// The name in a message to another node.
    pub fn message(self) -> HeldFile {
        let file = match self {
            Self::Base(id) => held_file::File::Base(VmId(id).to_string()),
            Self::DiskLayer(id) => held_file::File::Layer(VmId(id).to_string()),
            Self::Stream(id) => held_file::File::Stream(VmId(id).to_string()),
            Self::Image(sha256) => held_file::File::Image(hex(&sha256)),
            Self::WorkingSet(id) => held_file::File::WorkingSet(VmId(id).to_string()),
        };
        HeldFile { file: Some(file) }
    }

    /// The name under which the state lists the file's upload.
    pub fn in_bucket(self) -> BucketFile {
        match self {
            Self::Base(id) => BucketFile::Base(id),
            Self::DiskLayer(id) => BucketFile::Layer(id),
            Self::Stream(id) => BucketFile::Stream(id),
            Self::Image(sha256) => BucketFile::Image(sha256),
            Self::WorkingSet(id) => BucketFile::WorkingSet(id),
        }
    }

    /// The file's name in the page server's file system.
    pub fn shown(self) -> String {
        match self {
            Self::Base(id) => format!("base-{}", VmId(id)),
            Self::DiskLayer(id) => format!("layer-{}", VmId(id)),
            Self::Stream(id) => format!("stream-{}", VmId(id)),
            Self::Image(sha256) => format!("image-{}", hex(&sha256)),
            Self::WorkingSet(id) => format!("hot-{}", VmId(id)),
        }
    }

    /// Parses a name from the page server's file system.
    pub fn of_shown(shown: &str) -> Option<Self> {
        let (kind, name) = shown.split_once('-')?;
        match kind {
            "base" => parse_id(name).map(Self::Base),
            "layer" => parse_id(name).map(Self::DiskLayer),
            "stream" => parse_id(name).map(Self::Stream),
            "image" => unhex(name).map(Self::Image),
            "hot" => parse_id(name).map(Self::WorkingSet),
            _ => None,
        }
    }

    /// The file's path relative to the data directory.
    pub fn relative(self) -> String {
        match self {
            Self::Base(id) => layout::base(&base_name(id)),
            Self::DiskLayer(id) => layout::layer(&layer_name(id)),
            Self::Stream(id) => layout::stream(&stream_name(id)),
            Self::Image(sha256) => layout::image(&hex(&sha256)),
            Self::WorkingSet(id) => layout::working_set(&stream_name(id)),
        }
    }

    pub fn path(self, layout: &Layout) -> PathBuf {
        layout.root().join(self.relative())
    }

    /// The path of the partial file, relative to the data directory. No complete file has a name that ends in `.part`.
    pub fn relative_part(self) -> String {
        format!("{}.part", self.relative())
    }

    /// The path of the partial file.
    pub fn part(self, layout: &Layout) -> PathBuf {
        layout.root().join(self.relative_part())
    }

    /// True if the content of `file` is as expected.
    pub fn is_whole(self, file: &File, expected: Expected, bases: &Bases) -> io::Result<bool> {
        match expected {
            Expected::Parts => Ok(true),
            Expected::Sparse(sum) => {
                let mut sparse = Sparse::begin(file.try_clone()?)?;
                loop {
                    if let Some(found) = sparse.step()? {
                        return Ok(found == sum);
                    }
                }
            }
            Expected::Pages { stream, sum } => {
                let (Self::Base(id), Some(map)) = (self, bases.map_of(&stream_name(stream))?)
                else {
                    return Ok(false);
                };
                let sums = PageSums::of(file)?;
                Ok(map
                    .position(&base_name(id))
                    .is_some_and(|at| sums.sum(&map.used_pages()[at as usize]) == sum))
            }
            Expected::Bytes(sum) => Ok(checksum::of_open_file(file)? == sum),
            Expected::Name => Ok(self == Self::Image(Sha256::of_file(file)?)),
        }
    }
}

/// The files of a snapshot, and how to verify each: disk layers from the lowest up, then the memory, then the stream.
/// Files that other snapshots may need come first.
pub fn of_snapshot(content: &Content) -> Vec<(FileName, Expected)> {
    let sums = match &content.safety {
        Safety::Memory => None,
        Safety::Disk(sums) => Some(sums),
    };

    let layers = content.layers.iter().enumerate().map(|(place, layer)| {
        let known = sums.and_then(|sums| sums.layers.get(place).copied());
        let expected = known.map_or(Expected::Parts, Expected::Sparse);
        (FileName::DiskLayer(*layer), expected)
    });
    let memory = content.memory().enumerate().map(|(place, used)| {
        let expected = match sums.and_then(|sums| sums.memory.get(place)) {
            Some(sum) => Expected::Pages {
                stream: content.stream,
                sum: *sum,
            },
            None => sums.map_or(Expected::Parts, |sums| Expected::Sparse(sums.base)),
        };
        // Later snapshots will use other pages of a starter's base.
        let whole = starter_base::checksum(used.file).map(Expected::Sparse);
        (FileName::Base(used.file), whole.unwrap_or(expected))
    });
    let stream = (
        FileName::Stream(content.stream),
        Expected::Bytes(content.stream_checksum),
    );
    layers.rev().chain(memory).chain([stream]).collect()
}

fn parse_id(text: &str) -> Option<FileId> {
    text.parse::<VmId>().ok().map(|id| id.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_go_to_another_node_and_back() {
        for name in [
            FileName::Base(7),
            FileName::DiskLayer(u128::MAX >> 3),
            FileName::Stream(0),
            FileName::WorkingSet(3),
            FileName::Image([0xa5; 32]),
        ] {
            assert_eq!(FileName::of(&name.message()), Some(name));
            assert_eq!(FileName::of_shown(&name.shown()), Some(name));
        }
    }

    #[test]
    fn what_is_no_name_is_no_path() {
        let of = |file| FileName::of(&HeldFile { file: Some(file) });
        for text in [
            "",
            "../vms",
            "01J8",
            &"g".repeat(64),
            &"ab".repeat(31),
            &"AB".repeat(32),
        ] {
            assert_eq!(of(held_file::File::Image(text.to_owned())), None, "{text}");
            assert_eq!(of(held_file::File::Base(text.to_owned())), None, "{text}");
        }
        assert_eq!(FileName::of(&HeldFile { file: None }), None);
    }
}
