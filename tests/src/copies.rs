//! Compares files that several nodes have copies of.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    io::ErrorKind,
    path::PathBuf,
};

use anyhow::Context as _;
use qemu::checksum::Sparse;

use crate::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};

/// Waits until all transfers have finished, such as that of an image's kernel, then checks that copies of a file have
/// the same content on all nodes. Fails if no file is on more than one node.
pub fn agree(cluster: &Cluster) -> anyhow::Result<()> {
    let all = wait_for("all files to be complete", TIMEOUT, || {
        let all = files(cluster)?;
        let is_part = |name: &String| name.ends_with(".part");
        Ok((!all.keys().any(is_part)).then_some(all))
    })?;
    let mut compared = 0;
    for (name, copies) in all.iter().filter(|(_, copies)| copies.len() > 1) {
        let mut sums = Vec::new();
        for copy in copies {
            match File::open(copy) {
                // A node deletes files that it no longer needs at any time.
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                opened => sums.push(sum(opened?)?),
            }
        }
        anyhow::ensure!(
            sums.windows(2).all(|pair| pair[0] == pair[1]),
            "copies of {name} differ: {copies:?}"
        );
        compared += usize::from(sums.len() > 1);
    }
    anyhow::ensure!(compared > 0, "no file is on more than one node");
    Ok(())
}

fn files(cluster: &Cluster) -> anyhow::Result<BTreeMap<String, Vec<PathBuf>>> {
    let mut all: BTreeMap<String, Vec<PathBuf>> = BTreeMap::new();
    for agent in &cluster.agents {
        for folder in ["bases", "layers", "streams", "images"] {
            for entry in fs::read_dir(agent.data.join(folder))? {
                let path = entry?.path();
                let name = path.file_name().context("no name")?.to_string_lossy();
                let name = format!("{folder}/{name}");
                all.entry(name).or_default().push(path);
            }
        }
    }
    Ok(all)
}

fn sum(file: File) -> anyhow::Result<u32> {
    let mut sparse = Sparse::begin(file)?;
    loop {
        if let Some(sum) = sparse.step()? {
            return Ok(sum);
        }
    }
}
