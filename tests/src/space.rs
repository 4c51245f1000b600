//! Helpers for tests of disk space: images of a known size, and what a node has of them.

use std::{collections::BTreeSet, fs};

use anyhow::Context as _;
use serde_json::Value;

use crate::{
    cluster::{Cluster, TIMEOUT},
    fpagent::Answer,
    wait_for,
};

pub const MIB: u64 = 1 << 20;

/// Runs a command through the first node, and returns its JSON.
pub fn json(cluster: &Cluster, words: &str) -> anyhow::Result<Value> {
    cluster
        .node(1)
        .json(&Vec::from_iter(words.split(' ')))
        .context(words.to_owned())
}

/// Imports an image that cannot boot, with one file of this size that depends on the name.
pub fn import_filler(cluster: &Cluster, name: &str, bytes: u64) -> anyhow::Result<Answer> {
    let mut content = format!("\x7fELF{name}").into_bytes();
    content.resize(usize::try_from(bytes)?, 1);
    let file = tempfile::NamedTempFile::new()?;
    fs::write(&file, content)?;
    cluster.node(1).fp(&[
        "image",
        "import",
        name,
        "--kernel",
        &file.path().to_string_lossy(),
    ])
}

/// Gives the second of two nodes a spare copy of an image.
pub fn add_spare_copy(cluster: &Cluster, image: &str) -> anyhow::Result<()> {
    json(cluster, &format!("image replicate {image} --replicas 2"))?;
    json(cluster, &format!("image replicate {image} --replicas 1")).map(drop)
}

/// Starts two nodes. The first has the image `minimal` and its snapshot `gold`, and no VM.
pub fn with_snapshot() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_minimal("")?;
    cluster.wait_settled()?;
    json(
        &cluster,
        "vm create web --image minimal --node node1 --wait",
    )?;
    json(&cluster, "snapshot create web gold --wait")?;
    json(&cluster, "vm rm --force web")?;
    Ok(cluster)
}

/// Forks a snapshot onto the second node, and waits until that node holds it and its image.
pub fn fork_onto_second(cluster: &Cluster, snapshot: &str, name: &str) -> anyhow::Result<()> {
    json(
        cluster,
        &format!("fork @{snapshot} --name {name} --node node2"),
    )?;
    wait_holders(
        cluster,
        &format!("snapshot show @{snapshot}"),
        &["node1", "node2"],
    )?;
    wait_holders(cluster, "image show minimal", &["node1", "node2"])
}

/// Waits until the command `show` lists exactly these nodes.
pub fn wait_holders(cluster: &Cluster, show: &str, nodes: &[&str]) -> anyhow::Result<()> {
    wait_for(&format!("`{show}` to list {nodes:?}"), TIMEOUT, || {
        Ok((json(cluster, show)?["nodes"] == Value::from(nodes)).then_some(()))
    })
}

/// A node's files of images, snapshots and VMs.
pub fn files(cluster: &Cluster, node: usize) -> anyhow::Result<BTreeSet<String>> {
    let mut files = BTreeSet::new();
    for folder in ["images", "bases", "layers", "streams"] {
        for entry in fs::read_dir(cluster.node(node).data.join(folder))? {
            files.insert(format!("{folder}/{}", entry?.file_name().display()));
        }
    }
    Ok(files)
}

pub fn wait_files(
    cluster: &Cluster,
    node: usize,
    expected: &BTreeSet<String>,
) -> anyhow::Result<()> {
    wait_for(&format!("the files {expected:?}"), TIMEOUT, || {
        Ok((files(cluster, node)? == *expected).then_some(()))
    })
    .with_context(|| format!("node {node} has {:?}", files(cluster, node)))
}
