//! Backups by schedule, the deletion of garbage, and `store check`.

use std::fs;

use anyhow::Context as _;
use harness::{
    buckets::{TestBucket, sync},
    clocks::{Leftovers, restart_with_clock},
    cluster::{Cluster, TIMEOUT},
    failpoints,
    fpagent::{self, with_failpoints},
    space::json,
    wait_for,
};
use os::failpoint::KILL;

use crate::store_folder::{HASTY, StoreFolder, flip_bit, id_of, wait_deleted, wait_shown};

fn start_again(cluster: &mut Cluster) -> anyhow::Result<()> {
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_online(1)
}

#[test]
fn deleting_everything_empties_the_store_and_spares_another_cluster() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let other = Cluster::start(1)?;
    let theirs = StoreFolder::set(&bucket, &other, &HASTY)?;
    let their_upload = theirs.add_image(&other, "theirs")?;

    let cluster = Cluster::with_minimal(1)?;
    let store = StoreFolder::set(&bucket, &cluster, &HASTY)?;
    json(&cluster, "vm create web --image minimal --wait")?;
    json(&cluster, "snapshot create web gold --wait")?;
    json(&cluster, "vm suspend web")?;
    sync(&cluster)?;
    assert!(store.entries("files")?.len() > 3);

    for command in ["vm rm --force web", "snapshot rm gold", "image rm minimal"] {
        json(&cluster, command)?;
    }
    store.wait_only(&[])?;
    theirs.wait_only(&[&their_upload])?;
    json(&other, "store check --read-data").map(drop)
}

#[test]
fn an_idle_cluster_deletes_remains_and_replaces_only_a_damaged_backup() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    let store = StoreFolder::set(&bucket, &cluster, &HASTY)?;
    let upload = store.add_image(&cluster, "kept")?;
    wait_deleted(&store.add_remains("files")?)?;
    store.wait_only(&[&upload])?;

    // The next listing is ten rounds away.
    let backup = store.newest_backup()?;
    wait_deleted(&store.add_remains("backups")?)?;
    assert_eq!(store.entries("backups")?, [backup.clone()].into());

    flip_bit(&backup.join("state"))?;
    wait_deleted(&backup)?;
    json(&cluster, "store check").map(drop)
}

#[test]
fn the_next_leader_continues_with_backups_and_deletions() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(3)?;
    let store = StoreFolder::set(&bucket, &cluster, &HASTY)?;
    let kept = store.add_image(&cluster, "kept")?;
    store.add_image(&cluster, "brief")?;

    let leader = cluster.leader()?;
    json(&cluster, "image rm brief")?;
    cluster.node_mut(leader).kill()?;
    store.wait_only(&[&kept])?;
    cluster
        .node(leader % 3 + 1)
        .fp(&["store", "check"])?
        .success()
}

#[test]
fn the_upkeep_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start_running(1, with_failpoints())?;
    let store = StoreFolder::set(&bucket, &cluster, &HASTY)?;
    let kept = store.add_image(&cluster, "kept")?;

    for step in failpoints::all()?
        .into_iter()
        .filter(|name| name.starts_with("upkeep."))
    {
        let brief = store.add_image(&cluster, "brief")?;
        store.wait_only(&[&kept, &brief])?;

        // The kill may come before the answer. The check below shows that the image was deleted.
        cluster.node(1).arm(&step, KILL)?;
        cluster.node(1).fp(&["image", "rm", "brief"])?;
        cluster.node_mut(1).wait_end()?;
        assert!(cluster.node(1).was_reached(), "{step}");

        json(&bucket.rebuild(1, &["--trial"])?, "image show kept")?;
        start_again(&mut cluster)?;
        store.wait_only(&[&kept]).context(step)?;
        json(&cluster, "store check --read-data")?;
    }
    Ok(())
}

#[test]
fn an_unreadable_backup_stops_deletion_until_it_is_repaired() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(1)?;
    let store = StoreFolder::set(&bucket, &cluster, &[])?;

    // A backup from before `store set` is not thinned out.
    json(&cluster, "store unset")?;
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(1)?;
    let backup = store
        .entries("backups")?
        .into_iter()
        .rfind(|one| one.join("state").exists())
        .context("no backup")?;
    flip_bit(&backup.join("state"))?;
    let remains = store.add_remains("files")?;
    bucket.set(&cluster, &["--backup-every", "1s"])?;

    wait_shown(&cluster, "nothing is deleted")?;
    let check = cluster.node(1).fp(&["store", "check"])?;
    assert!(
        check.code == 1 && check.out.contains(&id_of(&backup)),
        "{check:?}"
    );
    assert!(remains.exists());

    json(&cluster, "store check --repair")?;
    wait_deleted(&remains)?;
    wait_deleted(&backup)
}

#[test]
fn a_check_names_what_is_missing_or_damaged_and_repairs_it() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    let store = StoreFolder::set(&bucket, &cluster, &[])?;
    fs::remove_file(store.add_image(&cluster, "gap")?.join("0"))?;
    flip_bit(&store.add_image(&cluster, "rot")?.join("0"))?;

    let quick = cluster.node(1).fp(&["store", "check"])?;
    assert!(
        quick.code == 1 && quick.out.contains("image gap") && !quick.out.contains("image rot"),
        "{quick:?}"
    );
    let thorough = cluster.node(1).fp(&["store", "check", "--read-data"])?;
    assert!(
        thorough.code == 1 && thorough.out.contains("image rot"),
        "{thorough:?}"
    );

    // An unmounted folder is no reason to give up its files.
    let aside = bucket.path().join("aside");
    fs::rename(&store.path, &aside)?;
    let absent = cluster.node(1).fp(&["store", "check", "--repair"])?;
    assert!(
        absent.code != 0 && absent.err.contains("mounted"),
        "{absent:?}"
    );
    fs::rename(&aside, &store.path)?;

    let remains = store.add_remains("files")?;
    json(&cluster, "store check --read-data --repair")?;
    assert!(!remains.exists());
    sync(&cluster)?;
    json(&cluster, "store check --read-data")?;
    assert_eq!(json(&cluster, "store show")?["files"], 2);
    Ok(())
}

#[test]
fn an_older_state_uploads_what_is_gone_and_keeps_newer_backups() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(1)?;
    let store = StoreFolder::set(&bucket, &cluster, &["--backup-every", "1s"])?;
    let old = store.add_image(&cluster, "old")?;
    let file = cluster.folder().join("old.fpbackup").display().to_string();
    json(&cluster, &format!("backup {file}"))?;
    let new = store.add_image(&cluster, "new")?;

    cluster.node_mut(1).terminate()?;
    let owner = fs::read(store.path.join("owner"))?;
    fs::remove_dir_all(old)?;
    let remains = store.add_remains("files")?;
    let data = cluster.node(1).data.display().to_string();
    fpagent::run(None, &["restore", &file, "--data-dir", &data, "--yes"])?.success()?;
    start_again(&mut cluster)?;

    wait_for("the store to be taken over", TIMEOUT, || {
        Ok((fs::read(store.path.join("owner"))? != owner).then_some(()))
    })?;
    wait_for("the missing upload to be repeated", TIMEOUT, || {
        let checked = sync(&cluster).and_then(|_| json(&cluster, "store check --read-data"));
        Ok(checked.ok())
    })?;
    assert_eq!(json(&cluster, "store show")?["files"], 1);

    // For a day after a restore, the collector deletes nothing. Each new image causes a round of upkeep.
    bucket.set(&cluster, &HASTY)?;
    for name in ["first", "second", "third"] {
        store.add_image(&cluster, name)?;
    }
    assert!(new.exists(), "a newer backup needs it");
    assert!(remains.exists());
    Ok(())
}

#[test]
fn a_recovered_node_takes_the_store_over() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(3)?;
    let store = StoreFolder::set(&bucket, &cluster, &HASTY)?;
    let image = store.add_image(&cluster, "kept")?;
    let owner = fs::read(store.path.join("owner"))?;

    for agent in &mut cluster.agents {
        agent.kill()?;
    }
    let data = cluster.node(1).data.display().to_string();
    fpagent::run(None, &["recover", "--data-dir", &data, "--yes"])?.success()?;
    start_again(&mut cluster)?;

    sync(&cluster)?;
    json(&cluster, "store check --read-data")?;
    assert_ne!(fs::read(store.path.join("owner"))?, owner);
    assert!(image.exists());

    json(&cluster, "image rm kept")?;
    wait_deleted(&image)
}

#[test]
fn deletion_resumes_a_day_after_a_rebuild() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let old = Cluster::with_minimal(1)?;
    let store = StoreFolder::set(&bucket, &old, &HASTY)?;
    sync(&old)?;
    drop(old);

    // The first request comes before the new cluster has taken the store over.
    let mut leftovers = Leftovers::default();
    let mut cluster = bucket.rebuild(1, &["--yes"])?;
    sync(&cluster)?;
    json(&cluster, "image rm minimal")?;
    sync(&cluster)?;
    assert!(!store.entries("files")?.is_empty());

    restart_with_clock(cluster.node_mut(1), 2, &mut leftovers)?;
    store.wait_only(&[])
}

#[test]
fn a_rebuild_from_s3_passes_the_check_and_writes_its_own_backups() -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    let old = Cluster::with_minimal(1)?;
    bucket.set(&old, &HASTY)?;
    sync(&old)?;
    drop(old);

    let cluster = bucket.rebuild(1, &["--yes"])?;
    json(&cluster, "store check --read-data")?;
    json(&cluster, "image rm minimal")?;
    sync(&cluster)?;

    let trial = bucket.rebuild(1, &["--trial"])?;
    assert_eq!(json(&trial, "image ls")?["items"], serde_json::json!([]));
    Ok(())
}

#[test]
fn a_bucket_with_versions_is_emptied_and_the_check_names_its_rule() -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed_with_versions()?;
    let cluster = Cluster::with_minimal(1)?;
    bucket.set(&cluster, &HASTY)?;
    sync(&cluster)?;

    let checked = json(&cluster, "store check")?.to_string();
    assert!(checked.contains("NoncurrentVersionExpiration"), "{checked}");

    json(&cluster, "image rm minimal")?;
    wait_for("only the owner and one backup to be left", TIMEOUT, || {
        Ok((bucket.objects()?.len() == 2).then_some(()))
    })
}
