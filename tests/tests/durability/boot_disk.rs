//! Snapshots whose memory no node can load: the offer, `--boot-disk`, and `doctor --qemu`.

use std::{fs, time::Duration};

use anyhow::{Context as _, ensure};
use harness::{
    buckets::{self, TestBucket},
    cluster::Cluster,
    fpagent::with_failpoints,
    gateway::Gateways,
    guests::{boot, shell},
    image::Image,
    other_qemu::install_newer,
    wait_for,
};
use os::failpoint::KILL;
use serde_json::{Value, json};

const TIMEOUT: Duration = Duration::from_secs(60);
const WRITE_NOTES: &str = "echo disk > /note; echo memory > /run/note";
const READ_NOTES: &str = "hostname; cat /note; cat /run/note 2>/dev/null; true";
const OFFER: [&str; 2] = ["no online node can load: it needs QEMU", "--boot-disk"];

/// The path of a QEMU that claims to be version 99.1.0.
fn newer_qemu(cluster: &Cluster) -> anyhow::Result<String> {
    let qemu = cluster.folder().join("newer-qemu");
    install_newer(&qemu)?;
    Ok(qemu.display().to_string())
}

/// Restarts a node with the newer QEMU and further `options`.
fn upgrade(cluster: &mut Cluster, node: usize, options: &[&str]) -> anyhow::Result<()> {
    let qemu = newer_qemu(cluster)?;
    cluster
        .node_mut(node)
        .restart_with(&[&["--qemu", &qemu], options].concat())?;
    wait_for("the node to report its QEMU", TIMEOUT, || {
        let shown = cluster
            .node(node)
            .fp(&["node", "show", &format!("node{node}")])?;
        Ok(shown.out.contains("99.1.0").then_some(()))
    })?;
    cluster.wait_online(cluster.agents.len())
}

/// Makes the snapshot `golden` and the suspended VM `vm` on node 1, after `script`.
fn save(cluster: &Cluster, script: &str) -> anyhow::Result<()> {
    boot(
        cluster,
        1,
        &[("vm", &["--node", "node1", "--label", "team=a"])],
    )?;
    shell(cluster, 1, "vm", script)?;
    cluster
        .node(1)
        .json(&["snapshot", "create", "vm", "golden"])?;
    cluster.node(1).json(&["vm", "suspend", "vm"]).map(drop)
}

/// The objects of each check in the JSON of `doctor`.
fn objects(output: &str) -> anyhow::Result<Value> {
    let answer: Value = serde_json::from_str(output)?;
    let checks = answer["items"].as_array().context("no checks")?.iter();
    Ok(checks
        .filter_map(|check| Some((check["name"].as_str()?, check.get("objects")?.clone())))
        .collect())
}

#[test]
fn after_an_upgrade_errors_offer_the_disk_and_it_boots() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    save(&cluster, WRITE_NOTES)?;
    let before = cluster.vm(1, "vm")?;
    let stranded = json!({"snapshots": ["golden"], "suspended-vms": ["vm"]});

    let node = cluster.node(1);
    node.fp(&["doctor", "--qemu", "qemu-system-x86_64"])?
        .success()?;
    node.fp(&["doctor", "--qemu", "7.2"])?
        .refused(&["too old"])?;
    node.fp(&["doctor", "--qemu", "/no/qemu"])?
        .refused(&["not installed"])?;
    for qemu in ["99.1", &newer_qemu(&cluster)?] {
        let doctor = node.fp(&["doctor", "--qemu", qemu, "-o", "json"])?;
        ensure!(
            doctor.code == 1 && objects(&doctor.out)? == stranded,
            "{doctor:?}"
        );
    }

    upgrade(&mut cluster, 1, &[])?;
    let node = cluster.node(1);
    assert_eq!(objects(&node.fp(&["doctor", "-o", "json"])?.out)?, stranded);
    node.fp(&["fork", "@golden", "--queue", "1h"])?
        .refused(&OFFER)?;
    node.fp(&["vm", "resume", "vm"])?.refused(&OFFER)?;

    let resumed = node.fp(&["vm", "resume", "vm", "--boot-disk"])?;
    resumed.success()?;
    ensure!(resumed.err.contains(proto::CACHE_MISSING), "{resumed:?}");
    assert_eq!(shell(&cluster, 1, "vm", READ_NOTES)?, "vm\ndisk\n");
    let after = cluster.vm(1, "vm")?;
    ensure!(
        after["id"] == before["id"] && after["labels"]["team"] == "a",
        "{after}"
    );

    node.fp(&["vm", "reset", "vm", "--to", "golden"])?
        .refused(&OFFER)?;
    node.fp(&["fork", "vm", "--boot-disk"])?
        .refused(&["needs a snapshot"])?;
    node.fp(&["vm", "resume", "vm", "--boot-disk"])?
        .refused(&["not suspended"])?;
    Ok(())
}

#[test]
fn forks_and_resets_on_another_node_fetch_only_the_disk() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_guest()?;
    save(&cluster, WRITE_NOTES)?;
    upgrade(&mut cluster, 2, &[])?;
    let node = cluster.node(2);

    node.json(&[
        "fork",
        "@golden",
        "--boot-disk",
        "-n",
        "2",
        "--name",
        "copy",
        "--node",
        "node2",
        "--set",
        "role=db",
    ])?;
    shell(&cluster, 2, "copy-1", "echo later > /note")?;
    assert_eq!(shell(&cluster, 2, "copy-2", READ_NOTES)?, "copy-2\ndisk\n");
    let machine_id = shell(&cluster, 2, "copy-1", "cat /etc/machine-id")?;
    assert_ne!(
        shell(&cluster, 2, "copy-2", "cat /etc/machine-id")?,
        machine_id
    );

    let reset = ["vm", "reset", "copy-1", "--to", "golden", "--boot-disk"];
    node.fp(&reset[..5])?.refused(&["99.1.0", "--boot-disk"])?;
    node.json(&reset)?;
    assert_eq!(shell(&cluster, 2, "copy-1", READ_NOTES)?, "copy-1\ndisk\n");
    assert_eq!(
        shell(&cluster, 2, "copy-1", "cat /etc/machine-id")?,
        machine_id
    );
    assert_eq!(
        shell(&cluster, 2, "copy-1", "fpguest get role")?.trim(),
        "db"
    );
    check_no_memory(&cluster, 2)?;

    // The copies are ordinary VMs, and the snapshot is as it was. Processes report their real version, so only node 1
    // loads their captures.
    node.json(&["vm", "restart", "copy-2"])?;
    node.json(&["snapshot", "create", "copy-2", "renewed"])?;
    node.json(&["fork", "@renewed", "--name", "new"])?;
    assert_eq!(shell(&cluster, 2, "new", READ_NOTES)?, "new\ndisk\n");
    node.json(&["fork", "@golden", "--name", "old"])?;
    assert_eq!(
        shell(&cluster, 2, "old", READ_NOTES)?,
        "old\ndisk\nmemory\n"
    );
    Ok(())
}

/// Fails if a node has fetched a stream or a file of memory from node 1.
fn check_no_memory(cluster: &Cluster, node: usize) -> anyhow::Result<()> {
    for folder in ["streams", "bases"] {
        for file in fs::read_dir(cluster.node(1).data.join(folder))? {
            let copy = cluster.node(node).data.join(folder).join(file?.file_name());
            ensure!(!copy.exists(), "{copy:?} was fetched");
        }
    }
    Ok(())
}

#[test]
fn the_disk_comes_from_the_bucket_when_the_last_old_host_is_lost() -> anyhow::Result<()> {
    let bucket = TestBucket::folder()?;
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    cluster.import_guest()?;
    bucket.set(&cluster, &[])?;
    save(&cluster, WRITE_NOTES)?;
    buckets::sync(&cluster)?;
    upgrade(&mut cluster, 2, &[])?;
    upgrade(&mut cluster, 3, &[])?;
    cluster.wait_all_voters()?;
    cluster.node_mut(1).kill()?;

    let node = cluster.node(2);
    wait_for("node1 to be offline", TIMEOUT, || {
        let refused = node.fp(&["fork", "@golden", "--node", "node2"])?;
        Ok(refused
            .err
            .contains("node1, which is offline")
            .then_some(()))
    })?;
    node.fp(&["vm", "resume", "vm"])?.refused(&OFFER)?;

    node.json(&["vm", "resume", "vm", "--boot-disk"])?;
    assert_eq!(shell(&cluster, 2, "vm", READ_NOTES)?, "vm\ndisk\n");
    node.json(&["fork", "@golden", "--boot-disk", "--name", "copy"])?;
    assert_eq!(shell(&cluster, 2, "copy", READ_NOTES)?, "copy\ndisk\n");
    check_no_memory(&cluster, 2)?;
    check_no_memory(&cluster, 3)
}

#[test]
fn a_failed_boot_keeps_the_saved_state() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let break_boot =
        "sed -i '1a echo spoilt > /note; sync; /bin/busybox poweroff -f' /etc/init.d/rc";
    save(&cluster, &format!("{break_boot}; {WRITE_NOTES}"))?;
    let node = cluster.node(1);

    node.fp(&["vm", "resume", "vm", "--boot-disk"])?
        .refused(&["stays suspended", "did not boot"])?;
    assert_eq!(cluster.vm(1, "vm")?["state"], "suspended");
    node.json(&["vm", "resume", "vm"])?;
    shell(&cluster, 1, "vm", "echo 3 > /proc/sys/vm/drop_caches")?;
    assert_eq!(shell(&cluster, 1, "vm", READ_NOTES)?, "vm\ndisk\nmemory\n");

    let reset = ["vm", "reset", "vm", "--to", "golden", "--boot-disk"];
    node.fp(&reset)?.refused(&["did not boot"])?;
    node.json(&reset[..5])?;
    assert_eq!(shell(&cluster, 1, "vm", READ_NOTES)?, "vm\ndisk\nmemory\n");
    Ok(())
}

#[test]
fn the_next_agent_completes_a_boot() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_running(1, with_failpoints())?;
    cluster.import_image("guest", Image::of_guests()?, "")?;
    save(&cluster, WRITE_NOTES)?;

    let resume = ["vm", "resume", "vm"].as_slice();
    let fork = ["fork", "@golden", "--name", "copy"].as_slice();
    for (failpoint, command) in [
        ("reset.struck", resume),
        ("restore.overlay-made", resume),
        ("restore.claimed", resume),
        ("restore.recorded", resume),
        ("restore.recorded", fork),
    ] {
        let vm = command.last().context("no VM")?;
        cluster.node(1).arm(failpoint, KILL)?;
        cluster
            .node(1)
            .fp(&[command, &["--boot-disk", "--timeout", "3s"]].concat())?;
        cluster.node_mut(1).wait_end()?;
        ensure!(cluster.node(1).was_reached(), "{failpoint}");

        cluster.node(1).disarm()?;
        cluster.node_mut(1).start()?;
        cluster.wait_online(1)?;
        cluster.wait_vm(1, vm, "running").context(failpoint)?;
        assert_eq!(shell(&cluster, 1, vm, READ_NOTES)?, format!("{vm}\ndisk\n"));
        cluster.node(1).json(&["vm", "suspend", vm])?;
    }
    cluster.wait_settled()
}

#[test]
fn the_clients_for_e2b_and_python_boot_disks() -> anyhow::Result<()> {
    let mut gateways = Gateways::with_small_image(1, "root")?;

    gateways.pytest(&["test_boot_disk.py", "-k", "before"])?;

    upgrade(
        &mut gateways.cluster,
        1,
        &["--http", &gateways.addresses[0]],
    )?;
    gateways.pytest(&["test_boot_disk.py", "-k", "after"])
}

#[test]
fn sandboxes_that_paused_without_memory_outlive_their_host() -> anyhow::Result<()> {
    let mut gateways = Gateways::with_small_image(3, "root")?;
    gateways.cluster.wait_all_voters()?;
    gateways.pytest(&["test_disk_pause.py::test_pause_on_node2"])?;

    gateways.cluster.node_mut(2).kill()?;
    gateways.pytest(&["test_disk_pause.py::test_connect_without_node2"])
}
