//! Reads the inode tables of a mounted ext4 file system. The kernel keeps them in the page cache of the block device, so
//! they also show changes that are not on the disk yet.
//!
//! The offsets are those of the kernel's `Documentation/filesystems/ext4`.

use std::{fs::File, io, os::unix::fs::FileExt as _};

const ROOT_INODE: u32 = 2;
const SPARSE_SUPER2: u32 = 0x200;
const META_BG: u32 = 0x10;
const BITS_64: u32 = 0x80;
const SPARSE_SUPER: u32 = 0x1;
/// Number of inodes in one read.
const READ_INODES: usize = 512;

/// An inode that is in use.
#[derive(Debug, Clone, Copy)]
pub struct Inode {
    pub number: u32,
    /// Differs when the number is used for another file.
    pub generation: u32,
    /// The time of the last change. Unlike the time of modification, programs cannot set it.
    pub ctime: u32,
    pub ctime_extra: u32,
}

pub struct FileSystem {
    device: File,
    superblock: [u8; 1024],
}

impl FileSystem {
    pub fn open(device: File) -> io::Result<Self> {
        let mut superblock = [0; 1024];
        device.read_exact_at(&mut superblock, 1024)?;
        Ok(Self { device, superblock })
    }

    /// Returns the inodes of all files, in the order of their numbers.
    pub fn inodes(&self) -> io::Result<Vec<Inode>> {
        let groups = self.field(0x00) / self.inodes_per_group();
        let per_block = self.block_size() / self.descriptor_size();

        let mut inodes = Vec::new();
        let mut table = vec![0; READ_INODES * self.inode_size()];
        for first in (0..groups).step_by(per_block) {
            let descriptors = self.block(self.descriptor_block(first, first / per_block as u32))?;
            for (group, descriptor) in
                (first..groups).zip(descriptors.chunks(self.descriptor_size()))
            {
                self.read_group(group, descriptor, &mut table, &mut inodes)?;
            }
        }

        let first_unreserved = self.field(0x54);
        inodes.retain(|inode| inode.number == ROOT_INODE || inode.number >= first_unreserved);
        Ok(inodes)
    }

    fn read_group(
        &self,
        group: u32,
        descriptor: &[u8],
        table: &mut [u8],
        inodes: &mut Vec<Inode>,
    ) -> io::Result<()> {
        let free = le16(descriptor, 0x0e) | le16(descriptor, 0x2e) << 16;
        if free == self.inodes_per_group() {
            return Ok(());
        }

        let block_at = |offset| {
            u64::from(le32(descriptor, offset)) | u64::from(le32(descriptor, offset + 0x20)) << 32
        };
        let bitmap = self.block(block_at(0x04))?;
        let bitmap = &bitmap[..self.inodes_per_group() as usize / 8];
        let start = block_at(0x08) * self.block_size() as u64;
        let size = self.inode_size();

        for (part, bits) in bitmap.chunks(READ_INODES / 8).enumerate() {
            let Some(last) = bits.iter().rposition(|byte| *byte != 0) else {
                continue;
            };
            let table = &mut table[..(last + 1) * 8 * size];
            self.device
                .read_exact_at(table, start + (part * READ_INODES * size) as u64)?;

            let first_number = group * self.inodes_per_group() + (part * READ_INODES) as u32 + 1;
            for (index, raw) in table.chunks(size).enumerate() {
                let has_links = le16(raw, 0x1a) > 0;
                if has_links && bits[index / 8] >> (index % 8) & 1 == 1 {
                    inodes.push(Inode {
                        number: first_number + index as u32,
                        generation: le32(raw, 0x64),
                        ctime: le32(raw, 0x0c),
                        ctime_extra: le32(raw, 0x84),
                    });
                }
            }
        }
        Ok(())
    }

    /// Finds the `index`-th block of group descriptors, which begins with `group`. A file system that has grown has
    /// the later ones in the groups that they describe.
    fn descriptor_block(&self, group: u32, index: u32) -> u64 {
        if index == 0 || self.field(0x60) & META_BG == 0 || index < self.field(0x104) {
            return 1024 / self.block_size() as u64 + 1 + u64::from(index);
        }

        // The group's number is even, so a sparse file system has no copy of its superblock there.
        let has_superblock = if self.field(0x5c) & SPARSE_SUPER2 != 0 {
            [self.field(0x24c), self.field(0x250)].contains(&group)
        } else {
            self.field(0x64) & SPARSE_SUPER == 0
        };
        let first_block =
            u64::from(self.field(0x14)) + u64::from(group) * u64::from(self.field(0x20));
        first_block + u64::from(has_superblock)
    }

    fn block(&self, number: u64) -> io::Result<Vec<u8>> {
        let mut block = vec![0; self.block_size()];
        self.device
            .read_exact_at(&mut block, number * self.block_size() as u64)?;
        Ok(block)
    }

    fn block_size(&self) -> usize {
        1024 << self.field(0x18)
    }

    fn inodes_per_group(&self) -> u32 {
        self.field(0x28)
    }

    fn inode_size(&self) -> usize {
        le16(&self.superblock, 0x58).max(128) as usize
    }

    fn descriptor_size(&self) -> usize {
        if self.field(0x60) & BITS_64 == 0 {
            32
        } else {
            le16(&self.superblock, 0xfe) as usize
        }
    }

    fn field(&self, offset: usize) -> u32 {
        le32(&self.superblock, offset)
    }
}

/// Returns 0 for a field that the short form of a structure lacks.
fn le32(bytes: &[u8], offset: usize) -> u32 {
    let field = bytes.get(offset..).and_then(<[u8]>::first_chunk);
    field.map_or(0, |field| u32::from_le_bytes(*field))
}

fn le16(bytes: &[u8], offset: usize) -> u32 {
    le32(bytes, offset) & 0xffff
}

#[cfg(test)]
mod tests {
    use std::{fs, process::Command};

    use super::*;

    #[test]
    fn all_files_are_found_in_each_layout_of_mke2fs() {
        const FILES: usize = 1500;
        let folder = tempfile::tempdir().unwrap();
        let tree = folder.path().join("tree");
        fs::create_dir(&tree).unwrap();
        for number in 0..FILES {
            fs::write(tree.join(number.to_string()), "").unwrap();
        }

        for options in [
            "-b 4096",
            "-b 1024 -I 128 -O ^64bit",
            "-b 1024 -g 512 -O meta_bg,^resize_inode",
            "-b 1024 -g 512 -O meta_bg,^resize_inode,^sparse_super",
            "-b 4096 -g 256 -O meta_bg,^resize_inode,sparse_super2",
        ] {
            let disk = tempfile::NamedTempFile::new_in(&folder).unwrap();
            let made = Command::new("/sbin/mke2fs")
                .args("-qF -t ext4 -N 2048 -O ^has_journal".split(' '))
                .args(options.split(' '))
                .arg("-d")
                .args([&tree, disk.path()])
                .arg("128M")
                .output()
                .unwrap();
            assert!(made.status.success(), "{made:?}");

            let inodes = FileSystem::open(disk.reopen().unwrap())
                .unwrap()
                .inodes()
                .unwrap();
            // The others are the root and lost+found.
            assert_eq!(inodes.len(), FILES + 2, "{options}");
            assert!(inodes.iter().all(|inode| inode.ctime > 1 << 30));
        }
    }
}
