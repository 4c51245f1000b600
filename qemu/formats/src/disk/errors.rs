//! Why a file cannot become a disk.

use std::io;

use portable::compression::Compression;

/// The reason why a file cannot become the disk of an image.
#[derive(Debug, thiserror::Error)]
pub enum NotADisk {
    #[error("the file cannot be read")]
    Io(#[from] io::Error),
    #[error("the file is compressed with {0}; decompress it first, as `fpagent image import` does")]
    Compressed(Compression),
    /// A CD or DVD.
    #[error(
        "the file is the image of a CD, such as an installer; give it as --cdrom, or import a disk on which the \
         system is installed"
    )]
    Cd,
    #[error(
        "the file is not the image of a CD or DVD (ISO 9660); if it is compressed, decompress it first"
    )]
    NoCd,
    #[error("the CD's image is shorter than its file system; download it again")]
    CutCd,
    /// An archive that may contain a disk.
    #[error("the file is {0}; unpack it and import the disk in it")]
    Archive(&'static str),
    /// Text, such as the web page of a failed download.
    #[error("the file contains text, not a disk; if you downloaded it, check the address")]
    Text,
    /// The description of a VMDK disk whose data is in other files.
    #[error(
        "the file only describes a disk whose data is in other files; combine them with \
         `qemu-img convert -O qcow2 FROM TO`"
    )]
    InOtherFiles,
    /// The file contains only the changes to another disk.
    #[error(
        "the disk has a backing file{}; flatten it with `qemu-img convert -O qcow2 FROM TO`",
        .0.as_ref().map(|name| format!(" ({name:?})")).unwrap_or_default()
    )]
    Backed(Option<String>),
    #[error("the disk is encrypted; decrypt it with `qemu-img convert` first")]
    Encrypted,
    /// The disk's own format says that it is damaged.
    #[error("the disk is marked as corrupt; repair it with `qemu-img check -r all`")]
    Corrupt,
    /// A known format that cannot be imported.
    #[error("the disk is in the format {0}; convert it with `qemu-img convert -O qcow2 FROM TO`")]
    OtherFormat(&'static str),
    /// The file refers to data behind its end.
    #[error(
        "the file is incomplete: it has {has} bytes and refers to data at byte {needs}; download or copy it again"
    )]
    Incomplete {
        /// Size of the file.
        has: u64,
        /// Position of the data.
        needs: u64,
    },
    /// A value in the file's own tables is impossible.
    #[error("the disk's {0} is damaged; download or copy it again")]
    Damaged(&'static str),
    /// A disk without content.
    #[error("the disk has a size of zero")]
    Empty,
    /// Nothing known was found in the file.
    #[error(
        "the file is no disk: it has no known disk format, no partition table and no file system"
    )]
    Unknown,
}
