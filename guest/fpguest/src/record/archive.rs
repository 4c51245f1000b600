//! Writes a layer as a tar archive in the PAX format. busybox's `tar` would lose the capabilities of files.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    fs::{self, File, Metadata},
    io::{self, Read as _, Write},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
};

use rustix::fs::{FileType, lgetxattr, llistxattr, major, minor};

const BLOCK: usize = 512;
/// ext4's limit for the extended attributes of a file, in bytes.
const ATTRIBUTE_BYTES: usize = 4096;

#[derive(Clone, Copy, Default, PartialEq)]
#[repr(u8)]
enum EntryType {
    #[default]
    File = b'0',
    HardLink = b'1',
    Symlink = b'2',
    CharacterDevice = b'3',
    BlockDevice = b'4',
    Folder = b'5',
    Pipe = b'6',
    Extensions = b'x',
}

impl EntryType {
    fn of(file: &Metadata) -> Self {
        match FileType::from_raw_mode(file.mode()) {
            FileType::Symlink => Self::Symlink,
            FileType::CharacterDevice => Self::CharacterDevice,
            FileType::BlockDevice => Self::BlockDevice,
            FileType::Directory => Self::Folder,
            FileType::Fifo => Self::Pipe,
            _ => Self::File,
        }
    }
}

/// The fixed part of an entry. All paths are in its extensions, where they have no limit.
#[derive(Default)]
struct Header {
    kind: EntryType,
    mode: u32,
    uid: u32,
    gid: u32,
    size: u64,
    modified: u64,
    device: u64,
}

impl Header {
    fn encode(&self) -> [u8; BLOCK] {
        let mut block = [0; BLOCK];
        put_number(&mut block[100..108], self.mode.into());
        put_number(&mut block[108..116], self.uid.into());
        put_number(&mut block[116..124], self.gid.into());
        put_number(&mut block[124..136], self.size);
        put_number(&mut block[136..148], self.modified);
        block[156] = self.kind as u8;
        block[257..265].copy_from_slice(b"ustar\x0000");
        put_number(&mut block[329..337], major(self.device).into());
        put_number(&mut block[337..345], minor(self.device).into());

        block[148..156].fill(b' ');
        let checksum = block.iter().copied().map(u64::from).sum();
        put_number(&mut block[148..156], checksum);
        block
    }
}

/// Writes octal digits, or GNU's binary form if they do not fit.
fn put_number(field: &mut [u8], number: u64) {
    let length = field.len();
    let octal = format!("{number:0digits$o}\0", digits = length - 1);
    if octal.len() == length {
        field.copy_from_slice(octal.as_bytes());
    } else {
        field[length - 8..].copy_from_slice(&number.to_be_bytes());
        field[0] |= 0x80;
    }
}

pub struct Archive<W> {
    out: W,
    /// The first name of each inode that has several.
    linked: BTreeMap<u64, PathBuf>,
}

impl<W: Write> Archive<W> {
    pub fn new(out: W) -> Self {
        Self {
            out,
            linked: BTreeMap::new(),
        }
    }

    /// Adds the file `source` under the name `path`.
    pub fn add(&mut self, path: &Path, source: &Path, file: &Metadata) -> io::Result<()> {
        let mut header = Header {
            kind: EntryType::of(file),
            mode: file.mode() & 0o7777,
            uid: file.uid(),
            gid: file.gid(),
            size: 0,
            modified: file.mtime().try_into().unwrap_or_default(),
            device: file.rdev(),
        };
        if let Some(first) = self.linked.get(&file.ino()) {
            header.kind = EntryType::HardLink;
            return self.begin_entry(path, &header, &link_to(first));
        }
        if file.nlink() > 1 && !file.is_dir() {
            self.linked.insert(file.ino(), path.to_owned());
        }

        match header.kind {
            EntryType::Symlink => {
                self.begin_entry(path, &header, &link_to(&fs::read_link(source)?))
            }
            EntryType::File => {
                header.size = file.len();
                self.begin_entry(path, &header, &attributes(source)?)?;
                self.copy(source, header.size)
            }
            _ => self.begin_entry(path, &header, &attributes(source)?),
        }
    }

    /// Adds the entry that deletes `name` from `folder`.
    pub fn add_whiteout(&mut self, folder: &Path, name: &OsStr) -> io::Result<()> {
        let mut whiteout = OsString::from(".wh.");
        whiteout.push(name);
        self.begin_entry(&folder.join(whiteout), &Header::default(), &[])
    }

    pub fn finish(mut self) -> io::Result<()> {
        self.out.write_all(&[0; 2 * BLOCK])?;
        self.out.flush()
    }

    fn begin_entry(
        &mut self,
        path: &Path,
        header: &Header,
        more_extensions: &[u8],
    ) -> io::Result<()> {
        let mut extensions = extension(b"path", path.as_os_str().as_bytes());
        extensions.extend(more_extensions);
        let announcement = Header {
            kind: EntryType::Extensions,
            size: extensions.len() as u64,
            ..Header::default()
        };

        self.out.write_all(&announcement.encode())?;
        self.out.write_all(&extensions)?;
        self.pad(announcement.size)?;
        self.out.write_all(&header.encode())
    }

    fn copy(&mut self, source: &Path, size: u64) -> io::Result<()> {
        if io::copy(&mut File::open(source)?.take(size), &mut self.out)? < size {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        self.pad(size)
    }

    fn pad(&mut self, size: u64) -> io::Result<()> {
        let missing = size.next_multiple_of(BLOCK as u64) - size;
        self.out.write_all(&[0; BLOCK][..missing as usize])
    }
}

/// Encodes `LENGTH KEY=VALUE`. The length includes its own digits.
fn extension(key: &[u8], value: &[u8]) -> Vec<u8> {
    let text = [b" ", key, b"=", value, b"\n"].concat();
    let mut length = text.len();
    while length != text.len() + length.to_string().len() {
        length += 1;
    }
    [length.to_string().into_bytes(), text].concat()
}

fn link_to(target: &Path) -> Vec<u8> {
    extension(b"linkpath", target.as_os_str().as_bytes())
}

fn attributes(file: &Path) -> io::Result<Vec<u8>> {
    let mut names = [0_u8; ATTRIBUTE_BYTES];
    let length = llistxattr(file, &mut names)?;

    let mut extensions = Vec::new();
    for name in names[..length]
        .split(|byte| *byte == 0)
        .filter(|name| !name.is_empty())
    {
        let mut value = [0_u8; ATTRIBUTE_BYTES];
        let length = lgetxattr(file, name, &mut value)?;
        extensions.extend(extension(
            &[b"SCHILY.xattr.", name].concat(),
            &value[..length],
        ));
    }
    Ok(extensions)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_extension_begins_with_its_whole_length() {
        for size in 0..1100 {
            let encoded = extension(b"path", &vec![b'a'; size]);
            assert!(encoded.starts_with(format!("{} path=", encoded.len()).as_bytes()));
        }
    }
}
