//! Recognizes disk files by their content, and refuses files that cannot become the disk of an image.
//!
//! The command line uses this module before an upload, the agent after it.

use std::{
    fs::File,
    io::{self, Read, Seek, SeekFrom},
    path::Path,
};

use portable::compression::Compression;

pub use super::errors::NotADisk;
use super::{complete, partitions};

/// Bytes from the beginning of a file that [`Format::of_beginning`] needs. The last one that it looks at belongs to the
/// superblock of btrfs.
pub const BEGINNING: usize = 68 << 10;

/// Formats of disk files that can be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Format {
    /// The disk's content, byte by byte.
    Raw,
    /// QEMU.
    Qcow2,
    /// VMware.
    Vmdk,
    /// VirtualBox.
    Vdi,
    /// Hyper-V and Virtual PC, up to 2 TiB.
    Vhd,
    /// Hyper-V.
    Vhdx,
}

/// First bytes of disk formats that cannot be imported.
const OTHER_FORMATS: [(&[u8], &str); 4] = [
    (b"COWD", "VMDK of ESX 2"),
    (b"QED\0", "QED"),
    (b"WithoutFreeSpace", "Parallels"),
    (b"WithouFreSpacExt", "Parallels"),
];
/// First bytes of archives.
const ARCHIVES: [(&[u8], &str); 3] = [
    (b"PK\x03\x04", "a ZIP archive"),
    (b"7z\xbc\xaf\x27\x1c", "a 7z archive"),
    (b"Rar!\x1a\x07", "a RAR archive"),
];
const LUKS_MAGIC: &[u8] = b"LUKS\xba\xbe";
/// Beginning of the text file that describes a VMDK disk with several files.
const VMDK_DESCRIPTION: &[u8] = b"# Disk DescriptorFile";

/// First bytes of disk formats, except qcow2. VDI begins with a text that differs between programs.
const FORMATS: [(usize, &[u8], Format); 4] = [
    (0, b"KDMV", Format::Vmdk),
    (0x40, b"\x7f\x10\xda\xbe", Format::Vdi),
    (0, b"conectix", Format::Vhd),
    (0, b"vhdxfile", Format::Vhdx),
];

/// Marks of partition tables and file systems, by which a raw disk is recognized: MBR, GPT with sectors of 512 and 4096
/// bytes, ext2 to ext4, XFS, btrfs, LVM, SquashFS and EROFS.
const CONTENTS: [(usize, &[u8]); 9] = [
    (510, b"\x55\xaa"),
    (512, b"EFI PART"),
    (4096, b"EFI PART"),
    (1080, b"\x53\xef"),
    (0, b"XFSB"),
    (0x1_0040, b"_BHRfS_M"),
    (512, b"LABELONE"),
    (0, b"hsqs"),
    (1024, b"\xe2\xe1\xf5\xe0"),
];

/// Position of the first volume descriptor of ISO 9660, after 16 sectors and a type byte.
const CD_MARK: (usize, &[u8]) = (0x8001, b"CD001");
/// Position of the mark in the first header of a tar archive. An OVA file is one.
const TAR_MARK: (usize, &[u8]) = (257, b"ustar");

fn has(head: &[u8], (place, mark): (usize, &[u8])) -> bool {
    head.get(place..).is_some_and(|rest| rest.starts_with(mark))
}

/// Returns the name that belongs to the first bytes of `head`.
fn name_by_mark(head: &[u8], names: &[(&[u8], &'static str)]) -> Option<&'static str> {
    let found = names.iter().find(|(mark, _)| head.starts_with(mark));
    found.map(|(_, name)| *name)
}

impl Format {
    /// The name of the format's driver in QEMU.
    pub fn driver(self) -> &'static str {
        match self {
            Self::Raw => "raw",
            Self::Qcow2 => "qcow2",
            Self::Vmdk => "vmdk",
            Self::Vdi => "vdi",
            Self::Vhd => "vpc",
            Self::Vhdx => "vhdx",
        }
    }

    /// Recognizes a disk file by its first [`BEGINNING`] bytes; a shorter slice is a shorter file.
    ///
    /// Cannot recognize a VHD disk of fixed size, which has its mark at the end: see [`Format::of_file`].
    pub fn of_beginning(head: &[u8]) -> Result<Self, NotADisk> {
        if head.starts_with(&complete::QCOW2_MAGIC) {
            return complete::check_qcow2_header(head).map(|()| Self::Qcow2);
        }
        if let Some((_, _, format)) = FORMATS
            .iter()
            .find(|(place, mark, _)| has(head, (*place, mark)))
        {
            return Ok(*format);
        }

        if head.starts_with(LUKS_MAGIC) {
            return Err(NotADisk::Encrypted);
        }
        if head.starts_with(VMDK_DESCRIPTION) {
            return Err(NotADisk::InOtherFiles);
        }

        if let Some(name) = name_by_mark(head, &OTHER_FORMATS) {
            return Err(NotADisk::OtherFormat(name));
        }
        if let Some(what) = name_by_mark(head, &ARCHIVES) {
            return Err(NotADisk::Archive(what));
        }
        if let Some(compression) = Compression::of_beginning(head) {
            return Err(NotADisk::Compressed(compression));
        }

        // Installers have a partition table too, so this comes first.
        if has(head, CD_MARK) {
            return Err(NotADisk::Cd);
        }
        if has(head, TAR_MARK) {
            return Err(NotADisk::Archive("a tar archive"));
        }

        if CONTENTS.iter().any(|mark| has(head, *mark)) {
            return Ok(Self::Raw);
        }
        Err(if is_text(head) {
            NotADisk::Text
        } else {
            NotADisk::Unknown
        })
    }

    /// Recognizes the image of a CD or DVD, which is raw, and checks that it is as long as its file system says.
    pub fn of_cd(file: &mut (impl Read + Seek)) -> Result<Self, NotADisk> {
        const SECTOR: u64 = 2048;
        /// Position of the number of sectors in the first volume descriptor.
        const SECTORS: usize = 0x8050;

        let mut head = Vec::new();
        file.by_ref()
            .take(BEGINNING as u64)
            .read_to_end(&mut head)?;
        let sectors = head.get(SECTORS..).and_then(|rest| rest.first_chunk());
        let (true, Some(sectors)) = (has(&head, CD_MARK), sectors) else {
            return Err(NotADisk::NoCd);
        };

        if file.seek(SeekFrom::End(0))? < u64::from(u32::from_le_bytes(*sectors)) * SECTOR {
            return Err(NotADisk::CutCd);
        }
        Ok(Self::Raw)
    }

    /// Recognizes a disk file, and checks that it is complete as far as its own tables tell.
    pub fn of_file(file: &mut (impl Read + Seek)) -> Result<Self, NotADisk> {
        let length = file.seek(SeekFrom::End(0))?;
        let head = read_beginning(file)?;
        let format = if complete::has_vhd_footer(file, length)? {
            Self::Vhd
        } else {
            Self::of_beginning(&head)?
        };
        match format {
            Self::Raw => {
                let needs = partitions::end(&head).unwrap_or(0);
                if needs > length {
                    return Err(NotADisk::Incomplete { has: length, needs });
                }
            }
            Self::Qcow2 => complete::check_qcow2(file, length, &head)?,
            Self::Vmdk => complete::check_vmdk(file, length, &head)?,
            Self::Vdi => complete::check_vdi(length, &head)?,
            Self::Vhd => complete::check_vhd(file, length)?,
            // QEMU checks the table of this format when it opens the file.
            Self::Vhdx => {}
        }
        Ok(format)
    }
}

/// Reads the first [`BEGINNING`] bytes of a file, or all if it is shorter.
pub fn read_beginning(file: &mut (impl Read + Seek)) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    file.seek(SeekFrom::Start(0))?;
    file.take(BEGINNING as u64).read_to_end(&mut head)?;
    Ok(head)
}

/// Refuses a layer of a disk that is no qcow2 file, or for which QEMU would open another file. The name of a backing
/// file does no harm, because the agent states each chain itself.
pub fn check_layer(file: &mut (impl Read + Seek)) -> Result<(), NotADisk> {
    let head = read_beginning(file)?;
    if !head.starts_with(&complete::QCOW2_MAGIC) {
        return Err(NotADisk::Damaged("header"));
    }
    if complete::has_data_file(&head)? {
        Err(NotADisk::InOtherFiles)
    } else {
        Ok(())
    }
}

/// Returns the size of the disk that the header of a qcow2 file states, in bytes.
pub fn qcow2_virtual_bytes(file: &mut (impl Read + Seek)) -> io::Result<u64> {
    let mut size = [0; 8];
    file.seek(SeekFrom::Start(24))?;
    file.read_exact(&mut size)?;
    Ok(u64::from_be_bytes(size))
}

/// Like [`qcow2_virtual_bytes`], for a layer of a VM's disk. Returns `None` if the file is gone or has no header, as after
/// a power failure.
pub fn layer_virtual_bytes(path: &Path) -> io::Result<Option<u64>> {
    let Some(file) = portable::files::if_there(File::open(path))? else {
        return Ok(None);
    };

    let mut header = Vec::new();
    file.take(32).read_to_end(&mut header)?;
    if header.len() < 32 || !header.starts_with(&complete::QCOW2_MAGIC) {
        return Ok(None);
    }
    qcow2_virtual_bytes(&mut io::Cursor::new(header)).map(Some)
}

/// Returns whether a file begins with text in UTF-8.
fn is_text(head: &[u8]) -> bool {
    let start = &head[..head.len().min(256)];
    let valid = match std::str::from_utf8(start) {
        Ok(_) => true,
        // The last character may be cut.
        Err(error) => error.error_len().is_none(),
    };
    valid && !start.is_empty() && !start.contains(&0)
}
