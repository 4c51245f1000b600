//! VMs of container images load a starter instead of booting.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    os::unix::fs::{FileExt as _, MetadataExt as _},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    guests::clock_within,
    soundness::record,
    starters::{base_of, fp, import_task, inside, nothing_is_left, starters},
    wait_for,
};

/// Prints five values that no two VMs may have in common.
const IDENTITY: &str = "cat /proc/sys/kernel/random/boot_id /etc/machine-id /sys/class/net/eth0/address; hostname; \
                        head -c 16 /dev/urandom | xxd -p";

fn has_metric(cluster: &Cluster, line: &str) -> anyhow::Result<()> {
    let node = cluster.node(1);
    let metrics = node.metrics(&node.data.join("certs/admin"))?;
    anyhow::ensure!(
        metrics.lines().any(|one| one == line),
        "no {line} in {metrics}"
    );
    Ok(())
}

#[test]
fn vms_of_one_starter_have_their_own_disks_and_identities() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    import_task(&cluster, "a")?;
    import_task(&cluster, "b")?;
    fp(&cluster, "vm create a --image a")?;
    fp(&cluster, "vm create b --image b --disk 40G --wait")?;
    cluster.wait_vm(1, "a", "running")?;

    let base = base_of(&cluster, "a")?.context("the VM has booted")?;
    assert_eq!(base_of(&cluster, "b")?.as_ref(), Some(&base));
    assert_eq!(starters(&cluster)?.len(), 1);

    let mut values = BTreeSet::new();
    for vm in ["a", "b"] {
        assert_eq!(inside(&cluster, vm, "cat /task")?, vm);
        values.extend(inside(&cluster, vm, IDENTITY)?.lines().map(str::to_owned));
    }
    assert_eq!(values.len(), 10, "{values:?}");
    let blocks: u64 = inside(&cluster, "b", "stat -f -c %b /")?.parse()?;
    assert!(blocks * 4096 > 38 << 30, "{blocks}");

    // The next start finds the VM's own data, the right time, and timers that run.
    inside(&cluster, "a", "echo changed >/task")?;
    fp(&cluster, "vm stop a")?;
    fp(&cluster, "vm start a")?;
    assert_eq!(inside(&cluster, "a", "sleep 0.1; cat /task")?, "changed");
    assert_eq!(base_of(&cluster, "a")?, Some(base));
    assert!(!values.contains(&inside(
        &cluster,
        "a",
        "cat /proc/sys/kernel/random/boot_id"
    )?));
    clock_within("a", 3.0, || Ok(inside(&cluster, "a", "date +%s")?.parse()?))?;

    fp(&cluster, "fork a --name copy")?;
    assert_eq!(inside(&cluster, "copy", "cat /task")?, "changed");

    for words in ["vm rm --force a b copy", "image rm a", "image rm b"] {
        fp(&cluster, words)?;
    }
    nothing_is_left(&cluster)
}

#[test]
fn owners_share_no_starter_and_a_node_can_do_without() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    import_task(&cluster, "a")?;
    fp(&cluster, "share image a --with ann")?;
    fp(&cluster, "vm create ours --image a --wait")?;
    let image = cluster.node(1).json(&["image", "show", "a"])?;
    let image = image["id"].as_str().context("no id")?;
    fp(
        &cluster,
        &format!("vm create hers --image {image} --owner ann --wait"),
    )?;

    let ours = base_of(&cluster, "ours")?.context("the VM has booted")?;
    assert_ne!(
        base_of(&cluster, "ann/hers")?.context("the VM has booted")?,
        ours
    );
    has_metric(&cluster, r#"fpagent_boots_total{method="starter"} 2"#)?;

    cluster.node_mut(1).restart_with(&["--starters", "off"])?;
    cluster.wait_online(1)?;
    fp(&cluster, "vm create cold --image a --wait")?;
    assert_eq!(base_of(&cluster, "cold")?, None);
    assert!(starters(&cluster)?.is_empty());
    has_metric(&cluster, r#"fpagent_boots_total{method="cold"} 1"#)?;

    // A VM keeps the base of a starter that is gone.
    fp(&cluster, "fork ours --name copy")?;
    assert_eq!(base_of(&cluster, "copy")?, Some(ours));
    assert_eq!(inside(&cluster, "copy", "cat /task")?, "a");
    Ok(())
}

#[test]
fn snapshots_of_different_images_share_the_starters_memory_on_every_node() -> anyhow::Result<()> {
    let cluster = Cluster::start(2)?;
    for name in ["a", "b"] {
        import_task(&cluster, name)?;
        fp(
            &cluster,
            &format!("vm create {name} --image {name} --node node1 --wait"),
        )?;
        fp(
            &cluster,
            &format!("snapshot create {name} {name} --replicas 1"),
        )?;
    }
    let base = base_of(&cluster, "a")?.context("the VM has booted")?;

    // The deletion lets the second node trim its files, before it needs other pages of the base.
    fp(&cluster, "fork @a --name far-a --node node2")?;
    fp(&cluster, "fork @a --name brief --node node2")?;
    let copy = base_of(&cluster, "far-a")?.context("the fork has another base")?;
    wait_for("the base to arrive", TIMEOUT, || {
        Ok((!copy.is_symlink()).then_some(()))
    })?;
    fp(&cluster, "vm rm --force brief a")?;
    fp(&cluster, "fork @b --name far-b --node node2")?;
    fp(&cluster, "vm move b --node node2")?;

    for (vm, task) in [("far-a", "a"), ("far-b", "b"), ("b", "b")] {
        assert_eq!(inside(&cluster, vm, "cat /task")?, task);
        assert_eq!(base_of(&cluster, vm)?.as_ref(), Some(&copy));
    }
    assert!(fs::read(&base)? == fs::read(&copy)?);

    // The common file does not join the lineages.
    let lineage = |vm| anyhow::Ok(record(&cluster, &cluster.vm(1, vm)?)?.lineage());
    assert_ne!(lineage("far-a")?, lineage("far-b")?);
    assert_eq!(lineage("b")?, lineage("far-b")?);
    assert_eq!([base.metadata()?.gid(), copy.metadata()?.gid()], [0, 0]);

    fp(&cluster, "snapshot export b b.fps")?;
    fp(&cluster, "snapshot import b.fps --name imported")?;
    fp(&cluster, "fork @imported --name from-archive")?;
    assert_eq!(inside(&cluster, "from-archive", "cat /task")?, "b");
    Ok(())
}

#[test]
fn a_starter_survives_a_restart_of_its_host_and_is_replaced_when_damaged() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    import_task(&cluster, "a")?;
    fp(&cluster, "vm create first --image a --wait")?;
    let base = base_of(&cluster, "first")?.context("the VM has booted")?;
    fp(&cluster, "vm rm --force first")?;

    // Without this list, all files count as unverified, as after a restart of the host.
    fs::remove_file(cluster.node(1).data.join("unverified.json"))?;
    cluster.node_mut(1).restart_with(&[])?;
    cluster.wait_online(1)?;
    fp(&cluster, "vm create second --image a --wait")?;
    fp(&cluster, "fork second --name copy")?;
    assert_eq!(base_of(&cluster, "copy")?.as_ref(), Some(&base));
    fp(&cluster, "vm rm --force second copy")?;

    File::options()
        .write(true)
        .open(&base)?
        .write_all_at(b"damage", 17 << 20)?;
    fp(&cluster, "vm create third --image a --wait")?;
    assert_ne!(
        base_of(&cluster, "third")?.context("the VM has booted")?,
        base
    );
    assert_eq!(inside(&cluster, "third", "cat /task")?, "a");
    has_metric(&cluster, r#"fpagent_starters_total{event="damaged"} 1"#)?;
    wait_for("the damaged base to be deleted", TIMEOUT, || {
        Ok((!base.exists()).then_some(()))
    })
}
