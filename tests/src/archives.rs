//! Moves snapshots between test clusters.

use std::{fs, path::Path, process::Command};

use crate::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    soundness::items,
    wait_for,
};

/// `fpagent WORDS` for the first node. Runs in `folder`, which also has the credentials for a registry.
pub fn command(cluster: &Cluster, folder: &Path, words: &str) -> Command {
    let mut command = fpagent::command(None, Some(&cluster.node(1).address()), &[]);
    command
        .args(words.split(' '))
        .current_dir(folder)
        .env("DOCKER_CONFIG", folder)
        .env("REGISTRY_AUTH_FILE", "")
        .env("NO_PROXY", "127.0.0.1");
    command
}

/// Runs [`command`].
pub fn run(cluster: &Cluster, folder: &Path, words: &str) -> anyhow::Result<Answer> {
    Ok(command(cluster, folder, words).output()?.into())
}

/// Starts a cluster with the snapshot `warm` of the minimal guest, and exports it to `warm.fps` in the cluster's folder.
pub fn with_export() -> anyhow::Result<Cluster> {
    let cluster = Cluster::with_minimal(1)?;
    for words in [
        "vm create web --image minimal --wait",
        "snapshot create web warm",
        "snapshot export warm warm.fps",
    ] {
        run(&cluster, cluster.folder(), words)?.success()?;
    }
    Ok(cluster)
}

/// Checks that the cluster lists no snapshot and no image, and waits until the first node has no files of snapshots.
pub fn is_empty(cluster: &Cluster) -> anyhow::Result<()> {
    for kind in ["snapshot", "image"] {
        let listed = items(cluster, kind)?;
        anyhow::ensure!(listed.is_empty(), "{listed:?}");
    }
    for folder in ["bases", "streams", "layers"] {
        wait_for(&format!("{folder} to be empty"), TIMEOUT, || {
            Ok(fs::read_dir(cluster.node(1).data.join(folder))?
                .next()
                .is_none()
                .then_some(()))
        })?;
    }
    Ok(())
}
