//! Reads tar archives that are not trusted. Accepts what Go's `archive/tar` accepts, because Docker uses that.

mod content;
mod errors;
mod headers;

use std::{
    io::{self, BufRead, BufReader, Read},
    path::{Component, Path, PathBuf},
};

use flate2::bufread::GzDecoder;
use portable::compression::Compression;

use self::content::{Content, Input};
pub(crate) use self::{
    errors::{about, invalid},
    headers::{Header, begins_with_header},
};

/// Limit for the bytes after the end of an archive. `tar` fills the last record, whose size the user chooses.
const TRAILING_BYTES: u64 = 1 << 30;

/// An entry of an archive. Reading it gives the file's content, with zeros for holes.
pub(crate) struct Entry<'a, 'b> {
    pub header: Header,
    content: Content<'a, 'b>,
}

impl Read for Entry<'_, '_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.content.read(buffer)
    }
}

/// Decompresses `file`, if its first bytes say that it is compressed.
pub(crate) fn decompress<'a>(file: impl Read + 'a) -> io::Result<Box<dyn Read + 'a>> {
    let mut file = BufReader::with_capacity(1 << 16, file);
    Ok(match Compression::of_beginning(file.fill_buf()?) {
        None => Box::new(file),
        Some(Compression::Gzip) => Box::new(GzipMembers(Some(GzDecoder::new(file)))),
        Some(Compression::Zstd) => Box::new(zstd::Decoder::with_buffer(file)?),
        Some(Compression::Xz) => Box::new(liblzma::bufread::XzDecoder::new_multi_decoder(file)),
        Some(Compression::Bzip2) => Box::new(bzip2::bufread::MultiBzDecoder::new(file)),
    })
}

/// Decompresses all members of a gzip file. Like `gzip`, it ignores the zeros with which bsdtar fills its last block.
struct GzipMembers<R>(Option<GzDecoder<R>>);

impl<R: BufRead> Read for GzipMembers<R> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while let Some(member) = &mut self.0 {
            let count = member.read(buffer)?;
            if count > 0 || buffer.is_empty() {
                return Ok(count);
            }

            let is_last = matches!(member.get_mut().fill_buf()?, [] | [0, ..]);
            if let Some(finished) = self.0.take()
                && !is_last
            {
                self.0 = Some(GzDecoder::new(finished.into_inner()));
            }
        }
        Ok(0)
    }
}

/// Calls `visit` for each entry, with its path relative to the archive's root. Reads `archive` to its end.
pub(crate) fn for_each(
    archive: &mut dyn Read,
    mut visit: impl FnMut(&Path, &mut Entry<'_, '_>) -> io::Result<()>,
) -> io::Result<()> {
    let mut input = Input::new(archive);
    while let Some((header, extents)) = headers::next(&mut input)? {
        let path = inside(&header.path)?;
        let content = Content::new(&mut input, extents, header.size);

        let mut entry = Entry { header, content };
        visit(&path, &mut entry)
            .and_then(|()| entry.content.finish())
            .map_err(|error| about(&path, &error))?;
    }

    if input.skip(TRAILING_BYTES)? == TRAILING_BYTES {
        return Err(invalid(
            "the archive ends with a gigabyte of data that belong to no file",
        ));
    }
    Ok(())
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

#[cfg(test)]
mod tests;
