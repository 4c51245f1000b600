//! A guest with a few pages of memory and a few blocks of disk. It knows what they must contain, so it notices when the
//! files under it are damaged, or belong to another guest.
//!
//! Bases, memory layers and the map at the end of a stream have the product's formats. A disk layer is JSON.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::FileExt as _,
    path::PathBuf,
};

use anyhow::{Context as _, ensure};
use os::PAGE;
use qemu::{
    layout::Layout,
    memory_map::MemoryMap,
    names::{BaseName, DiskLayerName, StreamName},
    stream::{FOOTER, map_length, map_trailer},
};
use serde::{Deserialize, Serialize};

use crate::runtime::{chance, durability::durable_content};

const PAGES: u32 = 6;
const BLOCKS: u64 = 4;

/// The values of the blocks that were written, by their numbers.
pub type Blocks = BTreeMap<u64, u64>;

/// All that a snapshot saves.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Moment {
    /// Changes whenever the guest runs.
    pub id: u64,
    /// The first bytes of each page.
    memory: Vec<u64>,
    pub disk: Blocks,
}

#[derive(Debug)]
pub struct Guest {
    moment: Moment,
    /// The snapshot from which the guest was loaded, and its open files.
    mapped: Option<(MemoryMap, Vec<File>)>,
    /// The pages that the guest has written since it was loaded. It reads the others from `mapped`.
    private: BTreeSet<u32>,
    /// The pages that it has written since the last capture.
    dirty: BTreeSet<u32>,
}

/// The files that a capture adds.
pub struct Capture {
    pub map: MemoryMap,
    /// The base or the memory layer. Empty if no page has changed.
    pub memory: Vec<u8>,
    pub stream: Vec<u8>,
}

fn new_value() -> u64 {
    // All values have the same length as text, so that the sizes of files do not depend on them.
    chance::number(100_000_000..=999_999_999)
}

impl Guest {
    pub fn boot(disk: Blocks) -> Self {
        Self {
            moment: Moment {
                id: new_value(),
                memory: (0..PAGES).map(|_| new_value()).collect(),
                disk,
            },
            mapped: None,
            private: (0..PAGES).collect(),
            dirty: (0..PAGES).collect(),
        }
    }

    /// Loads a stream, whose memory is in `files`.
    pub fn load(stream: &[u8], map: MemoryMap, files: Vec<File>) -> io::Result<Self> {
        let mut json = serde_json::Deserializer::from_slice(stream);
        Ok(Self {
            moment: Moment::deserialize(&mut json)?,
            mapped: Some((map, files)),
            private: BTreeSet::new(),
            dirty: BTreeSet::new(),
        })
    }

    pub fn moment(&self) -> &Moment {
        &self.moment
    }

    /// False if the guest has booted.
    pub fn is_loaded(&self) -> bool {
        self.mapped.is_some()
    }

    /// Writes to some pages.
    pub fn compute(&mut self) {
        self.moment.id = new_value();
        for _ in 0..chance::number(1..=3) {
            let page = chance::number(0..=u64::from(PAGES) - 1) as u32;
            self.moment.memory[page as usize] = new_value();
            self.private.insert(page);
            self.dirty.insert(page);
        }
    }

    /// Writes a block into the top layer of the disk, and syncs it. Changes nothing if the host's disk is full.
    pub fn write_block(&mut self, layout: &Layout, top: &DiskLayerName) -> io::Result<()> {
        let block = chance::number(0..=BLOCKS - 1);
        let value = new_value();
        let mut blocks = read_layer(layout, top)?;
        blocks.insert(block, value);

        // The text fits into the page that the file has already.
        let file = File::options().write(true).open(layout.layer(top))?;
        file.write_all_at(&serde_json::to_vec(&blocks)?, 0)?;
        file.sync_data()?;
        self.moment.disk.insert(block, value);
        Ok(())
    }

    /// Fails if a page that the guest still reads from a file has another content there.
    pub fn check_memory(&self) -> io::Result<()> {
        let Some((map, files)) = &self.mapped else {
            return Ok(());
        };

        for page in (0..PAGES).filter(|page| !self.private.contains(page)) {
            let mut found = [0; 8];
            if let Some(source) = map.within(page..page + 1).find_map(|extent| extent.source) {
                let offset = u64::from(source.page) * PAGE as u64;
                files[source.file as usize].read_at(&mut found, offset)?;
            }
            if u64::from_le_bytes(found) != self.moment.memory[page as usize] {
                return Err(io::Error::other(format!("page {page} of {map} is wrong")));
            }
        }
        Ok(())
    }

    /// Fails unless the layers contain what the guest has written.
    pub fn check_disk(&self, layout: &Layout, layers: &[DiskLayerName]) -> io::Result<()> {
        if read_disk(layout, layers)? != self.moment.disk {
            return Err(io::Error::other(format!("the disk {layers:?} is wrong")));
        }
        Ok(())
    }

    /// Puts the pages that were written since the capture `earlier` into a file `name`.
    pub fn capture(&self, earlier: Option<MemoryMap>, name: &BaseName) -> io::Result<Capture> {
        let mut map = earlier.unwrap_or_else(|| MemoryMap::zeros(PAGES));
        let mut memory = vec![0; self.dirty.len() * PAGE];
        let mut runs = Vec::new();
        for (place, page) in self.dirty.iter().enumerate() {
            let value = self.moment.memory[*page as usize].to_le_bytes();
            memory[place * PAGE..][..value.len()].copy_from_slice(&value);
            runs.push((*page..page + 1, place as u32));
        }
        if !runs.is_empty() {
            map.put(name, &runs);
        }

        let stream = [serde_json::to_vec(&self.moment)?, map_trailer(&map)].concat();
        Ok(Capture {
            map,
            memory,
            stream,
        })
    }

    /// Lets the next capture build on the last one.
    pub fn note_captured(&mut self) {
        self.dirty.clear();
    }
}

/// Fails unless a guest could continue from a snapshot after any power failure of its host.
pub fn check_durable(
    layout: &Layout,
    stream: &StreamName,
    layers: &[DiskLayerName],
) -> anyhow::Result<()> {
    let read = |path: PathBuf| {
        durable_content(&path).with_context(|| format!("{} is not on disk", path.display()))
    };

    let stream = read(layout.stream(stream))?;
    let (body, footer) = stream.split_last_chunk::<FOOTER>().context("no stream")?;
    let length = map_length(footer).context("no memory map")?;
    let (moment, map) = body.split_at(body.len() - length as usize);
    let moment: Moment = serde_json::from_slice(moment)?;
    let map: MemoryMap = str::from_utf8(map)?.parse()?;

    for (page, value) in (0..).zip(&moment.memory) {
        let source = map.within(page..page + 1).find_map(|extent| extent.source);
        let source = source.context("a page is in no file")?;
        let file = read(layout.base(&map.files()[source.file as usize]))?;
        let found = file.get(source.page as usize * PAGE..).unwrap_or_default();
        ensure!(
            found.starts_with(&value.to_le_bytes()),
            "page {page} of {map} is not on disk"
        );
    }

    let mut disk = Blocks::new();
    for layer in layers.iter().rev() {
        disk.extend(serde_json::from_slice::<Blocks>(&read(
            layout.layer(layer),
        )?)?);
    }
    ensure!(disk == moment.disk, "the disk {layers:?} is wrong");
    Ok(())
}

/// Creates an empty layer.
pub fn create_layer(layout: &Layout, name: &DiskLayerName) -> io::Result<()> {
    let path = layout.layer(name);
    fs::write(&path, "{}")?;
    File::open(path)?.sync_data()
}

pub fn read_layer(layout: &Layout, name: &DiskLayerName) -> io::Result<Blocks> {
    let text = fs::read(layout.layer(name))
        .map_err(|error| io::Error::new(error.kind(), format!("layer {name}: {error}")))?;
    Ok(serde_json::from_slice(&text)?)
}

/// Reads the disk that consists of `layers`, the newest first.
pub fn read_disk(layout: &Layout, layers: &[DiskLayerName]) -> io::Result<Blocks> {
    let mut blocks = Blocks::new();
    for layer in layers.iter().rev() {
        blocks.extend(read_layer(layout, layer)?);
    }
    Ok(blocks)
}
