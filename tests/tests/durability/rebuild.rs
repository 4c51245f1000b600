//! `store restore`: a new cluster from the store alone.

use std::{fs, process::Command};

use anyhow::Context as _;
use harness::{
    buckets::{TestBucket, sync},
    cluster::{Cluster, free_port},
    fpagent::Answer,
    guests::{boot, shell},
    space::{import_filler, json},
};

use crate::store_folder::{HASTY, StoreFolder, flip_bit, id_of, wait_shown};

/// Runs `store restore` for a new directory beside those of `cluster`.
fn restore(bucket: &TestBucket, cluster: &Cluster, options: &[&str]) -> anyhow::Result<Answer> {
    let mut arguments = bucket.arguments();
    arguments.extend(options.iter().map(|option| (*option).to_owned()));
    cluster.newcomer("new")?.restore_from_store(&arguments, &[])
}

#[test]
fn a_cluster_is_rebuilt_from_a_moved_store() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let old = Cluster::with_guests(2)?;
    bucket.set(&old, &[])?;
    boot(&old, 1, &[("web", &[])])?;
    shell(&old, 1, "web", "echo early >/dev/note")?;
    json(&old, "snapshot create web gold --wait")?;
    json(&old, "template tag gold api:v1")?;
    json(&old, "fork @gold --name busy")?;
    shell(&old, 1, "web", "echo late >/dev/note")?;
    json(&old, "vm suspend web")?;

    let key = json(&old, "key create ci --role operator")?;
    let secret = old.folder().join("secret");
    fs::write(&secret, "hidden")?;
    json(
        &old,
        &format!("secret create github --file {}", secret.display()),
    )?;
    sync(&old)?;

    let preview = restore(&bucket, &old, &[])?;
    preview.refused(&["nothing was changed", "--yes"])?;
    assert!(
        preview
            .out
            .contains("1 images, 1 snapshots and templates, 1 suspended VMs"),
        "{preview:?}"
    );
    assert!(
        preview.out.contains("busy: it was not suspended"),
        "{preview:?}"
    );
    drop(old);

    let moved = TestBucket::folder()?;
    fs::rename(bucket.path(), moved.path())?;
    fs::rename(bucket.key_file(), moved.key_file())?;
    let mut cluster = moved.rebuild(2, &["--yes"])?;

    // Keys may have been revoked, and networks closed, after the backup.
    assert_eq!(
        json(&cluster, "vm egress web")?["deny"],
        serde_json::json!(["*"])
    );
    assert_eq!(
        json(&cluster, "limit ls")?["items"][0]["deny"],
        serde_json::json!(["*"])
    );

    json(&cluster, "vm resume web")?;
    assert_eq!(shell(&cluster, 1, "web", "cat /dev/note")?.trim(), "late");
    json(&cluster, "fork @api:v1 --name child --node node2")?;
    assert_eq!(
        shell(&cluster, 1, "child", "cat /dev/note")?.trim(),
        "early"
    );
    boot(&cluster, 1, &[("fresh", &[])])?;
    assert_eq!(json(&cluster, "secret ls")?["items"][0]["name"], "github");
    sync(&cluster)?;
    json(&cluster, "store check")?;

    let gateway = format!("127.0.0.1:{}", free_port()?);
    cluster.node_mut(2).restart_with(&["--http", &gateway])?;
    cluster.wait_online(2)?;
    let mut call = Command::new("curl");
    call.args([
        "-fsS",
        "--noproxy",
        "*",
        "--json",
        "{}",
        "--oauth2-bearer",
        key["key"].as_str().context("no key")?,
    ]);
    let answer = Answer::from(
        call.arg(format!(
            "http://{gateway}/forkypig.v1.ClusterService/GetStatus"
        ))
        .output()?,
    );
    assert!(answer.err.contains("401"), "{answer:?}");
    Ok(())
}

#[test]
fn a_vm_with_a_schedule_returns_in_its_newest_snapshot() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let old = Cluster::with_guests(1)?;
    bucket.set(&old, &[])?;
    json(&old, "volume create data")?;
    boot(&old, 1, &[("web", &["--snapshot-every", "1h"])])?;
    json(&old, "vm suspend web")?;
    json(&old, "vm resume web")?;
    shell(&old, 1, "web", "echo late >/dev/note")?;
    json(&old, "snapshot create web newest --wait")?;
    sync(&old)?;

    let preview = restore(&bucket, &old, &[])?;
    let cluster = bucket.rebuild(1, &["--trial"])?;
    json(&cluster, "vm resume web")?;
    assert_eq!(shell(&cluster, 1, "web", "cat /dev/note")?.trim(), "late");
    assert!(
        preview.out.contains("data: it was on a node"),
        "{preview:?}"
    );
    Ok(())
}

#[test]
fn a_removed_node_brings_back_nothing_that_a_reset_has_discarded() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::with_guests(2)?;
    bucket.set(&cluster, &[])?;
    let scheduled: &[&str] = &["--snapshot-every", "1h", "--node", "node2"];
    let vms = ["kept", "reset", "foreign", "restarted"];
    boot(&cluster, 1, &vms.map(|vm| (vm, scheduled)))?;
    // This suspension stays the VM's source, and is older than all its snapshots.
    json(&cluster, "vm suspend restarted")?;
    sync(&cluster)?;
    json(&cluster, "vm resume restarted")?;
    for vm in vms {
        for state in ["early", "late"] {
            shell(&cluster, 1, vm, &format!("echo {state} >/dev/note"))?;
            json(
                &cluster,
                &format!("snapshot create {vm} {vm}-{state} --wait"),
            )?;
        }
    }
    json(&cluster, "vm reset reset --to reset-early")?;
    json(&cluster, "vm reset foreign --to kept-early")?;
    json(&cluster, "vm stop restarted --force")?;
    json(&cluster, "vm start restarted")?;
    sync(&cluster)?;

    json(&cluster, "node rm --force node2")?;
    for (vm, state) in vms.into_iter().zip(["late", "early", "early", "late"]) {
        json(&cluster, &format!("vm resume {vm}"))?;
        assert_eq!(shell(&cluster, 1, vm, "cat /dev/note")?.trim(), state);
    }
    Ok(())
}

#[test]
fn a_living_cluster_loses_its_store_only_by_force() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let old = Cluster::start(1)?;
    let store = StoreFolder::set(&bucket, &old, &HASTY)?;
    let upload = store.add_image(&old, "kept")?;
    restore(&bucket, &old, &["--yes"])?.refused(&["still runs", "node1", "--force"])?;

    let trial = bucket.rebuild(1, &["--trial"])?;
    json(&trial, "store check --read-data")?;
    json(&trial, "image rm kept")?;
    import_filler(&trial, "other", 10_000)?.success()?;
    let repair = trial.node(1).fp(&["store", "check", "--repair"])?;
    assert!(repair.err.contains("only reads"), "{repair:?}");
    sync(&old)?;
    store.wait_only(&[&upload])?;

    let new = bucket.rebuild(1, &["--yes", "--force"])?;
    let added = store.add_image(&new, "added")?;
    json(&old, "image rm kept")?;
    wait_shown(&old, "taken it over")?;
    assert_ne!(old.node(1).fp(&["store", "check", "--repair"])?.code, 0);
    store.wait_only(&[&upload, &added])
}

#[test]
fn a_restore_says_what_to_choose_and_what_is_wrong() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(1)?;
    let store = StoreFolder::set(&bucket, &cluster, &["--backup-every", "1h"])?;
    let upload = store.add_image(&cluster, "gap")?;
    let other = StoreFolder::set(&bucket, &Cluster::start(1)?, &[])?;
    cluster.node_mut(1).terminate()?;

    restore(&bucket, &cluster, &["--yes"])?.refused(&["2 clusters", "--cluster"])?;
    let listed = restore(&bucket, &cluster, &["--list"])?.out;
    let good = id_of(&store.newest_backup()?);
    assert!(
        listed.contains(&other.cluster_id) && listed.contains(&good),
        "{listed}"
    );

    let key = fs::read(bucket.key_file())?;
    fs::write(bucket.key_file(), &*store::Key::generate()?.to_text())?;
    restore(&bucket, &cluster, &["--yes"])?.refused(&["the key is not the one"])?;
    fs::write(bucket.key_file(), key)?;

    let damaged = store.path.join("backups/7ZZZZZZZZZ0000000000000000");
    fs::create_dir(&damaged)?;
    fs::copy(
        store.path.join("backups").join(&good).join("state"),
        damaged.join("state"),
    )?;
    restore(
        &bucket,
        &cluster,
        &["--yes", "--cluster", &store.cluster_id],
    )?
    .refused(&["damaged", "--backup", &good])?;

    fs::remove_file(upload.join("0"))?;
    flip_bit(&store.path.join("owner"))?;
    let restored = restore(
        &bucket,
        &cluster,
        &["--yes", "--backup", &good, "-o", "json"],
    )?
    .json()?;
    assert_eq!(restored["losses"][0]["name"], "gap");
    restore(&bucket, &cluster, &["--yes", "--backup", &good])?.refused(&["already", "--data-dir"])
}
