//! Images with a common layer on several nodes: copies of templates, moves, backups, and damage.

use std::{fs::File, os::unix::fs::FileExt as _, path::Path};

use anyhow::Context as _;
use harness::{
    archives::run,
    cluster::{Cluster, TIMEOUT},
    containers::Registry,
    fpagent,
    gateway::Gateways,
    guests::shell,
    task_images::{
        BASE_BYTES, base_files, build_template, check, fp, from_image, import, sandbox, save,
    },
    wait_for,
};
use serde_json::{Value, json};

const LOST_SOON: [&str; 2] = ["--lost-after", "20s"];

/// Waits until exactly these nodes are chosen for a template, and have it. Returns its snapshot.
fn wait_copies(cluster: &Cluster, template: &str, nodes: &[&str]) -> anyhow::Result<Value> {
    wait_for(&format!("{template} to be on {nodes:?}"), TIMEOUT, || {
        let shown = cluster.node(1).json(&["snapshot", "show", template]).ok();
        Ok(shown.filter(|shown| {
            shown["copies"] == json!(nodes) && shown["copiesOnDisk"] == nodes.len()
        }))
    })
}

#[test]
fn a_template_has_two_copies_and_runs_on_every_node() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(1, &LOST_SOON)?;
    let folder = gateways.cluster.folder();
    let registry = Registry::start(folder)?;
    save(folder, "base", "task")?;
    let recipe = from_image(&registry.push(folder, "task.tar", "task")?);
    build_template(&gateways, "api", &recipe)?;

    let cluster = &mut gateways.cluster;
    assert_eq!(wait_copies(cluster, "api", &["node1"])?["replicas"], 1);
    cluster.add_node(1, "node2")?;
    wait_copies(cluster, "api", &["node1", "node2"])?;
    cluster.add_node(1, "node3")?;
    cluster.node_mut(3).restart_with(&LOST_SOON)?;
    cluster.wait_online(3)?;
    cluster.wait_all_voters()?;
    assert!(base_files(cluster, 3)?.is_empty());

    cluster.node_mut(2).kill()?;
    wait_copies(cluster, "api", &["node1", "node3"])?;
    assert_eq!(base_files(cluster, 3)?.len(), 1);
    cluster.add_node(1, "node4")?;
    cluster.wait_online(3)?;

    // The more processors the holders have, the more sandboxes they take first.
    let cluster = &gateways.cluster;
    assert_ne!(cluster.vm(1, &sandbox(&gateways, "api")?)?["node"], "node4");
    let count = 2 * std::thread::available_parallelism()?.get() + 1;
    for node in ["node1", "node3"] {
        fp(
            cluster,
            &format!("fork @api -n {count} --paused --node {node}"),
        )?;
    }
    let remote = sandbox(&gateways, "api")?;
    assert_eq!(cluster.vm(1, &remote)?["node"], "node4");
    check(cluster, &remote, "task")
}

#[test]
fn options_put_templates_on_all_nodes() -> anyhow::Result<()> {
    const ALL: [&str; 3] = ["node1", "node2", "node3"];

    let mut gateways = Gateways::start(3, &[])?;
    let cluster = &gateways.cluster;
    let registry = Registry::start(cluster.folder())?;
    save(cluster.folder(), "base", "task")?;
    let recipe = from_image(&registry.push(cluster.folder(), "task.tar", "task")?);
    build_template(&gateways, "api", &recipe)?;
    assert_eq!(
        fp(cluster, "snapshot show api -o json")?.json()?["replicas"],
        2
    );

    let first = fp(cluster, "snapshot replicate api --all-nodes --wait -o json")?.json()?;
    assert_eq!(first["nodes"], json!(ALL));
    build_template(&gateways, "api", &recipe)?;
    assert_ne!(wait_copies(cluster, "api", &ALL)?["id"], first["id"]);

    let options = ["--http", &gateways.addresses[0], "--templates-on-all-nodes"];
    gateways.cluster.node_mut(1).restart_with(&options)?;
    gateways.cluster.wait_online(3)?;
    build_template(&gateways, "other", &recipe)?;
    assert_eq!(
        wait_copies(&gateways.cluster, "other", &ALL)?["allNodes"],
        true
    );
    Ok(())
}

#[test]
fn vms_of_a_layered_image_are_compared_moved_and_drained() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?.with_single_copies()?;
    import(&cluster, "base", "task")?;
    fp(&cluster, "vm create web --image task --memory 128M --wait")?;
    assert_eq!(cluster.vm(1, "web")?["node"], "node1");
    fp(&cluster, "snapshot create web warm")?;
    fp(&cluster, "fork @warm --name try")?;
    shell(&cluster, 1, "try", "echo -changed >>/task; rm /etc/group")?;

    let diff = fp(&cluster, "diff try")?.out;
    let words: Vec<_> = diff.split_whitespace().collect();
    assert!(
        words
            .join(" ")
            .starts_with("removed file /etc/group changed file /task"),
        "{diff}"
    );
    assert_eq!(diff.lines().count(), 2, "{diff}");
    assert!(fp(&cluster, "log try")?.out.contains("from the image task"));

    fp(&cluster, "vm stop web")?;
    for vm in ["try", "web"] {
        fp(&cluster, &format!("vm move {vm} --node node2"))?;
    }
    check(&cluster, "try", "task-changed")?;

    fp(&cluster, "node cordon node1")?;
    fp(&cluster, "node drain node2")?;
    fp(&cluster, "vm start web")?;
    fp(&cluster, "vm wait web --for ready")?;
    for (vm, task) in [("web", "task"), ("try", "task-changed")] {
        assert_eq!(cluster.vm(1, vm)?["node"], "node3");
        check(&cluster, vm, task)?;
    }
    Ok(())
}

#[test]
fn a_restored_backup_has_the_layers_of_its_images() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    import(&cluster, "base", "one")?;
    let backup = cluster.folder().join("backup").display().to_string();
    fp(&cluster, &format!("backup {backup}"))?;

    let agent = cluster.node_mut(1);
    let data = agent.data.display().to_string();
    agent.terminate()?;
    fpagent::run(None, &["restore", &backup, "--data-dir", &data, "--yes"])?.success()?;
    agent.start()?;
    agent.wait_answers()?;
    cluster.wait_online(1)?;

    fp(&cluster, "vm create web --image one --memory 128M --wait")?;
    check(&cluster, "web", "one")
}

fn damage(file: &Path) -> anyhow::Result<()> {
    Ok(File::options()
        .write(true)
        .open(file)?
        .write_all_at(b"damage", BASE_BYTES / 2)?)
}

#[test]
fn a_damaged_layer_is_reported_or_replaced_and_harms_no_other_image() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?.with_single_copies()?;
    let create =
        |vm, image| format!("vm create {vm} --image {image} --memory 128M --node node1 --wait");
    import(&cluster, "base", "one")?;
    let layer = base_files(&cluster, 1)?.pop().context("no layer")?;
    import(&cluster, "base", "two")?;
    import(&cluster, "unrelated", "other")?;
    fp(&cluster, &create("web", "one"))?;
    fp(&cluster, "snapshot create web warm")?;
    fp(&cluster, "snapshot export warm warm.fps")?;
    fp(&cluster, "vm rm --force web")?;

    damage(&layer)?;
    for words in [
        &create("broken", "two"),
        "fork @warm",
        "snapshot export warm broken.fps",
        "image replicate two --replicas 2",
    ] {
        let answer = run(&cluster, cluster.folder(), words)?;
        answer.refused(&["damaged", "import the image again"])?;
    }
    fp(&cluster, &create("unharmed", "other"))?;
    check(&cluster, "unharmed", "other")?;

    // Any archive or container image with the layer repairs all images.
    fp(&cluster, "snapshot import warm.fps --name again")?;
    fp(&cluster, "fork @warm --name repaired")?;
    check(&cluster, "repaired", "one")?;
    fp(&cluster, "vm rm --force broken unharmed repaired")?;
    damage(&layer)?;
    import(&cluster, "base", "three")?;

    // The other node has the layer, although not this image.
    fp(&cluster, "image replicate two --replicas 2")?;
    fp(&cluster, "snapshot ready warm -n 1")?;
    wait_for("a ready fork, which has the layer open", TIMEOUT, || {
        Ok((fp(&cluster, "snapshot show warm -o json")?.json()?["ready"] != 0).then_some(()))
    })?;
    for snapshot in ["warm", "again"] {
        damage(&layer)?;
        fp(&cluster, &format!("fork @{snapshot} --name {snapshot}"))?;
        check(&cluster, snapshot, "one")?;
        // An export waits until the whole layer has arrived.
        fp(&cluster, "snapshot export warm complete.fps")?;
    }
    damage(&layer)?;
    fp(&cluster, &create("booted", "one"))?;
    check(&cluster, "booted", "one")
}
