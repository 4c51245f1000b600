//! Copying files into volumes and out of them, without a VM.

use std::{
    fs::{self, File},
    io::Write as _,
    os::unix::fs::{FileExt as _, MetadataExt as _, symlink},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    wait_for,
};

use super::{check_versions_arrive, listed, make_tree, spawn};

const MIB: usize = 1 << 20;

/// Starts two nodes, with a volume `data` on the second.
fn with_volume() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(2)?;
    cluster
        .node(1)
        .fp(&[
            "volume", "create", "data", "--size", "32M", "--node", "node2",
        ])?
        .success()?;
    Ok(cluster)
}

/// Copies through the first node. Local paths begin at the cluster's folder.
fn copy(cluster: &Cluster, source: &str, destination: &str) -> anyhow::Result<Answer> {
    let args = ["cp", "-o", "json", source, destination];
    let mut command = fpagent::command(None, Some(&cluster.node(1).address()), &args);
    Ok(command.current_dir(cluster.folder()).output()?.into())
}

#[test]
fn a_tree_comes_back_from_a_volume_unchanged() -> anyhow::Result<()> {
    let cluster = with_volume()?;
    let folder = cluster.folder();
    let files = make_tree(&folder.join("tree"))?;

    for (source, destination) in [("tree", "volume@data:"), ("volume@data:tree/.", "back")] {
        assert_eq!(copy(&cluster, source, destination)?.json()?["files"], files);
        assert_eq!(copy(&cluster, source, destination)?.json()?["bytes"], 0);
    }
    assert_eq!(
        listed(&folder.join("tree/a"))?,
        listed(&folder.join("back/a"))?
    );
    assert_eq!(copy(&cluster, "volume@data:/tree/a/small7", "-")?.out, "7");
    check_versions_arrive(&cluster, "volume@data:/version")?;

    let sparse = File::create(folder.join("sparse"))?;
    sparse.set_len(16 * MIB as u64)?;
    sparse.write_all_at(b"middle", 5_000_000)?;
    copy(&cluster, "sparse", "volume@data:/renamed")?.success()?;
    copy(&cluster, "volume@data:/renamed", ".")?.success()?;
    assert!(fs::read(folder.join("sparse"))? == fs::read(folder.join("renamed"))?);
    assert!(fs::metadata(folder.join("renamed"))?.blocks() * 512 < MIB as u64);
    Ok(())
}

#[test]
fn an_interrupted_copy_continues_and_a_failed_one_leaves_nothing() -> anyhow::Result<()> {
    const PART: &str = "volume@data:/.large.fpcp-part";
    let cluster = with_volume()?;
    let folder = cluster.folder();
    let content: Vec<u8> = (0..8 * MIB).map(|n| (n % 251) as u8).collect();
    fs::write(folder.join("large"), &content)?;

    let mut interrupted = spawn(&cluster, 1, &["cp", "-", "volume@data:/large"])?;
    interrupted
        .stdin
        .as_mut()
        .context("no input")?
        .write_all(&content[..4 * MIB])?;
    wait_for("a part of the file", TIMEOUT, || {
        Ok((!copy(&cluster, PART, "-")?.out.is_empty()).then_some(()))
    })?;
    interrupted.kill()?;
    interrupted.wait()?;
    copy(&cluster, "volume@data:/large", "-")?.refused(&["no such file"])?;
    assert_ne!(
        copy(&cluster, "large", "volume@data:")?.json()?["sameBytes"],
        0
    );

    fs::write(folder.join("too-large"), vec![1; 30 * MIB])?;
    copy(&cluster, "too-large", "volume@data:/large")?.refused(&["full", "volume resize"])?;
    copy(&cluster, PART, "-")?.refused(&["no such file"])?;

    fs::write(folder.join(".back.fpcp-part"), &content[..MIB])?;
    assert_eq!(
        copy(&cluster, "volume@data:/large", "back")?.json()?["sameBytes"],
        MIB
    );
    assert!(fs::read(folder.join("back"))? == content);
    Ok(())
}

#[test]
fn links_and_paths_stay_in_the_volume() -> anyhow::Result<()> {
    let cluster = with_volume()?;
    let folder = cluster.folder();
    fs::create_dir(folder.join("tree"))?;
    fs::write(folder.join("outside"), "outside")?;
    fs::write(folder.join("tree/file"), "inside")?;
    symlink(folder.join("outside"), folder.join("tree/host"))?;
    symlink("../../..", folder.join("tree/up"))?;
    symlink("loop", folder.join("tree/loop"))?;
    copy(&cluster, "tree/.", "volume@data:")?.success()?;

    assert_eq!(
        copy(&cluster, "volume@data:../up/up/file", "-")?.out,
        "inside"
    );
    assert_eq!(
        copy(&cluster, "volume@data:", "back")?.json()?["linksLeftOut"],
        2
    );
    for (source, destination, problem) in [
        ("volume@data:host", "-", "no such file"),
        ("tree/file", "volume@data:host", "no such file"),
        ("volume@data:loop", "-", "too many links"),
        ("tree", "volume@data:file", "exists already"),
        ("tree/file", "volume@data:missing/", "no such file"),
        ("tree/file", "volume@missing:", "volume ls"),
        ("tree/file", "data:", "volume@data:"),
    ] {
        copy(&cluster, source, destination)?.refused(&[problem])?;
    }
    assert_eq!(fs::read_to_string(folder.join("outside"))?, "outside");
    Ok(())
}
