//! The disk space of nodes: `df`, `prune`, eviction above the limit, and a full disk.

use std::{collections::BTreeSet, fs, thread};

use harness::{
    cluster::Cluster,
    containers::{image, save, script},
    guests::shell,
    small_disk::SmallDisk,
    soundness::continues,
    space::{
        MIB, add_spare_copy, files, fork_onto_second, import_filler, json, wait_files,
        wait_holders, with_snapshot,
    },
    users::Users,
};
use serde_json::Value;

fn rows(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

fn names(list: &Value) -> Vec<&str> {
    rows(list).filter_map(|row| row["name"].as_str()).collect()
}

fn sum(list: &Value, field: &str) -> u64 {
    rows(list).filter_map(|row| row[field].as_u64()).sum()
}

#[test]
fn prune_frees_what_df_says_and_the_node_fetches_it_again() -> anyhow::Result<()> {
    let cluster = with_snapshot()?;
    fork_onto_second(&cluster, "gold", "child")?;
    assert_eq!(json(&cluster, "prune --node node2")?["freedBytes"], 0);
    json(&cluster, "vm rm --force child")?;
    assert_eq!(json(&cluster, "prune --unused-for 1h")?["freedBytes"], 0);

    // Each node has spare copies, but only one of them can give them up.
    assert_eq!(
        names(&json(&cluster, "prune --dry-run")?["items"]),
        ["gold", "minimal"]
    );
    let freeable = sum(
        &json(&cluster, "df --node node2")?["items"],
        "freeableBytes",
    );
    let pruned = json(&cluster, "prune --node node2")?;
    assert_eq!(names(&pruned["items"]), ["gold", "minimal"]);
    assert_eq!(pruned["freedBytes"], freeable);
    wait_files(&cluster, 2, &BTreeSet::new())?;
    assert_eq!(json(&cluster, "prune")?["freedBytes"], 0);

    let events = cluster.node(1).fp(&["events"])?.out;
    assert!(
        events.contains("snapshot.evicted") && events.contains("image.evicted"),
        "{events}"
    );
    fork_onto_second(&cluster, "gold", "again")?;
    continues(&cluster, "again")
}

#[test]
fn a_copy_stays_unless_another_node_confirms_its_own() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.wait_settled()?;
    import_filler(&cluster, "one", MIB)?.success()?;
    json(&cluster, "image replicate one --node node2")?;
    assert_eq!(json(&cluster, "prune")?["freedBytes"], 0);

    add_spare_copy(&cluster, "one")?;
    assert_ne!(json(&cluster, "prune --dry-run")?["freedBytes"], 0);
    for file in files(&cluster, 1)? {
        fs::remove_file(cluster.node(1).data.join(file))?;
    }
    assert_eq!(json(&cluster, "prune")?["freedBytes"], 0);

    cluster.node_mut(2).kill()?;
    let table = cluster.node(1).fp(&["df"])?.out;
    assert!(table.contains("node2 is not shown"), "{table}");
    Ok(())
}

#[test]
fn above_its_limit_a_node_evicts_the_least_recently_used() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.wait_settled()?;
    for name in ["a", "b", "c"] {
        import_filler(&cluster, name, 16 * MIB)?.success()?;
    }
    for name in ["b", "c", "a"] {
        add_spare_copy(&cluster, name)?;
    }
    // A VM that is deleted before its node has heard of it uses nothing. This one fails there: `b` has no real kernel.
    json(&cluster, "vm create user --image b --node node2")?;
    cluster.wait_vm(1, "user", "failed")?;
    json(&cluster, "vm rm --force user")?;

    // The order of use is known only from before the restart.
    let used = sum(&json(&cluster, "df --node node2")?["items"], "sizeBytes");
    let limit = format!("{}M", used / MIB - 4);
    cluster
        .node_mut(2)
        .restart_with(&["--evict-above", &limit, "--evict-after", "0s"])?;
    wait_holders(&cluster, "image show c", &["node1"])?;
    assert_eq!(
        names(&json(&cluster, "prune --dry-run")?["items"]),
        ["a", "b"]
    );
    Ok(())
}

#[test]
fn an_owner_sees_and_pays_only_its_own_space() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let users = Users::of(&cluster, &[("ann", "operator", "ann")])?;
    import_filler(&cluster, "secret", MIB)?.success()?;
    for file in files(&cluster, 1)? {
        let kernel = node.data.join(file);
        users.json(
            node,
            "ann",
            &[
                "image",
                "import",
                "same",
                "--kernel",
                &kernel.to_string_lossy(),
            ],
        )?;
    }

    let own = users.json(node, "ann", &["df", "--verbose"])?;
    assert_eq!(names(&own["objects"]), ["same"]);
    assert_eq!(sum(&own["items"], "sharedBytes"), 0);
    assert_eq!(own["nodes"][0]["usedBytes"], 0);
    assert_eq!(
        sum(&json(&cluster, "df")?["items"], "sharedBytes"),
        sum(&own["items"], "sizeBytes")
    );
    users.run(node, "ann", &["prune"])?.refused(&["admin"])?;

    cluster.wait_settled()?;
    let quota = json(
        &cluster,
        &format!("quota set {} --image-space 2M", domain::LOCAL_OWNER),
    )?;
    assert_eq!(quota["used"]["imageBytes"], MIB);
    import_filler(&cluster, "more", 2 * MIB)?.refused(&["image space"])
}

#[test]
fn an_import_that_fills_the_disk_fails_and_harms_no_other_image() -> anyhow::Result<()> {
    let disk = SmallDisk::in_memory(160 * MIB)?;
    let cluster = Cluster::start_in(1, disk.folder()?)?;
    cluster.import_minimal("")?;
    let before = files(&cluster, 1)?;

    import_filler(&cluster, "large", 160 * MIB)?.refused(&["disk", "node1", "fpagent prune"])?;
    wait_files(&cluster, 1, &before)?;

    import_filler(&cluster, "small", MIB)?.success()?;
    json(&cluster, "vm create web --image minimal --wait")?;
    continues(&cluster, "web")
}

/// Prunes all nodes again and again while `work` runs. Returns how many objects were evicted.
fn while_pruning(
    cluster: &Cluster,
    work: impl FnOnce() -> anyhow::Result<()> + Send,
) -> anyhow::Result<usize> {
    thread::scope(|scope| {
        let worker = scope.spawn(work);
        let mut evicted = 0;
        while !worker.is_finished() {
            evicted += names(&json(cluster, "prune")?["items"]).len();
        }
        worker
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))?;
        Ok(evicted)
    })
}

#[test]
fn forks_and_boots_succeed_while_their_files_are_evicted() -> anyhow::Result<()> {
    let cluster = with_snapshot()?;
    let evicted = while_pruning(&cluster, || {
        for node in ["node2", "node1", "node1", "node2"].repeat(4) {
            for create in [
                "fork @gold --name one",
                "vm create one --image minimal --wait",
            ] {
                json(&cluster, &format!("{create} --node {node}"))?;
                continues(&cluster, "one")?;
                json(&cluster, "vm rm --force one")?;
            }
        }
        Ok(())
    })?;
    assert!(evicted > 0);
    Ok(())
}

#[test]
fn the_cache_of_a_build_goes_after_the_build_and_its_result_stays() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.wait_settled()?;
    save(
        cluster.folder(),
        "base.tar",
        "amd64",
        &serde_json::json!({"Cmd": ["sh"]}),
    )?;
    script(
        cluster.folder(),
        r"mkdir app; printf 'FROM docker-archive:base.tar\nRUN echo a >/a\nRUN echo b >>/a' >app/Dockerfile",
    )?;
    while_pruning(&cluster, || {
        image(&cluster, "build app --memory 256M")?.success()
    })?;

    let uploads = cluster.node(1).data.join("builds/archives/ann");
    fs::create_dir_all(&uploads)?;
    fs::write(uploads.join("1234"), "files")?;
    assert!(names(&json(&cluster, "prune")?["items"]).contains(&"upload-1234"));
    assert!(!uploads.join("1234").exists());
    json(&cluster, "fork @app --name one")?;
    assert_eq!(shell(&cluster, 1, "one", "cat /a")?.trim(), "a\nb");

    for words in [
        "vm rm --force one",
        "snapshot rm app",
        "image rm app",
        "prune",
    ] {
        json(&cluster, words)?;
    }
    assert_eq!(
        json(&cluster, "df --verbose")?["objects"],
        serde_json::json!([])
    );
    wait_files(&cluster, 1, &BTreeSet::new())
}

#[test]
fn a_vm_whose_disk_could_not_be_created_starts_later() -> anyhow::Result<()> {
    let cluster = Cluster::with_minimal(1)?;
    let node = cluster.node(1);
    let template = node.data.join(format!("run/layer-{}.qcow2", 1024 * MIB));

    // A directory in place of the overlays' template fails at the same step as a full disk.
    fs::create_dir(&template)?;
    let create = "vm create v --image minimal --disk 1G --restart never --wait";
    node.fp(&Vec::from_iter(create.split(' ')))?
        .refused(&["cannot create the overlay"])?;
    fs::remove_dir(&template)?;

    node.fp(&["vm", "start", "v"])?.success()?;
    cluster.wait_vm(1, "v", "running").map(drop)
}
