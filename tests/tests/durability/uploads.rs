//! Nodes upload their files to the store, and fetch them from there, whatever happens to the nodes and the store.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context as _, ensure};
use harness::{
    buckets::{Faults, SECRET_KEY, TestBucket},
    cluster::{Cluster, TIMEOUT},
    failpoints,
    fpagent::with_failpoints,
    guests::{boot, shell},
    memory::{MIB, check, digest, snapshot, write},
    space::json,
    wait_for,
};
use os::failpoint::KILL;

fn metric(cluster: &Cluster, node: usize, name: &str) -> anyhow::Result<u64> {
    let shown = cluster
        .node(node)
        .metrics(&cluster.node(1).data.join("certs/admin"))?;
    let prefix = format!("fpagent_store_{name}_total ");
    let value = shown.lines().find_map(|line| line.strip_prefix(&prefix));
    Ok(value.context(prefix)?.parse()?)
}

fn wait_uploaded(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("the store to have everything", TIMEOUT, || {
        Ok((json(cluster, "store show")?["waitingObjects"] == 0).then_some(()))
    })
}

fn wait_error(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    wait_for(
        &format!("an upload to fail with {words:?}"),
        TIMEOUT,
        || {
            let shown = json(cluster, "store show")?;
            Ok(shown["nodes"][0]["lastError"]
                .to_string()
                .contains(words)
                .then_some(()))
        },
    )
}

fn check_store(cluster: &Cluster) -> anyhow::Result<()> {
    cluster
        .node(1)
        .fp(&["store", "check", "--read-data"])?
        .success()
}

/// Imports an image with one file of three chunks through the first node.
fn import_random(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    import_sized(cluster, name, 9 * MIB)
}

fn import_sized(cluster: &Cluster, name: &str, bytes: u64) -> anyhow::Result<()> {
    let mut content = vec![0; bytes as usize];
    File::open("/dev/urandom")?.read_exact_at(&mut content, 0)?;
    content[..4].copy_from_slice(b"\x7fELF");

    let path = cluster.folder().join(name);
    fs::write(&path, content)?;
    json(
        cluster,
        &format!("image import {name} --kernel {}", path.display()),
    )
    .map(drop)
}

fn only_entry(folder: &Path) -> anyhow::Result<PathBuf> {
    let entries = fs::read_dir(folder)?.collect::<Result<Vec<_>, _>>()?;
    ensure!(entries.len() == 1, "{entries:?}");
    Ok(entries[0].path())
}

fn file_objects(bucket: &TestBucket) -> anyhow::Result<BTreeSet<String>> {
    let names = bucket.objects()?.into_iter().map(|object| object.name);
    Ok(names.filter(|name| name.starts_with("files/")).collect())
}

fn flip_byte(path: &Path) -> anyhow::Result<()> {
    let file = File::options().read(true).write(true).open(path)?;
    let mut byte = [0];
    file.read_exact_at(&mut byte, 40)?;
    Ok(file.write_all_at(&[!byte[0]], 40)?)
}

fn start_again(cluster: &mut Cluster, node: usize) -> anyhow::Result<()> {
    cluster.node_mut(node).start()?;
    cluster.node_mut(node).wait_answers()
}

/// Starts three nodes. Only the third and the store have the snapshot `gold`. Also returns its [`digest`].
fn with_uploaded_snapshot(bucket: &TestBucket) -> anyhow::Result<(Cluster, String)> {
    let cluster = Cluster::start(3)?.with_single_copies()?;
    cluster.import_guest()?;
    cluster.wait_settled()?;
    bucket.set(&cluster, &[])?;
    boot(&cluster, 1, &[("web", &["--node", "node3"])])?;
    let expected = write(&cluster, "web", "a", 8)?;
    snapshot(&cluster, "web", "gold")?;
    json(&cluster, "vm rm --force web")?;
    wait_uploaded(&cluster)?;
    Ok((cluster, expected))
}

fn refuses_fork(cluster: &Cluster, words: &[&str]) -> anyhow::Result<()> {
    cluster
        .node(1)
        .fp(&["fork", "@gold", "--node", "node1"])?
        .refused(words)
}

#[test]
fn each_file_is_uploaded_once_and_nodes_are_asked_first() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(3)?.with_single_copies()?;
    import_random(&cluster, "one")?;
    json(&cluster, "image replicate one --replicas 2")?;
    bucket.set(&cluster, &[])?;
    wait_uploaded(&cluster)?;

    let same_file = cluster.folder().join("one");
    json(
        &cluster,
        &format!("image import two --kernel {}", same_file.display()),
    )?;
    json(&cluster, "image replicate two --replicas 3")?;
    wait_uploaded(&cluster)?;

    let mut uploaded = 0;
    for node in 1..=3 {
        uploaded += metric(&cluster, node, "uploaded_bytes")?;
        assert_eq!(metric(&cluster, node, "downloaded_bytes")?, 0);
    }
    assert_eq!(uploaded / MIB, 9);
    assert_eq!(file_objects(&bucket)?.len(), 4);
    check_store(&cluster)
}

#[test]
fn a_pause_uploads_what_changed() -> anyhow::Result<()> {
    const CHANGED: u64 = 16;

    let bucket = TestBucket::folder()?;
    let cluster = Cluster::with_guests(1)?;
    bucket.set(&cluster, &[])?;
    boot(&cluster, 1, &[("web", &[])])?;
    for step in 0..10 {
        let before = metric(&cluster, 1, "uploaded_bytes")?;
        let expected = write(&cluster, "web", &format!("f{}", step % 2), CHANGED)?;
        // Enough disk layers for a merge.
        shell(
            &cluster,
            1,
            "web",
            &format!("dd if=/dev/urandom of=/step{step} bs=256k count=1 2>&1"),
        )?;
        json(&cluster, "vm suspend web")?;
        wait_uploaded(&cluster)?;

        let uploaded = metric(&cluster, 1, "uploaded_bytes")? - before;
        println!("pause {step} uploaded {} KiB", uploaded >> 10);
        ensure!(step == 0 || (CHANGED * MIB..CHANGED * MIB * 3 / 2).contains(&uploaded));
        json(&cluster, "vm resume web")?;
        ensure!(digest(&cluster, "web")? == expected);
    }
    assert_eq!(metric(&cluster, 1, "upload_failures")?, 0);
    check_store(&cluster)
}

#[test]
fn an_agent_that_is_killed_at_any_step_completes_the_upload() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start_running(1, with_failpoints())?;
    bucket.set(&cluster, &[])?;
    let away = bucket.path().with_extension("away");

    for step in failpoints::all()?
        .iter()
        .filter(|name| name.starts_with("upload."))
    {
        // The import is answered before the upload can begin.
        fs::rename(bucket.path(), &away)?;
        import_random(&cluster, &step.replace('.', "-"))?;
        cluster.node(1).arm(step, KILL)?;
        fs::rename(&away, bucket.path())?;
        cluster.node_mut(1).wait_end()?;
        ensure!(cluster.node(1).was_reached(), "{step}");

        start_again(&mut cluster, 1)?;
        wait_uploaded(&cluster)?;
        check_store(&cluster).context(step.clone())?;
    }
    Ok(())
}

#[test]
fn another_holder_takes_over_from_a_lost_node() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start_running(3, with_failpoints())?.with_single_copies()?;
    cluster.wait_settled()?;
    bucket.set(&cluster, &[])?;
    let away = bucket.path().with_extension("away");
    fs::rename(bucket.path(), &away)?;
    import_random(&cluster, "one")?;
    json(&cluster, "image replicate one --replicas 3")?;

    (1..=3).try_for_each(|node| cluster.node(node).arm("upload.chunk-written", KILL))?;
    fs::rename(&away, bucket.path())?;
    let lost = wait_for("an uploader to die", TIMEOUT, || {
        Ok((1..=3).find(|node| cluster.node(*node).was_reached()))
    })?;
    (1..=3).try_for_each(|node| cluster.node(node).disarm())?;
    cluster.node_mut(lost).wait_end()?;

    let survivor = cluster.node(lost % 3 + 1);
    wait_for("the image to be in the store", TIMEOUT, || {
        Ok((survivor.json(&["image", "show", "one"])?["inStore"] == true).then_some(()))
    })?;
    survivor.fp(&["store", "check", "--read-data"])?.success()
}

#[test]
fn a_damaged_local_file_is_not_uploaded_and_delays_no_other() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    import_random(&cluster, "damaged")?;
    flip_byte(&only_entry(&cluster.node(1).data.join("images"))?)?;
    bucket.set(&cluster, &[])?;
    wait_error(&cluster, "is damaged on this node")?;
    assert_eq!(file_objects(&bucket)?.len(), 0);

    import_random(&cluster, "intact")?;
    wait_for("the other image to be in the store", TIMEOUT, || {
        Ok((json(&cluster, "image show intact")?["inStore"] == true).then_some(()))
    })?;
    assert_eq!(file_objects(&bucket)?.len(), 4);
    Ok(())
}

#[test]
fn a_snapshot_that_is_damaged_on_one_holder_is_uploaded_by_the_other() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_guest()?;
    boot(&cluster, 1, &[("web", &["--node", "node1"])])?;
    let expected = write(&cluster, "web", "a", 1)?;
    json(&cluster, "snapshot create web gold --replicas 2 --wait")?;
    json(&cluster, "vm rm --force web")?;
    flip_byte(&only_entry(&cluster.node(1).data.join("streams"))?)?;

    bucket.set(&cluster, &[])?;
    wait_uploaded(&cluster)?;
    ensure!(
        cluster
            .node(1)
            .log_text()
            .contains("is damaged on this node")
    );
    check(&cluster, 2, "gold", &expected)?;
    check_store(&cluster)
}

#[test]
fn damage_in_the_store_is_reported_and_repaired_but_absence_is_no_damage() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let (mut cluster, expected) = with_uploaded_snapshot(&bucket)?;
    cluster.node_mut(3).kill()?;

    let away = bucket.path().with_extension("away");
    fs::rename(bucket.path(), &away)?;
    refuses_fork(&cluster, &["mounted", "node3"])?;
    assert_eq!(metric(&cluster, 1, "damaged_files")?, 0);
    fs::rename(&away, bucket.path())?;

    // The stream is the snapshot's last upload.
    let root = only_entry(&bucket.path())?;
    let mut paths: Vec<_> = file_objects(&bucket)?
        .iter()
        .map(|name| root.join(name))
        .collect();
    paths.sort_by_key(|path| path.metadata().and_then(|file| file.modified()).ok());
    flip_byte(paths.last().context("the store is empty")?)?;
    refuses_fork(&cluster, &["is damaged in the store", "node3"])?;
    assert_eq!(json(&cluster, "snapshot show @gold")?["inStore"], true);

    start_again(&mut cluster, 3)?;
    wait_for("node3 to upload again", TIMEOUT, || {
        Ok((metric(&cluster, 3, "uploaded_bytes")? > 0).then_some(()))
    })?;
    wait_uploaded(&cluster)?;
    cluster.node_mut(3).kill()?;
    check(&cluster, 2, "gold", &expected)?;
    ensure!(metric(&cluster, 2, "downloaded_bytes")? > 0);
    Ok(())
}

#[test]
fn a_vm_ends_with_the_cause_if_the_only_copy_of_its_memory_is_damaged() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let (mut cluster, _) = with_uploaded_snapshot(&bucket)?;
    cluster.node_mut(3).kill()?;
    json(&cluster, "node rm node3 --force")?;
    let root = only_entry(&bucket.path())?;
    for chunk in file_objects(&bucket)?
        .iter()
        .filter(|name| name.ends_with("/1"))
    {
        flip_byte(&root.join(chunk))?;
    }

    // The fork succeeds if the guest does not need the damaged block at once.
    let answer = cluster
        .node(1)
        .fp(&["fork", "@gold", "--name", "child", "--node", "node1"])?;
    wait_for("the VM to end with the cause", TIMEOUT, || {
        let shown = cluster
            .vm(1, "child")
            .with_context(|| format!("{answer:?}"))?;
        Ok(
            (shown["state"] != "running" && shown.to_string().contains("is damaged in the store"))
                .then_some(()),
        )
    })
}

#[test]
fn a_folder_that_hangs_delays_neither_the_end_nor_the_start_of_the_agent() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(1)?;
    bucket.set(&cluster, &[])?;

    // Opening a pipe without a writer blocks for ever.
    let owner = only_entry(&bucket.path())?.join("owner");
    let saved = owner.with_extension("saved");
    fs::rename(&owner, &saved)?;
    ensure!(Command::new("mkfifo").arg(&owner).status()?.success());
    import_random(&cluster, "one")?;
    wait_error(&cluster, "does not answer")?;
    cluster.node_mut(1).terminate()?;
    start_again(&mut cluster, 1)?;
    import_random(&cluster, "two")?;

    fs::rename(&saved, &owner)?;
    wait_uploaded(&cluster)?;
    check_store(&cluster)
}

#[test]
fn a_faulty_or_silent_s3_delays_only_what_must_be_read_from_it() -> anyhow::Result<()> {
    let faulty = Faults {
        delay: Duration::from_millis(30),
        refuse_every: 5,
        break_every: 7,
        ..Faults::default()
    };
    let bucket = TestBucket::seaweed()?;
    let (mut cluster, expected) = with_uploaded_snapshot(&bucket)?;

    bucket.relay().set(Faults {
        is_silent: true,
        ..faulty
    });
    import_random(&cluster, "late")?;
    boot(&cluster, 1, &[("local", &["--node", "node1"])])?;
    for command in [
        "vm suspend local",
        "vm resume local",
        "fork local --node node2",
        "vm suspend local",
    ] {
        json(&cluster, command)?;
    }
    cluster.node_mut(3).terminate()?;
    refuses_fork(&cluster, &["the store does not answer", "node3"])?;

    bucket.relay().set(faulty);
    check(&cluster, 2, "gold", &expected)?;
    wait_uploaded(&cluster)?;
    bucket.relay().set(Faults::default());
    ensure!((1..=3).all(|node| !cluster.node(node).log_text().contains(SECRET_KEY)));
    check_store(&cluster)
}

#[test]
fn a_large_image_on_its_way_to_s3_delays_no_snapshot_and_stops_when_it_is_deleted()
-> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    let cluster = Cluster::with_minimal(1)?;
    bucket.set(&cluster, &[])?;
    json(&cluster, "vm create web --image minimal --wait")?;
    wait_uploaded(&cluster)?;

    // The image needs 21 round trips, and the snapshot about 8.
    bucket.relay().set(Faults {
        delay: Duration::from_secs(3),
        ..Faults::default()
    });
    import_sized(&cluster, "large", 250 * MIB)?;
    snapshot(&cluster, "web", "gold")?;
    wait_for("the snapshot to be in the store", TIMEOUT, || {
        Ok((json(&cluster, "snapshot show @gold")?["inStore"] == true).then_some(()))
    })?;
    assert_eq!(json(&cluster, "image show large")?["inStore"], false);

    // The next image gets the slot when the job has ended.
    json(&cluster, "image rm large")?;
    bucket.relay().set(Faults::default());
    import_random(&cluster, "next")?;
    wait_uploaded(&cluster)?;
    ensure!(metric(&cluster, 1, "uploaded_bytes")? < 250 * MIB);
    Ok(())
}

#[test]
fn nothing_is_uploaded_to_a_store_of_another_owner() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    bucket.set(&cluster, &[])?;

    let owner = only_entry(&bucket.path())?.join("owner");
    let record = fs::read_to_string(&owner)?;
    let line = record
        .lines()
        .find(|line| line.starts_with("owner "))
        .context("no owner")?;
    fs::write(&owner, record.replace(line, "owner 1"))?;

    import_random(&cluster, "one")?;
    wait_error(&cluster, "has taken it over")?;
    assert_eq!(file_objects(&bucket)?.len(), 0);
    Ok(())
}
