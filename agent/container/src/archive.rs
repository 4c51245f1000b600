//! Reads tar archives that are not trusted.

use std::{
    cell::Cell,
    io::{self, BufRead as _, BufReader, Read},
    path::{Component, Path, PathBuf},
};

use os::compression::Compression;

/// Limit for the headers of one entry, which are read into memory, and for the padding after the last one.
const HEADER_BYTES: u64 = 4 << 20;

/// An entry of an archive.
pub(crate) type Entry<'a, 'b> = tar::Entry<'a, Limited<'b>>;

/// Decompresses `file`, if its first bytes say that it is compressed.
pub(crate) fn decompress<'a>(file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut file = BufReader::with_capacity(1 << 16, file);
    Ok(match Compression::of_beginning(file.fill_buf()?) {
        None => Box::new(file),
        Some(Compression::Gzip) => Box::new(flate2::bufread::MultiGzDecoder::new(file)),
        Some(Compression::Zstd) => Box::new(zstd::Decoder::with_buffer(file)?),
        Some(Compression::Xz) => Box::new(liblzma::bufread::XzDecoder::new_multi_decoder(file)),
        Some(Compression::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
    })
}

/// Calls `visit` for each entry, with its path relative to the archive's root. Reads `archive` to its end. `visit` must
/// read the content of large files.
pub(crate) fn for_each(
    archive: &mut dyn Read,
    mut visit: impl FnMut(&Path, &mut Entry<'_, '_>) -> io::Result<()>,
) -> io::Result<()> {
    let left = Cell::new(HEADER_BYTES);
    let mut archive = tar::Archive::new(Limited {
        inner: archive,
        left: &left,
    });
    for entry in archive.entries()? {
        let mut entry = entry?;
        if entry.header().entry_type().is_pax_global_extensions() {
            continue;
        }
        let path = inside(&entry.path()?)?;
        left.set(u64::MAX);
        visit(&path, &mut entry).map_err(|error| about(&path, &error))?;
        left.set(HEADER_BYTES);
    }
    io::copy(&mut archive.into_inner(), &mut io::sink()).map(drop)
}

/// Removes `.`, `..` and a leading `/` from a path. Fails if the path leaves the root.
pub(crate) fn inside(path: &Path) -> io::Result<PathBuf> {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir if !clean.pop() => {
                return Err(about(path, &invalid("the path points outside the root")));
            }
            _ => {}
        }
    }
    Ok(clean)
}

/// Like [`inside`], but `..` in the root stays there.
pub(crate) fn clamped(path: &Path) -> PathBuf {
    let mut clean = PathBuf::new();
    for part in path.components() {
        match part {
            Component::Normal(name) => clean.push(name),
            Component::ParentDir => {
                clean.pop();
            }
            _ => {}
        }
    }
    clean
}

/// Adds a path to an error.
pub(crate) fn about(path: &Path, error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("{path:?}: {error}"))
}

pub(crate) fn invalid(problem: &'static str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, problem)
}

/// Fails when more than `left` bytes are read.
pub(crate) struct Limited<'a> {
    inner: &'a mut dyn Read,
    left: &'a Cell<u64>,
}

impl Read for Limited<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        let left = self.left.get().checked_sub(count as u64);
        let problem = "the archive has megabytes of data that belong to no file";
        self.left.set(left.ok_or_else(|| invalid(problem))?);
        Ok(count)
    }
}
