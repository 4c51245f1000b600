//! Looks into a store that is a folder, and damages it.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{self, Read as _},
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use harness::{
    buckets::{TestBucket, sync},
    cluster::{Cluster, TIMEOUT},
    space::{MIB, files, json},
    wait_for,
};

/// Options of `store set` with which old backups expire at once.
pub const HASTY: [&str; 4] = ["--backup-every", "1s", "--keep-backups", "1s"];

/// The folder of one cluster's objects.
pub struct StoreFolder {
    pub cluster_id: String,
    pub path: PathBuf,
}

impl StoreFolder {
    /// Gives the cluster the store, and waits for its first backup.
    pub fn set(bucket: &TestBucket, cluster: &Cluster, options: &[&str]) -> anyhow::Result<Self> {
        bucket.set(cluster, options)?;
        sync(cluster)?;

        let cluster_id = json(cluster, "status")?["clusterId"]
            .as_str()
            .context("no id")?
            .to_owned();
        let path = bucket.path().join(&cluster_id);
        fs::create_dir_all(path.join("files"))?;
        Ok(Self { path, cluster_id })
    }

    pub fn entries(&self, folder: &str) -> anyhow::Result<BTreeSet<PathBuf>> {
        fs::read_dir(self.path.join(folder))?
            .map(|entry| Ok(entry?.path()))
            .collect()
    }

    pub fn newest_backup(&self) -> anyhow::Result<PathBuf> {
        self.entries("backups")?.pop_last().context("no backup")
    }

    /// Imports an image of one file, and returns the folder of its upload.
    pub fn add_image(&self, cluster: &Cluster, name: &str) -> anyhow::Result<PathBuf> {
        // A small or compressible file would have no object beside its index.
        let mut kernel = tempfile::NamedTempFile::new()?;
        io::copy(
            &mut b"\x7fELF".chain(File::open("/dev/urandom")?).take(2 * MIB),
            &mut kernel,
        )?;

        let before = self.entries("files")?;
        json(
            cluster,
            &format!("image import {name} --kernel {}", kernel.path().display()),
        )?;
        sync(cluster)?;
        (&self.entries("files")? - &before)
            .pop_last()
            .context("no new upload")
    }

    /// Leaves what a crash during a write leaves, in `files` or `backups`. Returns its folder.
    pub fn add_remains(&self, folder: &str) -> anyhow::Result<PathBuf> {
        let remains = self.path.join(folder).join("01ARZ3NDEKTSV4RRFFQ69G5FAV");
        let prepared = self.path.join("prepared");
        fs::create_dir(&prepared)?;
        fs::write(prepared.join("0"), "whole")?;
        fs::write(prepared.join("1#1"), "half")?;
        fs::rename(prepared, &remains)?;
        Ok(remains)
    }

    /// Waits until only these uploads and one backup are left.
    pub fn wait_only(&self, uploads: &[&PathBuf]) -> anyhow::Result<()> {
        wait_for("the garbage to be deleted", TIMEOUT, || {
            let is_clean = self.entries("files")?.iter().eq(uploads.iter().copied());
            Ok((is_clean && self.entries("backups")?.len() == 1).then_some(()))
        })
        .with_context(|| format!("{:?} {:?}", self.entries("files"), self.entries("backups")))
    }
}

pub fn wait_deleted(path: &Path) -> anyhow::Result<()> {
    wait_for(&format!("{path:?} to be deleted"), TIMEOUT, || {
        Ok((!path.exists()).then_some(()))
    })
}

/// Waits until `store show` prints `text`.
pub fn wait_shown(cluster: &Cluster, text: &str) -> anyhow::Result<()> {
    wait_for(text, TIMEOUT, || {
        Ok(cluster
            .node(1)
            .fp(&["store", "show"])?
            .out
            .contains(text)
            .then_some(()))
    })
}

pub fn flip_bit(object: &Path) -> anyhow::Result<()> {
    let mut bytes = fs::read(object)?;
    *bytes.last_mut().context("an empty object")? ^= 1;
    Ok(fs::write(object, bytes)?)
}

/// The id in the name of a backup's folder.
pub fn id_of(folder: &Path) -> String {
    folder.file_name().unwrap_or_default().display().to_string()
}

/// Prunes until the first node has no file of an image, a snapshot or a VM.
pub fn evict_all(cluster: &Cluster) -> anyhow::Result<()> {
    sync(cluster)?;
    wait_for("the eviction of all files", TIMEOUT, || {
        json(cluster, "prune")?;
        Ok(files(cluster, 1)?.is_empty().then_some(()))
    })
}
