//! Reads partition tables: where a disk ends, and which firmware starts it.

/// The firmware that starts the system on a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Firmware {
    /// A BIOS runs the code in the disk's first sector.
    Bios,
    /// UEFI runs a program in the EFI system partition.
    Uefi,
}

const SECTOR: u64 = 512;
/// Type of the only MBR partition of a disk with a GPT.
const PROTECTIVE: u8 = 0xee;
/// MBR type of an EFI system partition.
const EFI_SYSTEM: u8 = 0xef;
/// GPT type of an EFI system partition, C12A7328-F81F-11D2-BA4B-00A0C93EC93B.
const EFI_SYSTEM_ID: [u8; 16] =
    *b"\x28\x73\x2a\xc1\x1f\xf8\xd2\x11\xba\x4b\x00\xa0\xc9\x3e\xc9\x3b";
/// GPT type of the partition for GRUB's second stage, 21686148-6449-6E6F-744E-656564454649.
const BIOS_BOOT_ID: [u8; 16] = *b"Hah!IdontNeedEFI";

/// A partition of a disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Partition {
    /// What kind of partition this is, as far as it matters for the start.
    role: Role,
    /// First byte behind the partition.
    end: u64,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Role {
    EfiSystem,
    BiosBoot,
    Other,
}

fn le32(bytes: &[u8], place: usize) -> Option<u64> {
    let field = bytes.get(place..)?.first_chunk()?;
    Some(u32::from_le_bytes(*field).into())
}

fn le64(bytes: &[u8], place: usize) -> Option<u64> {
    let field = bytes.get(place..)?.first_chunk()?;
    Some(u64::from_le_bytes(*field))
}

/// Reads the partitions from the beginning of a disk. Returns `None` without a partition table.
fn partitions(head: &[u8]) -> Option<Vec<Partition>> {
    if head.get(510..512)? != b"\x55\xaa" {
        return None;
    }
    let (entries, _) = head[446..510].as_chunks::<16>();
    if entries.iter().any(|entry| entry[4] == PROTECTIVE) {
        return gpt(head);
    }
    let used = entries.iter().filter(|entry| entry[4] != 0);
    used.map(|entry| {
        let sectors = le32(entry, 8)? + le32(entry, 12)?;
        Some(Partition {
            role: match entry[4] {
                EFI_SYSTEM => Role::EfiSystem,
                _ => Role::Other,
            },
            end: sectors * SECTOR,
        })
    })
    .collect()
}

/// Reads a GPT with sectors of 512 bytes.
fn gpt(head: &[u8]) -> Option<Vec<Partition>> {
    let header = head.get(512..1024)?;
    if !header.starts_with(b"EFI PART") {
        return None;
    }
    let start = usize::try_from(le64(header, 72)?.checked_mul(SECTOR)?).ok()?;
    let size = usize::try_from(le32(header, 84)?).ok()?.max(128);
    let count = usize::try_from(le32(header, 80)?).ok()?;
    let entries = head.get(start..)?.chunks_exact(size).take(count);
    let used = entries.filter(|entry| entry[..16] != [0; 16]);
    used.map(|entry| {
        Some(Partition {
            role: role(&entry[..16]),
            end: le64(entry, 40)?.checked_add(1)?.checked_mul(SECTOR)?,
        })
    })
    .collect()
}

fn role(kind: &[u8]) -> Role {
    if kind == EFI_SYSTEM_ID {
        Role::EfiSystem
    } else if kind == BIOS_BOOT_ID {
        Role::BiosBoot
    } else {
        Role::Other
    }
}

/// Returns the position behind the last partition, bytes. `head` is the beginning of the disk.
pub fn end(head: &[u8]) -> Option<u64> {
    partitions(head)?
        .iter()
        .map(|partition| partition.end)
        .max()
}

/// Returns the firmware that starts the system on a disk, or `None` if the disk has no boot loader.
///
/// Most cloud images start with either firmware. Then this is the BIOS, which needs less time and memory.
pub fn firmware(head: &[u8]) -> Option<Firmware> {
    let partitions = partitions(head)?;
    let has = |role| partitions.iter().any(|partition| partition.role == role);
    let has_code = head[..440].iter().any(|byte| *byte != 0);
    // With a GPT, the code in the first sector needs a partition for its second stage. Without such a partition, it is
    // usually only a message for a BIOS.
    let is_gpt = gpt(head).is_some();

    if has_code && (!is_gpt || has(Role::BiosBoot)) {
        Some(Firmware::Bios)
    } else if has(Role::EfiSystem) {
        Some(Firmware::Uefi)
    } else {
        has_code.then_some(Firmware::Bios)
    }
}
