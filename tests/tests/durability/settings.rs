//! `fpagent store`: what it refuses, what it keeps secret, and what users see of copies.

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, process::Command};

use anyhow::Context as _;
use harness::{
    buckets::{self, ACCESS_KEY, Faults, SECRET_KEY, TestBucket},
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    processes, secrecy, wait_for,
};
use serde_json::json;

fn set_folder(cluster: &Cluster, folder: &Path, key: &Path) -> anyhow::Result<Answer> {
    cluster.node(1).fp(&[
        "store",
        "set",
        &folder.to_string_lossy(),
        "--key-file",
        &key.to_string_lossy(),
    ])
}

/// Imports an image of a few bytes, for tests that need no guest.
fn import_stub(cluster: &Cluster, node: usize, name: &str) -> anyhow::Result<()> {
    let kernel = cluster.folder().join("kernel");
    fs::write(&kernel, format!("\x7fELF and nothing but {name}"))?;
    cluster
        .node(node)
        .fp(&[
            "image",
            "import",
            name,
            "--kernel",
            &kernel.to_string_lossy(),
        ])?
        .success()
}

fn script(cluster: &Cluster, name: &str, body: &str) -> anyhow::Result<String> {
    let path = cluster.folder().join(name);
    fs::write(&path, format!("#!/bin/sh\n{body}\n"))?;
    fs::set_permissions(&path, fs::Permissions::from_mode(0o755))?;
    Ok(path.display().to_string())
}

fn metric(cluster: &Cluster, name: &str) -> anyhow::Result<f64> {
    let node = cluster.node(1);
    let text = node.metrics(&node.data.join("certs/admin"))?;
    let value = text
        .lines()
        .find_map(|line| line.strip_prefix(&format!("fpagent_{name} ")));
    Ok(value
        .with_context(|| format!("no metric {name}"))?
        .parse()?)
}

#[test]
fn a_store_is_set_changed_moved_and_unset() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    let key = bucket.key_file();
    import_stub(&cluster, 1, "stub")?;
    node.fp(&["store", "sync"])?.refused(&["has no store"])?;
    cluster.wait_settled()?;
    assert_eq!(node.json(&["store", "show"])?["secondCopies"], "all");
    assert_eq!(
        node.json(&["store", "copies", "sandboxes"])?["secondCopies"],
        "sandboxes"
    );

    let moved = bucket.path().with_file_name("moved");
    let answer = set_folder(&cluster, &moved, &key)?;
    assert!(
        answer.err.contains("keep a copy") && answer.err.contains("create the directory"),
        "{answer:?}"
    );
    assert_eq!(fs::metadata(&key)?.permissions().mode() & 0o777, 0o600);
    assert!(!moved.exists());

    bucket.set(&cluster, &["--keep-backups", "7d"])?;
    bucket.set(&cluster, &["--backup-every", "5m"])?;
    let store = node.json(&["store", "sync"])?;
    assert_eq!(store["keepBackupsMs"], 7 * 24 * 3_600_000);
    assert_eq!(store["backupEveryMs"], 300_000);
    assert_eq!(store["files"], 1);
    assert!(store["lastBackupAt"].is_string(), "{store}");
    assert!(
        bucket
            .objects()?
            .iter()
            .all(|object| !object.name.contains("probe"))
    );

    // The new location is empty at first, then lacks the files, and then has all.
    let id = fs::read_dir(bucket.path())?
        .next()
        .context("the store is empty")??
        .file_name();
    fs::create_dir_all(moved.join(&id))?;
    for part in ["owner", "backups", "files"] {
        set_folder(&cluster, &moved, &key)?.refused(&["missing or incomplete"])?;
        fs::rename(
            bucket.path().join(&id).join(part),
            moved.join(&id).join(part),
        )?;
    }

    // An interrupted copy has the folder of an upload, but not all that is in it.
    let upload = fs::read_dir(moved.join(&id).join("files"))?
        .next()
        .context("no upload")??
        .path();
    let aside = moved.join("index");
    fs::rename(upload.join("index"), &aside)?;
    set_folder(&cluster, &moved, &key)?.refused(&["missing or incomplete"])?;
    fs::rename(&aside, upload.join("index"))?;
    fs::rename(moved.join(&id).join("backups"), &aside)?;
    set_folder(&cluster, &moved, &key)?.refused(&["missing or incomplete"])?;
    fs::rename(&aside, moved.join(&id).join("backups"))?;

    set_folder(&cluster, &moved, &key)?.success()?;
    assert_eq!(node.json(&["store", "check", "--read-data"])?["files"], 1);

    assert_eq!(node.json(&["store", "unset"])?["location"], "");
    set_folder(&cluster, &moved, &key)?.success()?;
    assert_eq!(node.json(&["store", "sync"])?["files"], 1);
    Ok(())
}

#[test]
fn a_moved_store_does_without_the_backups_since_its_copy() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;
    let moved = bucket.path().with_file_name("moved");
    assert!(
        Command::new("cp")
            .arg("-a")
            .args([&bucket.path(), &moved])
            .status()?
            .success()
    );

    // The old place gets another backup.
    node.json(&["quota", "set", "admin", "--vms", "3"])?;
    buckets::sync(&cluster)?;
    set_folder(&cluster, &moved, &bucket.key_file())?.success()?;

    import_stub(&cluster, 1, "stub")?;
    buckets::sync(&cluster)?;
    assert_eq!(node.json(&["store", "check", "--read-data"])?["files"], 1);
    Ok(())
}

#[test]
fn a_restored_cluster_finds_its_moved_store() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(1)?;
    bucket.set(&cluster, &[])?;
    import_stub(&cluster, 1, "stub")?;
    buckets::sync(&cluster)?;
    let backup = cluster.folder().join("backup").display().to_string();
    cluster.node(1).fp(&["backup", &backup])?.success()?;

    cluster.node_mut(1).terminate()?;
    let moved = bucket.path().with_file_name("moved");
    fs::rename(bucket.path(), &moved)?;
    let data = cluster.node(1).data.display().to_string();
    fpagent::run(None, &["restore", &backup, "--data-dir", &data, "--yes"])?.success()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_online(1)?;

    set_folder(&cluster, &moved, &bucket.key_file())?.success()?;
    wait_for("the store's adoption", TIMEOUT, || {
        Ok(buckets::sync(&cluster).ok())
    })?;
    assert_eq!(
        cluster.node(1).json(&["store", "check", "--read-data"])?["files"],
        1
    );
    Ok(())
}

#[test]
fn only_the_key_and_the_cluster_of_a_store_fit() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    let folder = bucket.path();
    let other = bucket.key_file().with_extension("other");
    bucket.set(&cluster, &[])?;

    set_folder(&cluster, &folder, &other)?.refused(&["has a key already"])?;
    assert!(!other.exists());

    let saved_on_windows = format!(
        "\u{feff}{}",
        fs::read_to_string(bucket.key_file())?.replace('\n', " \r\n")
    );
    let utf16 = saved_on_windows
        .encode_utf16()
        .flat_map(u16::to_le_bytes)
        .collect();
    for content in [utf16, saved_on_windows.into_bytes()] {
        fs::write(&other, content)?;
        set_folder(&cluster, &folder, &other)?.success()?;
    }

    fs::write(&other, "a password")?;
    set_folder(&cluster, &folder, &other)?.refused(&["not the key of a store"])?;
    fs::write(&other, format!("fpstore1-{}", "A".repeat(43)))?;
    set_folder(&cluster, &folder, &other)?.refused(&["key is not the one"])?;

    let store = cluster.node(1).json(&["store", "show"])?;
    cluster.node(1).fp(&["store", "unset"])?.success()?;
    set_folder(&cluster, &folder, &other)?.refused(&["key is not the one"])?;

    // A restored cluster has taken the store over.
    let own = fs::read_dir(&folder)?
        .next()
        .context("the store is empty")??
        .path();
    let key_id = store["keyId"].as_str().context("no key")?;
    fs::write(
        own.join("owner"),
        format!("forkypig-store 1\nowner 7\nkey {key_id}\n"),
    )?;
    set_folder(&cluster, &folder, &bucket.key_file())?.refused(&["restored copy"])
}

#[test]
fn a_lost_owner_record_and_lost_files_are_written_again() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::start(1)?;
    let node = cluster.node(1);
    import_stub(&cluster, 1, "stub")?;
    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;
    let own = fs::read_dir(bucket.path())?
        .next()
        .context("the store is empty")??
        .path();

    fs::write(own.join("owner"), "damaged")?;
    node.fp(&["store", "sync"])?.refused(&["writes it again"])?;
    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;

    // A newer backup shows that another cluster uses the store.
    let foreign = own.join("backups/7ZZZZZZZZZZZZZZZZZZZZZZZZZ");
    let objects = bucket.objects()?;
    let backup = objects
        .iter()
        .find(|object| object.name.starts_with("backups/"))
        .context("no backup")?;
    fs::remove_file(own.join("owner"))?;
    fs::create_dir(&foreign)?;
    fs::write(
        foreign.join(Path::new(&backup.name).file_name().context("no name")?),
        "foreign",
    )?;
    set_folder(&cluster, &bucket.path(), &bucket.key_file())?.refused(&["restored copy"])?;
    fs::remove_dir_all(foreign)?;
    bucket.set(&cluster, &[])?;

    fs::remove_dir_all(own.join("files"))?;
    node.fp(&["store", "check"])?
        .refused(&["missing or damaged", "--repair"])?;
    node.fp(&["store", "check", "--repair"])?.success()?;
    assert_eq!(node.json(&["store", "sync"])?["files"], 1);
    node.fp(&["store", "check", "--read-data"])?.success()
}

#[test]
fn a_node_without_the_mount_is_refused_and_reported() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    let body = format!(
        r#"exec unshare --mount sh -c 'mount -t tmpfs none {} && exec "$0" "$@"' {} "$@""#,
        bucket.path().display(),
        fpagent::binary().display()
    );
    let without_mount = script(&cluster, "without-mount", &body)?;
    cluster.node_mut(3).set_program(&without_mount);
    cluster.node_mut(3).restart_with(&[])?;
    cluster.wait_online(3)?;
    import_stub(&cluster, 3, "stub")?;

    let error = bucket
        .set(&cluster, &[])
        .err()
        .context("the store was accepted")?;
    assert!(
        error
            .to_string()
            .contains("node node3 cannot use the store: it does not see"),
        "{error}"
    );
    assert_eq!(bucket.objects()?, []);

    cluster.node_mut(3).terminate()?;
    wait_for("node3 to be offline", TIMEOUT, || {
        Ok((cluster.node(1).json(&["node", "show", "node3"])?["state"] == "offline").then_some(()))
    })?;
    bucket.set(&cluster, &[])?;
    cluster
        .node(1)
        .fp(&["store", "sync"])?
        .refused(&["offline nodes have: node3"])?;

    cluster.node_mut(3).restart_with(&[])?;
    cluster.wait_online(3)?;
    wait_for("the status to name the problem", TIMEOUT, || {
        Ok(cluster
            .node(3)
            .fp(&["status"])?
            .out
            .contains("node3 cannot upload")
            .then_some(()))
    })?;
    let store = cluster.node(1).json(&["store", "show"])?;
    assert_eq!(store["waitingObjects"], 1);
    assert_eq!(store["nodes"][1]["problem"], "");
    for field in ["problem", "lastError"] {
        assert!(
            store["nodes"][2][field].to_string().contains("mounted"),
            "{store}"
        );
    }
    Ok(())
}

#[test]
fn views_and_metrics_say_where_the_copies_are() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let cluster = Cluster::with_image(1)?;
    let node = cluster.node(1);
    assert!(node.json(&["vm", "create", "web", "--image", "tiny", "--wait"])?["copies"].is_null());
    node.json(&["snapshot", "create", "web", "saved"])?;
    node.json(&["vm", "suspend", "web"])?;
    check_copies(&cluster, false)?;

    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;
    check_copies(&cluster, true)?;
    assert!(metric(&cluster, "store_bytes")? > 1e6);
    assert!(metric(&cluster, "store_backup_age_seconds")? < 3600.0);
    assert!(node.fp(&["image", "ls"])?.out.contains("node1,(store)"));

    node.fp(&["vm", "rm", "web"])?.success()?;
    let snapshot = wait_for("the snapshot to be evicted", TIMEOUT, || {
        node.json(&["prune"])?;
        Ok(Some(node.json(&["snapshot", "show", "saved"])?)
            .filter(|snapshot| snapshot["nodes"] == json!([])))
    })?;
    assert_eq!(snapshot["state"], "ready");

    node.fp(&["store", "unset"])?
        .refused(&["saved", "--force"])?;
    node.json(&["store", "unset", "--force"])?;
    assert_eq!(
        node.json(&["snapshot", "show", "saved"])?["state"],
        "failed"
    );
    Ok(())
}

fn check_copies(cluster: &Cluster, in_store: bool) -> anyhow::Result<()> {
    let node = cluster.node(1);
    for (kind, shown) in [
        ("vm", cluster.vm(1, "web")?["copies"].take()),
        ("snapshot", node.json(&["snapshot", "show", "saved"])?),
        ("image", node.json(&["image", "show", "tiny"])?),
    ] {
        assert_eq!(shown["nodes"], json!(["node1"]), "{kind}");
        assert_eq!(shown["inStore"], in_store, "{kind}");
        assert_eq!(shown["singleCopy"], !in_store, "{kind}");
        assert_eq!(
            metric(cluster, &format!("single_copy_objects{{kind=\"{kind}\"}}"))?,
            f64::from(!in_store)
        );
    }
    Ok(())
}

/// Runs a `store set` that must be refused for `cause`, without repeating a credential.
fn check_refused(
    cluster: &Cluster,
    arguments: &[String],
    secret: &str,
    cause: &str,
) -> anyhow::Result<()> {
    let mut command = fpagent::command(None, Some(&cluster.node(1).address()), &["store", "set"]);
    command
        .args(arguments)
        .env("AWS_ACCESS_KEY_ID", ACCESS_KEY)
        .env("AWS_SECRET_ACCESS_KEY", secret);
    let answer = Answer::from(command.output()?);

    assert!(
        !answer.err.contains(ACCESS_KEY) && !answer.err.contains(secret),
        "{answer:?}"
    );
    answer.refused(&[cause])
}

#[test]
fn wrong_s3_settings_are_refused_and_secrets_stay_hidden() -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    let mut cluster = Cluster::start(2)?;
    cluster
        .node_mut(1)
        .set_variable("RUST_LOG", "trace,openraft=off");
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(2)?;
    import_stub(&cluster, 2, "stub")?;
    bucket.set(&cluster, &[])?;
    buckets::sync(&cluster)?;

    let right = bucket.arguments();
    let wrong_secret = format!("{SECRET_KEY}x");
    check_refused(&cluster, &right, &wrong_secret, "refuses the credentials")?;
    let other_bucket = [&["s3://absent/clusters".to_owned()], &right[1..]].concat();
    check_refused(&cluster, &other_bucket, SECRET_KEY, "bucket does not exist")?;
    let closed_port = [&right[..4], &["http://127.0.0.1:1".to_owned()]].concat();
    check_refused(&cluster, &closed_port, SECRET_KEY, "Connection refused")?;

    for (faults, cause) in [
        (
            Faults {
                refuse_every: 1,
                ..Faults::default()
            },
            "503",
        ),
        (
            Faults {
                is_silent: true,
                ..Faults::default()
            },
            "does not answer",
        ),
    ] {
        bucket.relay().set(faults);
        check_refused(&cluster, &right, SECRET_KEY, cause)?;
    }
    bucket.relay().set(Faults::default());

    let node = cluster.node(2);
    let mut answers = node.json(&["store", "sync"])?.to_string();
    answers += &node.json(&["status"])?.to_string();
    node.json(&[
        "backup",
        &cluster.folder().join("state.backup").to_string_lossy(),
    ])?;

    let key_file = fs::read_to_string(bucket.key_file())?;
    let key = key_file.lines().last().context("no key")?;
    for secret in [ACCESS_KEY, SECRET_KEY, key] {
        assert!(!answers.contains(secret), "{answers}");
        assert_eq!(
            secrecy::files_with(cluster.folder(), secret)?,
            [""; 0],
            "{secret}"
        );
    }
    Ok(())
}

#[test]
fn s3_credentials_of_the_host_reach_no_child_process() -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    let mut cluster = Cluster::start(1)?;
    let recorded = cluster.folder().join("environments");
    let body = format!(
        "[ $(id -u) = 0 ] && env >>{}\nexec qemu-system-x86_64 \"$@\"",
        recorded.display()
    );
    let qemu = script(&cluster, "qemu", &body)?;
    for (name, value) in bucket.environment() {
        cluster.node_mut(1).set_variable(name, value);
    }
    cluster.node_mut(1).restart_with(&["--qemu", &qemu])?;

    let node = cluster.node(1);
    bucket.set(&cluster, &["--host-credentials"])?;
    cluster.import("tiny", "")?;
    node.json(&[
        "vm", "create", "web", "--image", "tiny", "--group", "app", "--wait",
    ])?;
    assert_eq!(node.json(&["store", "sync"])?["hostCredentials"], true);

    let environments = fs::read_to_string(recorded)?;
    assert!(environments.contains("PATH=") && !environments.contains(SECRET_KEY));

    let with_secret = secrecy::processes_with(SECRET_KEY)?;
    let mut own = processes::of_folder(cluster.folder())?;
    assert!(own.len() >= 3, "the agent, QEMU and helpers run: {own:?}");
    own.retain(|pid| with_secret.contains(&format!("/proc/{pid}/environ")));
    assert_eq!(own, Vec::from_iter(node.pid()));
    Ok(())
}
