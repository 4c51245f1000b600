//! When each image and snapshot was last used on this node. The times only order evictions, so their file is not synced.

use std::{
    collections::BTreeMap,
    fs, io,
    path::{Path, PathBuf},
};

use domain::{Holding, Millis};
use parking_lot::Mutex;
use qemu::layout::write_whole;

/// Name of the file in the data directory.
const FILE: &str = "used.json";

#[derive(Debug)]
pub struct UseTimes {
    path: PathBuf,
    table: Mutex<Table>,
}

#[derive(Debug)]
struct Table {
    times: BTreeMap<Holding, Millis>,
    is_saved: bool,
}

impl UseTimes {
    /// Reads the times of earlier agents. Without them, objects count as last used when they were created.
    pub fn open(data_dir: &Path) -> Self {
        let path = data_dir.join(FILE);
        let times = read(&path).unwrap_or_else(|error| {
            if error.kind() != io::ErrorKind::NotFound {
                tracing::warn!(%error, "cannot read {FILE}; the oldest images and snapshots are evicted first");
            }
            BTreeMap::new()
        });
        Self {
            path,
            table: Mutex::new(Table {
                times,
                is_saved: true,
            }),
        }
    }

    pub fn get(&self, object: Holding) -> Option<Millis> {
        self.table.lock().times.get(&object).copied()
    }

    pub fn note(&self, object: Holding, now: Millis) {
        let mut table = self.table.lock();
        table.times.insert(object, now);
        table.is_saved = false;
    }

    pub fn is_saved(&self) -> bool {
        self.table.lock().is_saved
    }

    /// Writes the times of the objects that still exist, and forgets the others. Blocks.
    pub fn save(&self, exists: impl Fn(Holding) -> bool) -> io::Result<()> {
        let mut table = self.table.lock();
        table.times.retain(|object, _| exists(*object));
        table.is_saved = true;
        let stored: BTreeMap<_, _> = table
            .times
            .iter()
            .map(|(object, at)| (object.to_string(), *at))
            .collect();
        drop(table);

        write_whole(&self.path, &serde_json::to_vec(&stored)?)
            .inspect_err(|_| self.table.lock().is_saved = false)
    }
}

fn read(path: &Path) -> io::Result<BTreeMap<Holding, Millis>> {
    let stored: BTreeMap<String, Millis> = serde_json::from_slice(&fs::read(path)?)?;
    Ok(stored
        .into_iter()
        .filter_map(|(object, at)| Some((Holding::parse(&object)?, at)))
        .collect())
}
