//! Writes changed blocks as a qcow2 file that names no backing file (docs/interop/qcow2.rst in QEMU).
//!
//! All tables come first, so a node that fetches the file on demand gets them with few reads. The data follows in the
//! order of the disk.

use std::{
    fs::File,
    io::{self, BufWriter, Write},
    ops::Range,
    path::PathBuf,
};

use super::spool::{BLOCK, BLOCK_BYTES, CHUNK, Spool};

/// Entries in a cluster of an L1, L2 or refcount table.
const ENTRIES: u64 = BLOCK_BYTES / 8;
/// Entries in a refcount block.
const REFCOUNTS: u64 = BLOCK_BYTES / 2;
/// Flag of an entry whose cluster has one reference.
const COPIED: u64 = 1 << 63;
/// L2 entry of a cluster that reads as zeros, whatever the files below have.
const ZERO_CLUSTER: u64 = 1;
/// Type of our extension of the header. QEMU ignores those that it does not know.
const LABEL_EXTENSION: &[u8] = b"FPky";

#[derive(Clone, Copy)]
pub(super) enum BlockSource {
    Zeros,
    /// The blocks of the spool from this one on.
    Spool(u64),
}

struct Change {
    blocks: Range<u64>,
    source: BlockSource,
}

/// The blocks in which a disk layer differs from those below. Each block may be set once.
pub(super) struct Overlay<'a> {
    pub spool: Spool<'a>,
    changes: Vec<Change>,
}

impl<'a> Overlay<'a> {
    pub fn new(spool: Spool<'a>) -> Self {
        Self {
            spool,
            changes: Vec::new(),
        }
    }

    pub fn set(&mut self, blocks: Range<u64>, source: BlockSource) {
        self.changes.push(Change { blocks, source });
    }

    /// Sets one block. Zeros follow `bytes`.
    pub fn set_block(&mut self, block: u64, mut bytes: &[u8]) -> io::Result<()> {
        let content = self.spool.store(&mut bytes)?;
        let source = content
            .runs
            .first()
            .map_or(BlockSource::Zeros, |run| BlockSource::Spool(run.in_spool));
        self.set(block..block + 1, source);
        Ok(())
    }

    /// Writes the file for a disk of `disk_blocks`, and returns its path. The header contains `label`.
    pub fn write(mut self, disk_blocks: u64, label: &str) -> io::Result<PathBuf> {
        self.changes.sort_by_key(|change| change.blocks.start);
        let layout = FileLayout::new(&self.changes, disk_blocks);
        self.spool.scratch.check_room(layout.end * BLOCK_BYTES)?;
        let (file, path) = self.spool.scratch.create()?;

        let mut out = BufWriter::with_capacity(CHUNK, &file);
        write_padded(&mut out, &layout.header(label))?;
        layout.write_refcounts(&mut out)?;
        layout.write_l1(&mut out)?;
        layout.write_l2(&self.changes, &mut out)?;
        out.flush()?;

        self.write_data(&file)?;
        Ok(path)
    }

    fn write_data(&mut self, file: &File) -> io::Result<()> {
        let mut buffer = vec![0; CHUNK];
        let mut filled = 0;
        for change in &self.changes {
            let BlockSource::Spool(mut next) = change.source else {
                continue;
            };
            let end = next + change.blocks.end - change.blocks.start;
            while next < end {
                let length = (CHUNK - filled).min((end - next) as usize * BLOCK);
                self.spool.read(next, &mut buffer[filled..][..length])?;
                next += (length / BLOCK) as u64;
                filled = (filled + length) % CHUNK;
                if filled == 0 {
                    self.spool.scratch.append(file, &buffer)?;
                }
            }
        }
        self.spool.scratch.append(file, &buffer[..filled])
    }
}

/// The first cluster of each part of the file. The header is in cluster 0, and the refcount table follows it.
struct FileLayout {
    disk_blocks: u64,
    /// The entries of the L1 table that have an L2 table, in order.
    tables: Vec<u64>,
    refcounts: u64,
    l1: u64,
    l2: u64,
    data: u64,
    end: u64,
}

impl FileLayout {
    fn new(changes: &[Change], disk_blocks: u64) -> Self {
        let mut tables = Vec::new();
        let mut data_clusters = 0;
        for Change { blocks, source } in changes {
            tables.extend(blocks.start / ENTRIES..blocks.end.div_ceil(ENTRIES));
            if matches!(source, BlockSource::Spool(_)) {
                data_clusters += blocks.end - blocks.start;
            }
        }
        tables.dedup();

        let l1_clusters = disk_blocks.div_ceil(ENTRIES * ENTRIES);
        // Each refcount block also counts itself, and at most one cluster of its table.
        let refcount_blocks =
            (1 + l1_clusters + tables.len() as u64 + data_clusters).div_ceil(REFCOUNTS - 2);
        let refcounts = 1 + refcount_blocks.div_ceil(ENTRIES);
        let l1 = refcounts + refcount_blocks;
        let l2 = l1 + l1_clusters;
        let data = l2 + tables.len() as u64;
        Self {
            disk_blocks,
            tables,
            refcounts,
            l1,
            l2,
            data,
            end: data + data_clusters,
        }
    }

    fn header(&self, label: &str) -> Vec<u8> {
        let fields: [&[u8]; 16] = [
            b"QFI\xfb",
            &3_u32.to_be_bytes(), // version
            &[0; 12],             // no backing file
            &BLOCK.ilog2().to_be_bytes(),
            &(self.disk_blocks * BLOCK_BYTES).to_be_bytes(),
            &[0; 4], // no encryption
            &(self.disk_blocks.div_ceil(ENTRIES) as u32).to_be_bytes(),
            &(self.l1 * BLOCK_BYTES).to_be_bytes(),
            &BLOCK_BYTES.to_be_bytes(), // refcount_table_offset
            &(self.refcounts as u32 - 1).to_be_bytes(),
            &[0; 36],               // no snapshots and features
            &4_u32.to_be_bytes(),   // refcount_order
            &104_u32.to_be_bytes(), // header_length
            LABEL_EXTENSION,
            &(label.len() as u32).to_be_bytes(),
            label.as_bytes(),
        ];
        fields.concat()
    }

    fn write_refcounts(&self, out: &mut dyn Write) -> io::Result<()> {
        let table: Vec<_> = (self.refcounts..self.l1)
            .map(|cluster| (cluster * BLOCK_BYTES).to_be_bytes())
            .collect();
        write_padded(out, table.as_flattened())?;

        let mut counts = 1_u16.to_be_bytes().repeat(self.end as usize);
        counts.resize(table.len() * BLOCK, 0);
        out.write_all(&counts)
    }

    fn write_l1(&self, out: &mut dyn Write) -> io::Result<()> {
        let mut table = vec![[0; 8]; self.disk_blocks.div_ceil(ENTRIES) as usize];
        for (cluster, index) in (self.l2..).zip(&self.tables) {
            table[*index as usize] = (COPIED | (cluster * BLOCK_BYTES)).to_be_bytes();
        }
        write_padded(out, table.as_flattened())
    }

    fn write_l2(&self, changes: &[Change], out: &mut dyn Write) -> io::Result<()> {
        let mut entries = vec![[0; 8]; self.tables.len() * ENTRIES as usize];
        let mut cluster = self.data;
        for Change { blocks, source } in changes {
            let table = self
                .tables
                .partition_point(|index| *index < blocks.start / ENTRIES);
            let first = table * ENTRIES as usize + (blocks.start % ENTRIES) as usize;
            for entry in &mut entries[first..][..(blocks.end - blocks.start) as usize] {
                if matches!(source, BlockSource::Zeros) {
                    *entry = ZERO_CLUSTER.to_be_bytes();
                } else {
                    *entry = (COPIED | (cluster * BLOCK_BYTES)).to_be_bytes();
                    cluster += 1;
                }
            }
        }
        out.write_all(entries.as_flattened())
    }
}

/// Writes `bytes`, and zeros up to the end of their last cluster.
fn write_padded(out: &mut dyn Write, bytes: &[u8]) -> io::Result<()> {
    out.write_all(bytes)?;
    out.write_all(&vec![0; bytes.len().next_multiple_of(BLOCK) - bytes.len()])
}
