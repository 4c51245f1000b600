//! Nodes evict what the store has, and everything still works.

use std::{collections::BTreeSet, fs};

use anyhow::ensure;
use harness::{
    buckets::{TestBucket, sync},
    cluster::{Cluster, TIMEOUT},
    containers::Registry,
    gateway::Gateways,
    guests::{boot, ready, shell},
    soundness::continues,
    space::{MIB, import_filler, json, wait_files, wait_holders, with_snapshot},
    task_images::{self, build_template, from_image, sandbox},
    wait_for,
};

use crate::store_folder::evict_all;

#[test]
fn a_node_above_its_limit_leaves_a_suspended_vm_to_the_store() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::with_minimal(1)?;
    bucket.set(&cluster, &[])?;
    json(&cluster, "vm create web --image minimal --wait")?;
    json(&cluster, "snapshot create web gold")?;
    json(&cluster, "vm suspend web")?;

    cluster
        .node_mut(1)
        .restart_with(&["--evict-above", "1M", "--evict-after", "0s"])?;
    wait_files(&cluster, 1, &BTreeSet::new())?;
    json(&cluster, "vm resume web")?;
    continues(&cluster, "web")
}

#[test]
fn all_commands_work_on_what_only_the_store_has() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::with_guests(1)?;
    bucket.set(&cluster, &[])?;
    boot(&cluster, 1, &[("web", &[])])?;
    let write = "head -c 4194304 /dev/urandom > /tmp/data; md5sum /tmp/data";
    let old = shell(&cluster, 1, "web", write)?;
    json(&cluster, "snapshot create web gold")?;
    let new = shell(&cluster, 1, "web", write)?;
    json(&cluster, "snapshot create web later")?;
    json(&cluster, "vm suspend web")?;

    // The older snapshot needs pages of these files that the VM does not, so the node must not trim them.
    evict_all(&cluster)?;
    json(&cluster, "vm resume web")?;
    assert_eq!(shell(&cluster, 1, "web", "md5sum /tmp/data")?, new);
    json(&cluster, "vm suspend web")?;
    json(&cluster, "fork @gold --name child")?;
    assert_eq!(shell(&cluster, 1, "child", "md5sum /tmp/data")?, old);
    json(&cluster, "vm rm --force child")?;

    let export = format!(
        "snapshot export gold {}",
        cluster.folder().join("gold.fps").display()
    );
    for command in [
        &export,
        "image commit copy @gold",
        "diff @gold @later",
        "map @gold -n 1 -- true",
    ] {
        evict_all(&cluster)?;
        cluster
            .node(1)
            .fp(&Vec::from_iter(command.split(' ')))?
            .success()?;
    }

    evict_all(&cluster)?;
    json(&cluster, "snapshot ready @later -n 1")?;
    wait_for("a ready fork", TIMEOUT, || {
        Ok((json(&cluster, "snapshot show @later")?["ready"] == 1).then_some(()))
    })?;
    json(&cluster, "snapshot replicate gold --replicas 1 --wait")?;
    json(&cluster, "vm create fresh --image copy")?;
    ready(&cluster, 1, "fresh")
}

#[test]
fn templates_are_started_and_built_from_what_only_the_store_has() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let gateways = Gateways::start(1, &[])?;
    let cluster = &gateways.cluster;
    bucket.set(cluster, &[])?;

    let registry = Registry::start(cluster.folder())?;
    let mut recipes = Vec::new();
    for task in ["one", "two"] {
        task_images::save(cluster.folder(), "base", task)?;
        recipes.push(from_image(&registry.push(
            cluster.folder(),
            &format!("{task}.tar"),
            task,
        )?));
    }

    build_template(&gateways, "one", &recipes[0])?;
    evict_all(cluster)?;
    build_template(&gateways, "two", &recipes[1])?;
    evict_all(cluster)?;
    build_template(&gateways, "derived", "from_template('one').run_cmd('true')")?;
    evict_all(cluster)?;

    for (template, task) in [("two", "two"), ("derived", "one")] {
        task_images::check(cluster, &sandbox(&gateways, template)?, task)?;
    }
    Ok(())
}

#[test]
fn an_import_builds_on_a_base_that_only_the_store_has() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    bucket.set(&cluster, &[])?;

    let import = |task: &str| {
        task_images::save(cluster.folder(), "base", task)?;
        let source = format!("docker-archive:{}/{task}.tar", cluster.folder().display());
        let answer = cluster.node(1).fp(&["image", "import", task, &source])?;
        answer.success().map(|()| answer.err)
    };
    ensure!(!import("one")?.contains("reusing"));
    evict_all(&cluster)?;
    let progress = import("two")?;
    ensure!(progress.contains("reusing"), "{progress}");
    Ok(())
}

#[test]
fn a_copy_stays_unless_the_store_confirms_its_own() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    bucket.set(&cluster, &[])?;
    import_filler(&cluster, "one", MIB)?.success()?;
    sync(&cluster)?;
    assert_ne!(json(&cluster, "prune --dry-run")?["freedBytes"], 0);

    let folder = fs::read_dir(bucket.path())?
        .next()
        .expect("the cluster's folder")?
        .path();
    fs::rename(folder.join("owner"), folder.join("away"))?;
    assert_eq!(json(&cluster, "prune")?["freedBytes"], 0);
    fs::rename(folder.join("away"), folder.join("owner"))?;
    fs::remove_dir_all(folder.join("files"))?;
    assert_eq!(json(&cluster, "prune")?["freedBytes"], 0);

    // The node uploads the lost file again.
    evict_all(&cluster)?;
    json(&cluster, "image replicate one --replicas 1")?;
    wait_holders(&cluster, "image show one", &["node1"])
}

#[test]
fn new_vms_fail_while_the_store_with_their_files_is_away() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = with_snapshot()?;
    bucket.set(&cluster, &[])?;
    evict_all(&cluster)?;

    let away = bucket.path().with_extension("away");
    fs::rename(bucket.path(), &away)?;
    cluster
        .node(1)
        .fp(&["vm", "create", "new", "--image", "minimal"])?
        .refused(&["only in the store"])?;
    cluster
        .node(1)
        .fp(&["fork", "@gold"])?
        .refused(&["store"])?;

    fs::rename(&away, bucket.path())?;
    json(&cluster, "fork @gold --name child")?;
    continues(&cluster, "child")
}

#[test]
fn an_offline_holder_does_not_replace_the_confirmation_of_the_store() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(4)?.with_single_copies()?;
    cluster.import_minimal("")?;
    bucket.set(&cluster, &[])?;
    json(
        &cluster,
        "vm create web --image minimal --node node2 --wait",
    )?;
    json(&cluster, "snapshot create web gold --wait")?;
    json(&cluster, "fork @gold --name far --node node4")?;
    json(&cluster, "vm rm far --force")?;
    json(&cluster, "vm rm web --force")?;
    sync(&cluster)?;

    cluster.node_mut(4).terminate()?;
    wait_for("node4 to be offline", TIMEOUT, || {
        Ok((!cluster.is_online(4)?).then_some(()))
    })?;
    fs::rename(bucket.path(), bucket.path().with_file_name("away"))?;
    fs::create_dir(bucket.path())?;
    cluster
        .node(1)
        .fp(&["node", "rm", "node2"])?
        .refused(&["the store does not confirm"])
}

#[test]
fn a_node_stays_unless_the_store_confirms_its_last_copies() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_minimal("")?;
    bucket.set(&cluster, &[])?;
    json(
        &cluster,
        "vm create web --image minimal --node node2 --wait",
    )?;
    json(&cluster, "vm suspend web")?;
    sync(&cluster)?;

    let away = bucket.path().with_file_name("away");
    fs::rename(bucket.path(), &away)?;
    fs::create_dir(bucket.path())?;
    let leave = ["node", "leave", "node2", "--within", "6s"];
    cluster
        .node(1)
        .fp(&leave)?
        .refused(&["the store does not confirm"])?;

    cluster
        .node(1)
        .fp(&["node", "rm", "node2"])?
        .refused(&["the store does not confirm"])?;

    fs::remove_dir_all(bucket.path())?;
    fs::rename(&away, bucket.path())?;
    json(&cluster, "node leave node2")?;
    json(&cluster, "vm resume web").map(drop)
}
