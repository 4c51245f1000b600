//! Checks that disk files are complete: a file that refers to data behind its own end was cut off, for example by an
//! interrupted download. QEMU would read zeros there.
//!
//! The files are untrusted. Each table is read once, and tables that do not overlap cannot be larger than the file, so
//! the work is limited by the file's size.

use std::io::{self, Read, Seek, SeekFrom};

use super::format::NotADisk;

/// First bytes of a qcow2 file: "QFI" and 0xfb (docs/interop/qcow2.rst in QEMU).
pub(super) const QCOW2_MAGIC: [u8; 4] = [b'Q', b'F', b'I', 0xfb];
/// Incompatible features of qcow2.
const CORRUPT: u64 = 1 << 1;
const DATA_FILE: u64 = 1 << 2;
const EXTENDED_L2: u64 = 1 << 4;
/// Limit of QEMU for the size of a qcow2 file's first table, bytes.
const L1_LIMIT: u64 = 32 << 20;
/// The bits of an entry of a qcow2 table that are a position in the file.
const OFFSET_MASK: u64 = 0x00ff_ffff_ffff_fe00;

const VHD_FOOTER: &[u8] = b"conectix";
const VHD_FOOTER_BYTES: u64 = 512;

const SECTOR: u64 = 512;

/// The numbers in a header or a table.
struct Fields<'a>(&'a [u8]);

impl Fields<'_> {
    fn bytes<const N: usize>(&self, place: usize) -> Result<[u8; N], NotADisk> {
        let field = self.0.get(place..).and_then(<[u8]>::first_chunk);
        field.copied().ok_or(NotADisk::Incomplete {
            has: self.0.len() as u64,
            needs: (place + N) as u64,
        })
    }

    fn le32(&self, place: usize) -> Result<u64, NotADisk> {
        self.bytes(place)
            .map(|field| u64::from(u32::from_le_bytes(field)))
    }

    fn le64(&self, place: usize) -> Result<u64, NotADisk> {
        self.bytes(place).map(u64::from_le_bytes)
    }

    fn be32(&self, place: usize) -> Result<u64, NotADisk> {
        self.bytes(place)
            .map(|field| u64::from(u32::from_be_bytes(field)))
    }

    fn be64(&self, place: usize) -> Result<u64, NotADisk> {
        self.bytes(place).map(u64::from_be_bytes)
    }
}

/// Fails if data that begins at `needs` lies behind the end of a file.
fn within(length: u64, needs: u64) -> Result<(), NotADisk> {
    if needs < length {
        Ok(())
    } else {
        Err(NotADisk::Incomplete { has: length, needs })
    }
}

fn read(
    file: &mut (impl Read + Seek),
    length: u64,
    place: u64,
    bytes: u64,
) -> Result<Vec<u8>, NotADisk> {
    let end = place.saturating_add(bytes);
    if bytes > 0 {
        within(length, end - 1)?;
    }
    let mut table = Vec::new();
    file.seek(SeekFrom::Start(place))?;
    file.take(bytes).read_to_end(&mut table)?;
    Ok(table)
}

/// Checks the properties of a qcow2 file that its header states.
pub(super) fn check_qcow2_header(head: &[u8]) -> Result<(), NotADisk> {
    let header = Fields(head);
    let version = header.be32(4)?;
    if version == 1 {
        return Err(NotADisk::OtherFormat("qcow"));
    }
    if header.be64(8)? != 0 {
        let place = usize::try_from(header.be64(8)?).unwrap_or(usize::MAX);
        let name = head.get(place..).and_then(|rest| {
            let length = usize::try_from(header.be32(16).ok()?).ok()?;
            Some(String::from_utf8_lossy(rest.get(..length)?).into_owned())
        });
        return Err(NotADisk::Backed(name));
    }
    if header.be32(32)? != 0 {
        return Err(NotADisk::Encrypted);
    }
    let features = match version {
        2 => 0,
        _ => header.be64(72)?,
    };
    if features & DATA_FILE != 0 {
        return Err(NotADisk::InOtherFiles);
    }
    if features & CORRUPT != 0 {
        return Err(NotADisk::Corrupt);
    }
    Ok(())
}

/// Returns whether a qcow2 header says that the disk's data is in another file.
pub fn has_data_file(head: &[u8]) -> Result<bool, NotADisk> {
    let header = Fields(head);
    Ok(header.be32(4)? > 2 && header.be64(72)? & DATA_FILE != 0)
}

/// Checks that all clusters of a qcow2 file begin before the file's end.
pub(super) fn check_qcow2(
    file: &mut (impl Read + Seek),
    length: u64,
    head: &[u8],
) -> Result<(), NotADisk> {
    let header = Fields(head);
    let cluster_bits = header.be32(20)?;
    let l1_bytes = header.be32(36)? * 8;
    if !(9..=21).contains(&cluster_bits) || l1_bytes > L1_LIMIT {
        return Err(NotADisk::Damaged("header"));
    }
    let features = match header.be32(4)? {
        2 => 0,
        _ => header.be64(72)?,
    };
    let entry_bytes = if features & EXTENDED_L2 == 0 { 8 } else { 16 };

    let l1 = read(file, length, header.be64(40)?, l1_bytes)?;
    let mut tables: Vec<u64> = l1
        .as_chunks::<8>()
        .0
        .iter()
        .map(|entry| u64::from_be_bytes(*entry) & OFFSET_MASK)
        .collect();
    tables.sort_unstable();
    tables.dedup();

    for table in tables.into_iter().filter(|table| *table != 0) {
        let l2 = read(file, length, table, 1 << cluster_bits)?;
        for entry in l2.chunks_exact(entry_bytes) {
            check_cluster(length, number(&entry[..8]), cluster_bits)?;
        }
    }
    Ok(())
}

/// Checks the cluster to which an entry of a qcow2 file's L2 table refers.
fn check_cluster(length: u64, entry: u64, cluster_bits: u64) -> Result<(), NotADisk> {
    if entry >> 62 & 1 == 1 {
        // Compressed data has any position and length. The number of further sectors is in the upper bits.
        let bits = 62 - (cluster_bits - 8);
        let place = entry & ((1 << bits) - 1);
        let more = entry << 2 >> 2 >> bits;
        within(length, (place & !(SECTOR - 1)) + more * SECTOR)?;
    } else if entry & 1 == 0 && entry & OFFSET_MASK != 0 {
        within(length, entry & OFFSET_MASK)?;
    }
    Ok(())
}

/// Reads a big-endian number of eight bytes.
fn number(bytes: &[u8]) -> u64 {
    bytes
        .iter()
        .fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Checks that all grains of a VMDK file begin before the file's end.
pub(super) fn check_vmdk(
    file: &mut (impl Read + Seek),
    length: u64,
    head: &[u8],
) -> Result<(), NotADisk> {
    /// Position of the directory in the header of a file that was written as a stream: the footer has the real one.
    const AT_END: u64 = u64::MAX;
    /// Distance of the footer from the end of the file.
    const FOOTER: u64 = 2 * SECTOR;
    /// Limit of QEMU for the entries of a table.
    const ENTRIES: u64 = 512;

    let header = Fields(head);
    let capacity = header.le64(12)?;
    let grain = header.le64(20)?;
    let entries = header.le32(44)?;
    // QEMU opens the files that the description names if the capacity is 0.
    if capacity == 0 {
        return Err(NotADisk::InOtherFiles);
    }
    if grain == 0 || entries == 0 || entries > ENTRIES {
        return Err(NotADisk::Damaged("header"));
    }

    let description = read(
        file,
        length,
        header.le64(28)?.saturating_mul(SECTOR),
        header.le64(36)?.min(128) * SECTOR,
    )?;
    if let Some(parent) = value(&description, "parentCID")
        && !parent.eq_ignore_ascii_case("ffffffff")
    {
        return Err(NotADisk::Backed(value(&description, "parentFileNameHint")));
    }

    let mut directory = header.le64(56)?;
    if directory == AT_END {
        let missing = NotADisk::Incomplete {
            has: length,
            needs: length + 1,
        };
        let footer = read(file, length, length.saturating_sub(FOOTER), SECTOR)?;
        if !footer.starts_with(b"KDMV") {
            return Err(missing);
        }
        directory = Fields(&footer).le64(56)?;
    }
    let tables = capacity.div_ceil(entries.saturating_mul(grain));
    let directory = read(
        file,
        length,
        directory.saturating_mul(SECTOR),
        tables.saturating_mul(4),
    )?;

    let mut tables: Vec<u64> = directory
        .as_chunks::<4>()
        .0
        .iter()
        .map(sector_position)
        .collect();
    tables.sort_unstable();
    tables.dedup();
    for table in tables.into_iter().filter(|table| *table != 0) {
        let table = read(file, length, table, entries * 4)?;
        // 1 stands for a grain of zeros.
        for grain in table
            .as_chunks::<4>()
            .0
            .iter()
            .map(sector_position)
            .filter(|grain| *grain > SECTOR)
        {
            within(length, grain)?;
        }
    }
    Ok(())
}

/// Converts an entry of a VMDK table, the little-endian number of a sector, to a position in the file.
fn sector_position(entry: &[u8; 4]) -> u64 {
    u64::from(u32::from_le_bytes(*entry)) * SECTOR
}

/// Returns the value of a setting in the description of a VMDK disk: `name=value` or `name="value"`.
fn value(description: &[u8], name: &str) -> Option<String> {
    let text = String::from_utf8_lossy(description);
    let value = text.lines().find_map(|line| {
        let (key, value) = line.split_once('=')?;
        (key.trim() == name).then(|| value.trim_matches(|c: char| c.is_whitespace() || c == '"'))
    });
    value.map(str::to_owned)
}

/// Checks that all blocks of a VDI file are there. They follow each other without gaps.
pub(super) fn check_vdi(length: u64, head: &[u8]) -> Result<(), NotADisk> {
    /// Image type of a disk that contains only the changes to another one.
    const DIFFERENCES: u64 = 4;

    let header = Fields(head);
    if header.le32(0x4c)? == DIFFERENCES {
        return Err(NotADisk::Backed(None));
    }
    let data = header.le32(0x158)?;
    let block = header.le32(0x178)?;
    let allocated = header.le32(0x184)?;
    let end = data + block.saturating_mul(allocated);
    if end <= length {
        Ok(())
    } else {
        Err(NotADisk::Incomplete {
            has: length,
            needs: end,
        })
    }
}

/// Returns whether a file ends with the footer that all VHD files have.
pub(super) fn has_vhd_footer(file: &mut (impl Read + Seek), length: u64) -> io::Result<bool> {
    let Some(place) = length.checked_sub(VHD_FOOTER_BYTES) else {
        return Ok(false);
    };
    let mut mark = [0; VHD_FOOTER.len()];
    file.seek(SeekFrom::Start(place))?;
    file.read_exact(&mut mark)?;
    Ok(mark == VHD_FOOTER)
}

/// Checks that a VHD file has its footer, and all data that the footer states.
pub(super) fn check_vhd(file: &mut (impl Read + Seek), length: u64) -> Result<(), NotADisk> {
    const FIXED: u64 = 2;
    const DIFFERENCES: u64 = 4;

    if !has_vhd_footer(file, length)? {
        return Err(NotADisk::Incomplete {
            has: length,
            needs: length + 1,
        });
    }
    let footer = read(file, length, length - VHD_FOOTER_BYTES, VHD_FOOTER_BYTES)?;
    let footer = Fields(&footer);
    let size = footer.be64(48)?;
    let kind = footer.be32(60)?;
    if kind == DIFFERENCES {
        return Err(NotADisk::Backed(None));
    }
    let needs = size.saturating_add(VHD_FOOTER_BYTES);
    if kind == FIXED && needs > length {
        return Err(NotADisk::Incomplete { has: length, needs });
    }
    Ok(())
}
