//! Content-addressed files of images: import, checks, and removal of partial files.

use std::{
    fs::{self, File},
    io::{self, Read as _, Seek as _, SeekFrom, Write as _},
    path::{Path, PathBuf},
};

use os::PAGE;
use qemu::layout::Layout;

pub use super::hexadecimal::{hex, unhex};
use super::{hash::Sha256, pins::FilePin, stamp};

/// A kernel is an x86 boot image (Documentation/arch/x86/boot.rst: "HdrS" at 0x202) or an ELF file.
const BZIMAGE_MAGIC: (u64, &[u8]) = (0x202, b"HdrS");
const ELF_MAGIC: &[u8] = b"\x7fELF";

/// First bytes of an initial RAM file system: cpio (newc, crc), gzip, xz, zstd, lz4, bzip2, lzma, lzo.
const INITRD_MAGICS: [&[u8]; 9] = [
    b"070701",
    b"070702",
    b"\x1f\x8b",
    b"\xfd7zXZ\0",
    b"\x28\xb5\x2f\xfd",
    b"\x02\x21\x4c\x18",
    b"BZh",
    b"\x5d\0\0",
    b"\x89LZO",
];

/// A file that is being imported. Dropping it removes the file unless [`Incoming::keep`] succeeded.
#[derive(Debug)]
pub struct Incoming {
    path: PathBuf,
    file: File,
    /// Hash of the bytes that [`Incoming::write`] was given.
    hash: Sha256,
    /// Whether `hash` is the hash of the file.
    is_hash_of_file: bool,
    kept: bool,
}

/// An imported file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Taken {
    /// SHA-256 of the content.
    pub sha256: [u8; 32],
    /// Size in bytes.
    pub bytes: u64,
}

impl Incoming {
    /// Creates the file `NAME.part` among the images. `name` must differ from other imports under way.
    pub fn begin(layout: &Layout, name: &str) -> io::Result<Self> {
        let path = layout.images().join(format!("{name}.part"));
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(&path)?;
        Ok(Self {
            path,
            file,
            hash: Sha256::default(),
            is_hash_of_file: true,
            kept: false,
        })
    }

    /// Moves a complete file to this one's place, with its hash if that is known.
    pub fn replace_by(&mut self, file: &Path, hash: Option<Sha256>) -> io::Result<()> {
        fs::rename(file, &self.path)?;
        self.file = File::open(&self.path)?;
        self.is_hash_of_file = hash.is_some();
        self.hash = hash.unwrap_or_default();
        Ok(())
    }

    /// Appends `bytes`. Pages of zeros need no space on the disk.
    pub fn write(&mut self, bytes: &[u8]) -> io::Result<()> {
        let is_zero: Vec<bool> = bytes.chunks(PAGE).map(|page| page == [0; PAGE]).collect();
        let mut rest = bytes;
        for run in is_zero.chunk_by(|one, next| one == next) {
            let (content, later) = rest.split_at(rest.len().min(run.len() * PAGE));
            if run[0] {
                self.file.seek_relative(content.len() as i64)?;
            } else {
                self.file.write_all(content)?;
            }
            rest = later;
        }

        if is_zero.last() == Some(&true) {
            let end = self.file.stream_position()?;
            self.file.set_len(end)?;
        }
        self.hash.add(bytes);
        Ok(())
    }

    /// Appends zeros, which need no space on the disk.
    pub fn write_zeros(&mut self, count: u64) -> io::Result<()> {
        let end = self.file.stream_position()?.checked_add(count);
        let end = end.ok_or(io::ErrorKind::FileTooLarge)?;
        self.file.set_len(end)?;
        self.file.seek(SeekFrom::Start(end))?;
        self.hash.add(b"zeros");
        self.hash.add(&count.to_be_bytes());
        self.is_hash_of_file = false;
        Ok(())
    }

    /// Appends all of another file.
    pub fn copy_from(&mut self, source: &File) -> io::Result<()> {
        let mut buffer = Vec::new();
        while source.take(1 << 20).read_to_end(&mut buffer)? > 0 {
            self.write(&buffer)?;
            buffer.clear();
        }
        Ok(())
    }

    /// States that another program writes the file, too.
    pub fn is_written_by_others(&mut self) {
        self.is_hash_of_file = false;
    }

    /// Returns a hash of what was received, which is the same when the same file is sent again.
    pub fn received(&self) -> [u8; 32] {
        self.hash.value()
    }

    /// The path of the partial file. Valid until [`Incoming::keep`].
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// True if the file begins like a kernel.
    pub fn is_kernel(&mut self) -> io::Result<bool> {
        let (place, magic) = BZIMAGE_MAGIC;
        Ok(self.has(place, magic)? || self.has(0, ELF_MAGIC)?)
    }

    /// True if the file begins like an initial RAM file system.
    pub fn is_initrd(&mut self) -> io::Result<bool> {
        for magic in INITRD_MAGICS {
            if self.has(0, magic)? {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// True if the file has the signature of an EROFS file system.
    pub fn is_erofs(&mut self) -> io::Result<bool> {
        self.has(1024, &0xe0f5_e1e2_u32.to_le_bytes())
    }

    fn has(&mut self, place: u64, magic: &[u8]) -> io::Result<bool> {
        let mut found = vec![0; magic.len()];
        self.file.seek(SeekFrom::Start(place))?;
        match self.file.read_exact(&mut found) {
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
            other => other.map(|()| found == magic),
        }
    }

    /// Moves the file among the images, under its hash, and pins it. The file is synced to disk when this returns.
    pub fn keep(mut self, layout: &Layout, pin: &FilePin) -> io::Result<Taken> {
        let taken = Taken {
            sha256: if self.is_hash_of_file {
                self.hash.value()
            } else {
                Sha256::of_file(&self.file)?
            },
            bytes: self.file.metadata()?.len(),
        };
        pin.add_blob(taken.sha256);

        // An intact copy stays, so that old and new VMs share its pages in the host's cache.
        let target = layout.image(&hex(&taken.sha256));
        if !(stamp::is_stamped(&target) && stamp::verify(&target, &taken.sha256).unwrap_or(false)) {
            stamp::stamp(&self.file)?;
            layout.share_image(&self.path)?;
            self.file.sync_all()?;
            fs::rename(&self.path, target)?;
            self.kept = true;
        }
        File::open(layout.images())?.sync_all()?;
        Ok(taken)
    }
}

impl Drop for Incoming {
    fn drop(&mut self) {
        if !self.kept
            && let Err(error) = fs::remove_file(&self.path)
        {
            tracing::warn!(%error, path = %self.path.display(), "cannot remove a partial file");
        }
    }
}

/// True if this node has the file with this hash.
pub fn is_here(layout: &Layout, sha256: &[u8; 32]) -> bool {
    layout.image(&hex(sha256)).exists()
}

/// Removes partial files that earlier agents left: of imports, and of downloads from other nodes. Keeps a partial file
/// that is already in use, and the link that leads to it. Removes dangling links.
pub fn remove_parts(layout: &Layout) -> io::Result<()> {
    let folders = [
        layout.images(),
        layout.bases(),
        layout.layers(),
        layout.streams(),
    ];
    for folder in folders {
        for entry in fs::read_dir(folder)? {
            let entry = entry?;
            let path = entry.path();
            let is_part = path
                .extension()
                .is_some_and(|extension| extension == "part");
            if !is_part && !entry.file_type()?.is_symlink() {
                continue;
            }

            let whole = if is_part {
                path.with_extension("")
            } else {
                path.clone()
            };
            let is_link = whole.is_symlink();
            let is_used = is_link && whole.exists();
            if (is_part || is_link) && !is_used {
                fs::remove_file(path)?;
            }
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pins::Pins;

    fn layout() -> (tempfile::TempDir, Layout) {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::create(&dir.path().join("data"), None).unwrap();
        (dir, layout)
    }

    #[test]
    fn a_file_is_kept_under_its_hash_and_half_a_file_is_not() {
        let (_dir, layout) = layout();
        let mut incoming = Incoming::begin(&layout, "a").unwrap();
        incoming.write(b"hel").unwrap();
        incoming.write(b"lo").unwrap();
        let taken = incoming.keep(&layout, &Pins::default().pin()).unwrap();
        assert_eq!(
            hex(&taken.sha256),
            "2cf24dba5fb0a30e26e83b2ac5b9e29e1b161e5c1fa7425e73043362938b9824"
        );
        assert!(is_here(&layout, &taken.sha256));
        drop(Incoming::begin(&layout, "b").unwrap());
        assert_eq!(fs::read_dir(layout.images()).unwrap().count(), 1);

        let mut sparse = Incoming::begin(&layout, "c").unwrap();
        sparse.write(b"a").unwrap();
        sparse.write_zeros(3).unwrap();
        sparse.write(b"b").unwrap();
        sparse.write_zeros(1).unwrap();
        let taken = sparse.keep(&layout, &Pins::default().pin()).unwrap();
        let content = b"a\0\0\0b\0";
        assert_eq!(
            fs::read(layout.image(&hex(&taken.sha256))).unwrap(),
            content
        );
        assert_eq!(taken.sha256, Sha256::of(content));
    }

    #[test]
    fn kernels_and_initrds_are_known_by_their_beginning() {
        let (_dir, layout) = layout();
        let mut kernel = Incoming::begin(&layout, "k").unwrap();
        kernel.write(&[0; 0x202]).unwrap();
        kernel.write(b"HdrS").unwrap();
        assert!(kernel.is_kernel().unwrap() && !kernel.is_initrd().unwrap());
        let mut initrd = Incoming::begin(&layout, "i").unwrap();
        initrd.write(b"070701").unwrap();
        assert!(initrd.is_initrd().unwrap() && !initrd.is_kernel().unwrap());
    }
}
