//! Suspended VMs continue on other nodes, and never on two.

use std::fs;

use anyhow::{Context as _, ensure};
use harness::{
    buckets::{self, TestBucket},
    cluster::{Cluster, TIMEOUT, signal},
    fpagent::with_failpoints,
    gateway::Gateways,
    guests::{boot, ready, shell},
    image::Image,
    requests::Request,
    wait_for,
};
use os::failpoint::{KILL, STOP};
use rustix::process::Signal;

/// The node on which the VM begins. Requests go to the first node.
const HOME: usize = 3;

/// Boots `web` on [`HOME`], and writes one word to its memory and one to its disk.
fn boot_web(cluster: &Cluster) -> anyhow::Result<()> {
    cluster.import_image("guest", Image::of_guests()?, "")?;
    boot(
        cluster,
        1,
        &[("web", &["--node", "node3", "--sleep-after", "1h"])],
    )?;
    shell(
        cluster,
        1,
        "web",
        "echo memory > /dev/word; echo disk > /word",
    )
    .map(drop)
}

/// Suspends a new `web`, of which the store then has a copy.
fn suspend_into_store(cluster: &Cluster) -> anyhow::Result<TestBucket> {
    let bucket = TestBucket::folder()?;
    bucket.set(cluster, &[])?;
    boot_web(cluster)?;
    fp(cluster, "vm suspend web")?;
    buckets::sync(cluster)?;
    Ok(bucket)
}

fn fp(cluster: &Cluster, line: &str) -> anyhow::Result<()> {
    let words: Vec<&str> = line.split(' ').collect();
    cluster
        .node(1)
        .fp(&words)?
        .success()
        .with_context(|| line.to_owned())
}

/// Checks the guest's words, which wakes it. Returns the number of its node.
fn check_web(cluster: &Cluster) -> anyhow::Result<usize> {
    assert_eq!(
        shell(cluster, 1, "web", "echo $(cat /dev/word /word)")?.trim(),
        "memory disk"
    );
    let vm = cluster.vm(1, "web")?;
    let index = cluster
        .agents
        .iter()
        .position(|agent| vm["node"] == agent.name.as_str());
    Ok(index.context("an unknown node")? + 1)
}

fn arm_home(cluster: &mut Cluster, failpoint: &str, action: &str) -> anyhow::Result<()> {
    let home = cluster.node_mut(HOME);
    home.set_program(with_failpoints());
    home.restart_with(&[])?;
    cluster.wait_online(3)?;
    cluster.node(HOME).arm(failpoint, action)
}

fn restart_home(cluster: &mut Cluster) -> anyhow::Result<()> {
    let home = cluster.node_mut(HOME);
    home.kill()?;
    home.start()?;
    home.wait_answers()?;
    cluster.wait_online(3)
}

fn wait_until_home_is_empty(cluster: &Cluster, folders: &[&str]) -> anyhow::Result<()> {
    let data = &cluster.node(HOME).data;
    for folder in folders {
        wait_for(&format!("{folder} to be empty"), TIMEOUT, || {
            Ok(fs::read_dir(data.join(folder))?
                .next()
                .is_none()
                .then_some(()))
        })?;
    }
    assert!(qemu::host::processes_of(data)?.is_empty());
    Ok(())
}

#[test]
fn a_vm_leaves_a_cordoned_node_and_resets_to_a_snapshot_from_there() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    boot_web(&cluster)?;
    fp(&cluster, "snapshot create web early")?;
    fp(&cluster, "vm suspend web")?;
    assert_eq!(check_web(&cluster)?, HOME);

    fp(&cluster, "vm suspend web")?;
    fp(&cluster, "node cordon node3")?;
    assert_ne!(check_web(&cluster)?, HOME);
    wait_until_home_is_empty(&cluster, &["vms"])?;

    shell(&cluster, 1, "web", "rm /dev/word /word")?;
    fp(&cluster, "vm reset web --to web@early")?;
    assert_ne!(check_web(&cluster)?, HOME);

    for line in [
        "vm suspend web",
        "node uncordon node3",
        "node cordon node1",
        "node cordon node2",
    ] {
        fp(&cluster, line)?;
    }
    assert_eq!(check_web(&cluster)?, HOME);
    Ok(())
}

#[test]
fn a_vm_leaves_a_full_node_and_can_be_suspended_while_its_files_arrive() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    boot_web(&cluster)?;
    let sum = shell(
        &cluster,
        1,
        "web",
        "head -c 12000000 /dev/urandom > /dev/big; md5sum /dev/big",
    )?;
    fp(&cluster, "vm suspend web")?;
    cluster
        .node_mut(HOME)
        .restart_with(&["--reserve-memory", "64T", "--transfer-rate", "4M"])?;
    cluster.wait_online(3)?;

    fp(&cluster, "vm resume web")?;
    fp(&cluster, "vm suspend web")?;
    cluster.node_mut(HOME).kill()?;
    assert_ne!(check_web(&cluster)?, HOME);
    assert_eq!(shell(&cluster, 1, "web", "md5sum /dev/big")?, sum);
    Ok(())
}

#[test]
fn a_guest_is_ended_when_the_only_source_of_its_missing_pages_is_removed() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    boot_web(&cluster)?;
    shell(
        &cluster,
        1,
        "web",
        "head -c 40000000 /dev/urandom > /dev/big",
    )?;
    fp(&cluster, "vm suspend web")?;

    cluster
        .node_mut(HOME)
        .restart_with(&["--reserve-memory", "64T", "--transfer-rate", "1M"])?;
    cluster.wait_online(3)?;
    fp(&cluster, "vm resume web")?;

    cluster.node_mut(HOME).kill()?;
    fp(&cluster, "node rm --force node3")?;

    cluster.wait_vm(1, "web", "stopped")?;
    let vm = cluster.vm(1, "web")?;
    assert!(vm.to_string().contains("its last copy was removed"), "{vm}");
    Ok(())
}

#[test]
fn a_vm_whose_last_suspension_was_not_uploaded_goes_back_to_the_one_before() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    let bucket = suspend_into_store(&cluster)?;
    let unmounted = bucket.path().with_extension("away");

    fs::rename(bucket.path(), &unmounted)?;
    shell(&cluster, 1, "web", "echo later > /dev/word")?;
    fp(&cluster, "vm suspend web")?;
    cluster.node_mut(HOME).kill()?;
    fs::rename(unmounted, bucket.path())?;

    cluster
        .node(1)
        .fp(&["vm", "resume", "web"])?
        .refused(&["node3"])?;
    fp(&cluster, "node rm --force node3")?;
    check_web(&cluster).map(drop)
}

#[test]
fn a_caller_learns_that_the_only_copy_is_offline() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    boot_web(&cluster)?;
    fp(&cluster, "vm suspend web")?;
    cluster.node_mut(HOME).kill()?;

    // The node still counts as online for the first request.
    for _ in 0..2 {
        cluster
            .node(1)
            .fp(&["vm", "resume", "web"])?
            .refused(&["only offline nodes", "node3"])?;
    }
    cluster
        .node(1)
        .fp(&["vm", "stop", "web"])?
        .refused(&["only offline nodes", "vm stop --force"])?;
    cluster
        .node(1)
        .fp(&["vm", "stop", "--force", "web"])?
        .refused(&["node3", "offline"])?;
    assert_eq!(cluster.vm(1, "web")?["state"], "suspended");

    restart_home(&mut cluster)?;
    assert_eq!(check_web(&cluster)?, HOME);

    fp(&cluster, "vm suspend web")?;
    cluster.node_mut(HOME).kill()?;
    fp(&cluster, "vm rm web")
}

#[test]
fn a_resume_continues_elsewhere_if_its_node_dies_before_the_claim() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    let _bucket = suspend_into_store(&cluster)?;
    arm_home(&mut cluster, "resume.unclaimed", KILL)?;

    assert_ne!(check_web(&cluster)?, HOME);
    assert!(cluster.node(HOME).was_reached());
    let pid = cluster.vm(1, "web")?["pid"].clone();

    restart_home(&mut cluster)?;
    wait_until_home_is_empty(&cluster, &["vms"])?;
    assert_eq!(cluster.vm(1, "web")?["pid"], pid);
    Ok(())
}

#[test]
fn a_resume_waits_for_its_node_after_the_claim() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    let _bucket = suspend_into_store(&cluster)?;

    for failpoint in ["resume.claimed", "reset.resumed"] {
        arm_home(&mut cluster, failpoint, KILL)?;
        for _ in 0..2 {
            cluster
                .node(1)
                .fp(&["vm", "resume", "web"])?
                .refused(&["may be running on node node3"])?;
        }
        assert_eq!(cluster.processes()?.len(), 1);

        restart_home(&mut cluster)?;
        assert_eq!(check_web(&cluster)?, HOME);
        fp(&cluster, "vm suspend web")?;
        buckets::sync(&cluster)?;
    }
    Ok(())
}

#[test]
fn a_node_that_is_cut_off_during_a_resume_never_starts_the_guest() -> anyhow::Result<()> {
    let mut cluster = Cluster::start_apart(3)?;
    let _bucket = suspend_into_store(&cluster)?;
    arm_home(&mut cluster, "restore.loading", STOP)?;
    let home = cluster.node(HOME);

    let request = Request::begin(&cluster, 1, &["vm", "resume", "web"]);
    wait_for("the load to stand still", TIMEOUT, || {
        Ok(home.was_reached().then_some(()))
    })?;
    cluster.network()?.unplug(HOME)?;
    home.arm("restore.claimed", KILL)?;
    for pid in qemu::host::processes_of(&home.data)? {
        signal(pid, Signal::CONT)?;
    }

    request.answer()?.success()?;
    assert_ne!(check_web(&cluster)?, HOME);
    let pid = cluster.vm(1, "web")?["pid"].clone();

    cluster.network()?.plug(HOME)?;
    wait_until_home_is_empty(&cluster, &["vms"])?;
    assert!(
        !home.was_reached(),
        "the old node was about to start the guest"
    );
    assert_eq!(cluster.vm(1, "web")?["pid"], pid);
    Ok(())
}

#[test]
fn an_evicted_vm_can_be_forked_moved_and_booted() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?.with_single_copies()?;
    let _bucket = suspend_into_store(&cluster)?;
    fp(&cluster, "prune")?;
    wait_until_home_is_empty(&cluster, &["vms", "bases", "streams", "layers"])?;
    fp(&cluster, "logs web")?;

    fp(&cluster, "fork web --name child")?;
    assert_eq!(
        shell(&cluster, 1, "child", "cat /dev/word")?.trim(),
        "memory"
    );
    fp(&cluster, "vm rm --force child")?;

    fp(&cluster, "vm suspend web")?;
    buckets::sync(&cluster)?;
    for line in [
        "prune",
        "vm move web",
        "vm stop --force web",
        "vm start web",
    ] {
        fp(&cluster, line)?;
    }
    ready(&cluster, 1, "web")?;
    assert_eq!(
        shell(&cluster, 1, "web", "test ! -e /dev/word && cat /word")?.trim(),
        "disk"
    );
    Ok(())
}

#[test]
fn a_vm_of_a_removed_node_goes_back_to_its_suspension() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    let _bucket = suspend_into_store(&cluster)?;
    shell(&cluster, 1, "web", "rm /dev/word /word")?;

    let removed = cluster.node(1).json(&["node", "rm", "node3", "--force"])?;
    assert_eq!(removed["rolledBackVms"][0], "web");
    cluster.node_mut(HOME).wait_end()?;
    assert!(cluster.processes()?.is_empty());
    assert_ne!(check_web(&cluster)?, HOME);
    Ok(())
}

/// Runs a line of Python with E2B's client, and returns its output.
fn e2b(gateways: &Gateways, line: &str) -> anyhow::Result<String> {
    let script = format!("import support; support.use_new_key(); from e2b import Sandbox; {line}");
    let output = gateways.python(&["-c", &script]).output()?;
    ensure!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[test]
fn a_client_connects_to_a_paused_sandbox_whose_node_has_just_died() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    gateways.addresses.truncate(HOME - 1);
    let cluster = &gateways.cluster;
    cluster.import("tiny", "")?;
    fp(cluster, "node cordon node1")?;
    fp(cluster, "node cordon node2")?;

    let create = "box = Sandbox.create('tiny'); box.files.write('/dev/word', 'oink', user='root')";
    let id = e2b(
        &gateways,
        &format!("{create}; box.pause(); print(box.sandbox_id)"),
    )?;
    fp(cluster, "node uncordon node2")?;
    let vms = cluster.node(1).json(&["vm", "ls"])?;
    let mut vms = vms["items"].as_array().into_iter().flatten();
    let paused = vms
        .find(|vm| vm["state"] == "suspended")
        .context("no paused VM")?;
    let snapshot = paused["snapshot"].as_str().context("no snapshot")?;
    wait_for("a second copy", TIMEOUT, || {
        Ok(
            cluster.node(1).json(&["snapshot", "show", snapshot])?["nodes"]
                .get(1)
                .map(drop),
        )
    })?;

    let pid = cluster.node(HOME).pid().context("no agent")?;
    let read = format!("print(Sandbox.connect('{id}').files.read('/dev/word', user='root'))");
    assert_eq!(
        e2b(&gateways, &format!("import os; os.kill({pid}, 9); {read}"))?,
        "oink"
    );
    Ok(())
}
