//! Collects the files of an import, in `imports/OWNER/HASH` of the data directory. The folder outlives an interrupted
//! import, so that the next one with the same manifest continues.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, File},
    io,
    os::unix::fs::{FileExt as _, MetadataExt as _},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, SystemTime},
};

use archive::{
    BadArchive,
    manifest::{Key, Manifest, UsedPages, segment},
    part::Part,
};
use common::blocking::in_parallel;
use domain::Content;
use futures::TryStreamExt as _;
use parking_lot::Mutex;
use qemu::{
    checksum,
    disk::format::check_layer,
    layout::{self, Layout},
    stream::map_trailer,
};

use super::keys::key_of;
use crate::{blobs::hex, hash::Sha256, names::base_name, snapshots::files_of};

/// Time for which an interrupted import is kept.
const KEPT: Duration = Duration::from_secs(3600);
/// Number of interrupted imports that an owner may have on a node.
const KEPT_OF_OWNER: usize = 2;

pub struct Staging {
    pub manifest: Manifest,
    used: UsedPages,
    folder: PathBuf,
    /// Holds the lock on the folder.
    lock: File,
    files: BTreeMap<Key, File>,
    missing: Mutex<BTreeSet<(Key, u32)>>,
    /// The bytes of data that each file may still get. The quota was checked with the manifest's figures.
    allowance: Mutex<BTreeMap<Key, u64>>,
    /// For each file of the image, the number of parts that are not written yet.
    unwritten: BTreeMap<Key, AtomicUsize>,
    /// The hashes of those that are complete. SHA-256 is slow and has one thread, so it runs while the rest arrives.
    hashes: Mutex<BTreeMap<Key, Sha256>>,
}

impl Staging {
    /// Opens the folder for the manifest with the text `json`, and creates the files `keys`. Blocks.
    pub fn open(
        layout: &Layout,
        owner: &str,
        json: &[u8],
        manifest: Manifest,
        keys: &BTreeSet<Key>,
    ) -> io::Result<Self> {
        let of_owner = layout.root().join("imports").join(owner);
        let (folder, lock) = lock_folder(&of_owner.join(hex(&Sha256::of(json))))?;
        remove_unused(&of_owner)?;

        let mut files = BTreeMap::new();
        for key in keys {
            let file = File::options()
                .read(true)
                .write(true)
                .create(true)
                .truncate(false)
                .open(folder.join(key.to_string()))?;
            file.set_len(manifest.files[key].size)?;
            files.insert(*key, file);
        }

        Ok(Self {
            used: manifest.used_pages(),
            unwritten: manifest
                .image_files()
                .map(|key| (key, manifest.files[&key].parts.len().into()))
                .collect(),
            hashes: Mutex::default(),
            missing: Mutex::new(
                manifest
                    .parts()
                    .filter(|(file, _)| keys.contains(file))
                    .collect(),
            ),
            allowance: Mutex::new(
                manifest
                    .files
                    .iter()
                    .map(|(key, file)| (*key, file.data_bytes))
                    .collect(),
            ),
            manifest,
            folder,
            lock,
            files,
        })
    }

    /// True if this import collects the file.
    pub fn has(&self, file: Key) -> bool {
        self.files.contains_key(&file)
    }

    pub fn path(&self, file: Key) -> PathBuf {
        self.folder.join(file.to_string())
    }

    /// Takes the parts that an interrupted import has left, or that the `similar` files of a key have.
    pub async fn reuse(self: Arc<Self>, similar: BTreeMap<Key, Vec<File>>) -> io::Result<()> {
        let mut begun = BTreeSet::new();
        for (key, file) in &self.files {
            if file.metadata().is_ok_and(|metadata| metadata.blocks() > 0) {
                begun.insert(*key);
            }
        }
        let mut parts: Vec<_> = self.missing.lock().iter().copied().collect();
        parts.retain(|(file, _)| begun.contains(file) || similar.contains_key(file));

        let reused = in_parallel(parts, move |(file, index)| {
            let own = begun.contains(&file).then(|| &self.files[&file]);
            let mut sources = own
                .into_iter()
                .chain(similar.get(&file).into_iter().flatten());
            match sources.find_map(|source| self.matching_part(source, file, index)) {
                Some(part) => self.store(file, index, &part),
                None => Ok(()),
            }
        });
        reused.try_collect().await
    }

    /// Reads a part of `file` from `source`. Returns `None` unless it matches the manifest.
    fn matching_part(&self, source: &File, file: Key, index: u32) -> Option<Part> {
        let size = self.manifest.files[&file].size;
        let part = Part::read(source, size, index, &self.used.of(file, index)).ok()?;
        self.is_right(file, index, &part).then_some(part)
    }

    /// Checks and stores a compressed part, unless it is not needed. Blocks.
    pub fn receive(&self, file: Key, index: u32, frame: &[u8]) -> io::Result<()> {
        if !self.missing.lock().contains(&(file, index)) {
            return Ok(());
        }
        let part = Part::decompress(frame, &self.used.of(file, index))?;
        if self.is_right(file, index, &part) {
            self.store(file, index, &part)
        } else {
            Err(BadArchive::Damaged("a part does not match its checksum").into())
        }
    }

    fn is_right(&self, file: Key, index: u32, part: &Part) -> bool {
        self.manifest.hash(file, index) == Some(&part.hash())
    }

    fn store(&self, file: Key, index: u32, part: &Part) -> io::Result<()> {
        if !self.missing.lock().remove(&(file, index)) {
            return Ok(());
        }
        if let Some(left) = self.allowance.lock().get_mut(&file) {
            *left = left.checked_sub(part.bytes()).ok_or(BadArchive::Damaged(
                "a file has more data than its manifest says",
            ))?;
        }

        part.write(self.manifest.files[&file].size, index, |pages, offset| {
            qemu::sparse::write(&self.files[&file], pages, offset)
        })?;
        if self
            .unwritten
            .get(&file)
            .is_some_and(|left| left.fetch_sub(1, Ordering::AcqRel) == 1)
        {
            let hash = Sha256::read(&self.files[&file])?;
            self.hashes.lock().insert(file, hash);
        }
        Ok(())
    }

    pub fn take_hash(&self, file: Key) -> Option<Sha256> {
        self.hashes.lock().remove(&file)
    }

    pub fn missing_segments(&self) -> BTreeSet<String> {
        self.missing
            .lock()
            .iter()
            .map(|(file, index)| segment(*file, *index))
            .collect()
    }

    /// Checks the layers of the disk, makes them readable for `group`, and opens them, newest first.
    pub fn disk_layers(&self, group: Option<u32>) -> io::Result<Vec<File>> {
        let mut layers = Vec::new();
        for key in &self.manifest.disk {
            let path = self.path(*key);
            let mut file = File::open(&path)?;
            check_layer(&mut file)
                .map_err(|problem| io::Error::new(io::ErrorKind::InvalidData, problem))?;
            layout::share(&path, group)?;
            layers.push(file);
        }
        Ok(layers)
    }

    /// Moves the complete files to their names in `content`, for the lineage with `group`. Returns `content` with the
    /// size and checksum of its stream. Blocks.
    pub fn install(
        &self,
        layout: &Layout,
        mut content: Content,
        group: Option<u32>,
    ) -> io::Result<Content> {
        self.disk_layers(group)?;

        let mut names = content.files.memory.iter().map(|used| base_name(used.file));
        // Only the last map of a stream counts, so the archive cannot name the files of others.
        let map = self
            .manifest
            .memory
            .renamed(|old| names.next().unwrap_or_else(|| old.clone()));
        let stream = &self.files[&self.manifest.stream];
        stream.write_all_at(
            &map_trailer(&map),
            self.manifest.files[&self.manifest.stream].size,
        )?;
        content.stream_bytes = stream.metadata()?.len();
        content.stream_checksum = checksum::of_open_file(stream)?;

        for name in files_of(&content) {
            let staged = self.path(key_of(name));
            layout::share(&staged, group)?;
            fs::rename(staged, name.path(layout))?;
        }
        Ok(content)
    }

    pub fn remove(&self) -> io::Result<()> {
        fs::remove_dir_all(&self.folder)
    }
}

impl Drop for Staging {
    fn drop(&mut self) {
        let _only_expires_earlier = self.lock.set_modified(SystemTime::now());
    }
}

/// Creates and locks a folder. Imports of one archive at the same time get one each.
fn lock_folder(stem: &Path) -> io::Result<(PathBuf, File)> {
    for number in 0..16 {
        let folder = stem.with_extension(number.to_string());
        fs::create_dir_all(&folder)?;
        let lock = File::open(&folder)?;
        if lock.try_lock().is_ok() && lock.metadata()?.nlink() > 0 {
            return Ok((folder, lock));
        }
    }
    Err(io::Error::other(
        "this archive is being imported too many times at once",
    ))
}

/// Deletes the folders of an owner's interrupted imports, except the newest.
fn remove_unused(of_owner: &Path) -> io::Result<()> {
    let mut unused = Vec::new();
    for entry in fs::read_dir(of_owner)? {
        let folder = entry?.path();
        if let Ok(lock) = File::open(&folder)
            && lock.try_lock().is_ok()
            && folder.exists()
        {
            unused.push((
                lock.metadata()?.modified()?.elapsed().unwrap_or_default(),
                folder,
                lock,
            ));
        }
    }

    unused.sort_by_key(|(age, ..)| *age);
    let mut old = unused
        .iter()
        .enumerate()
        .filter(|(number, (age, ..))| *number >= KEPT_OF_OWNER || *age > KEPT);
    old.try_for_each(|(_, (_, folder, _))| fs::remove_dir_all(folder))
}

/// Deletes the interrupted imports that nobody has continued.
pub fn sweep(layout: &Layout) -> io::Result<()> {
    let mut owners = fs::read_dir(layout.root().join("imports"))
        .into_iter()
        .flatten();
    owners.try_for_each(|owner| remove_unused(&owner?.path()))
}
