//! The files of an image on this machine: in a folder, or in an archive, which is not unpacked.

use std::{
    collections::HashMap,
    fs::{self, File},
    io::{self, BufRead as _, BufReader, Read, Seek as _, SeekFrom},
    path::{Path, PathBuf},
};

use portable::compression::Compression;

use super::{documents::Descriptor, errors::ImageError};
use crate::{
    archive::{decompress, inside, invalid},
    scratch::Scratch,
};

/// Limit for a JSON document, in bytes.
const DOCUMENT_BYTES: u64 = 16 << 20;

/// A range of a file.
#[derive(Debug, Clone)]
pub struct Blob {
    path: PathBuf,
    offset: u64,
    pub(super) size: u64,
}

impl Blob {
    /// All of a file.
    pub fn whole(path: PathBuf) -> io::Result<Self> {
        let size = fs::metadata(&path)?.len();
        Ok(Self {
            path,
            offset: 0,
            size,
        })
    }

    pub(crate) fn open(&self) -> io::Result<impl Read + use<>> {
        let mut file = File::open(&self.path)?;
        file.seek(SeekFrom::Start(self.offset))?;
        Ok(file.take(self.size))
    }

    pub(super) fn document(&self) -> io::Result<Vec<u8>> {
        if self.size > DOCUMENT_BYTES {
            return Err(invalid("a description of the image is too large"));
        }
        let mut text = Vec::new();
        self.open()?.read_to_end(&mut text)?;
        Ok(text)
    }
}

pub(super) enum ImageArchive {
    Folder(PathBuf),
    Archive(HashMap<PathBuf, Blob>),
}

impl ImageArchive {
    pub fn open(path: &Path, scratch: &Scratch) -> Result<Self, ImageError> {
        if path.is_dir() {
            return Ok(Self::Folder(path.to_owned()));
        }
        let mut file = BufReader::new(File::open(path)?);
        // Only regular files can be read in any order.
        match Compression::of_beginning(file.fill_buf()?) {
            None if path.is_file() => Self::list(path),
            _ => Self::list(&scratch.store(&mut decompress(file)?)?.0),
        }
    }

    fn list(path: &Path) -> Result<Self, ImageError> {
        let whole = Blob::whole(path.to_owned())?;
        let mut files = HashMap::new();
        let mut links = Vec::new();
        for entry in tar::Archive::new(File::open(path)?).entries_with_seek()? {
            // The library's message would quote the file's bytes.
            let entry = entry
                .map_err(|_| ImageError::Damaged("the file is truncated, or no tar archive"))?;
            let name = inside(&entry.path()?)?;
            let offset = entry.raw_file_position();
            let size = entry.size();
            if offset.saturating_add(size) > whole.size {
                return Err(ImageError::Damaged("the file is truncated"));
            }

            match entry.link_name()? {
                // Docker stores a repeated layer as a symbolic link.
                Some(target) => links.push((inside(&name.join("..").join(target))?, name)),
                None => {
                    files.insert(
                        name,
                        Blob {
                            offset,
                            size,
                            ..whole.clone()
                        },
                    );
                }
            }
        }

        for (target, name) in links {
            if let Some(blob) = files.get(&target) {
                files.insert(name, blob.clone());
            }
        }
        Ok(Self::Archive(files))
    }

    pub fn find(&self, name: &str) -> Result<Blob, ImageError> {
        let path = inside(name.as_ref())?;
        let missing = || ImageError::Missing(name.to_owned());
        match self {
            Self::Archive(files) => files.get(&path).cloned().ok_or_else(missing),
            Self::Folder(folder) => match Blob::whole(folder.join(path)) {
                Err(error) if error.kind() == io::ErrorKind::NotFound => Err(missing()),
                found => Ok(found?),
            },
        }
    }

    /// Finds a file in the OCI layout.
    pub fn blob(&self, descriptor: &Descriptor) -> Result<Blob, ImageError> {
        let blob = self.find(&format!("blobs/{}", descriptor.digest.replace(':', "/")))?;
        if blob.size == descriptor.size {
            Ok(blob)
        } else {
            Err(ImageError::Damaged(
                "one of its files is truncated or was changed",
            ))
        }
    }
}
