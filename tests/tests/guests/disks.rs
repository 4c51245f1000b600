//! The disks of VMs.

use harness::{
    cluster::Cluster,
    guests::{boot, ready, shell},
};

/// Runs a command on node 2, which must succeed. The tests start their VM on node 1.
fn fp(cluster: &Cluster, line: &str) -> anyhow::Result<()> {
    let args: Vec<_> = line.split(' ').collect();
    cluster.node(2).fp(&args)?.success()
}

/// Runs a command on node 2, which must be refused with `words`.
fn refused(cluster: &Cluster, line: &str, words: &str) -> anyhow::Result<()> {
    let args: Vec<_> = line.split(' ').collect();
    cluster.node(2).fp(&args)?.refused(&[words])
}

/// Appends a word to a file on the disk of a VM.
fn write(cluster: &Cluster, vm: &str, word: &str) -> anyhow::Result<()> {
    shell(cluster, 2, vm, &format!("echo {word} >>/words")).map(drop)
}

/// Checks the sizes of a VM's disk and root file system, and the words of [`write`] on the disk.
fn check(cluster: &Cluster, vm: &str, gib: u64, words: &[&str]) -> anyhow::Result<()> {
    ready(cluster, 2, vm)?;
    assert_eq!(cluster.vm(2, vm)?["diskBytes"], gib << 30);
    let script = "sync; echo 3 >/proc/sys/vm/drop_caches; cat /sys/block/vda/size; \
                  df -m / | tail -n 1 | tr -s ' ' | cut -d ' ' -f 2; cat /words";
    let found = shell(cluster, 2, vm, script)?;
    let lines: Vec<_> = found.lines().collect();
    assert_eq!(lines[0].parse::<u64>()? * 512, gib << 30, "{vm}: {found}");
    assert!(lines[1].parse::<u64>()? > gib * 800, "{vm}: {found}");
    assert_eq!(&lines[2..], words, "{vm}");
    Ok(())
}

#[test]
fn a_committed_image_outlives_its_snapshot() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("v", &["--node", "node1", "--disk", "1G"])])?;
    for word in ["one", "two", "three"] {
        write(&cluster, "v", word)?;
        fp(&cluster, &format!("snapshot create v {word}"))?;
    }
    refused(&cluster, "image commit app v@four", "there is no")?;
    refused(&cluster, "image commit guest v@two", "guest")?;
    let commit = "image commit app v@two --request-id once";
    for line in [
        commit,
        "vm rm --force v",
        "snapshot rm three",
        "snapshot rm two",
        "snapshot rm one",
        "image rm guest",
        commit,
        "vm create w --image app --node node1 --wait",
    ] {
        fp(&cluster, line)?;
    }
    check(&cluster, "w", 1, &["one", "two"])
}

#[test]
fn a_disk_grows_and_keeps_its_data() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("v", &["--node", "node1", "--disk", "1G"])])?;
    write(&cluster, "v", "one")?;
    fp(&cluster, "vm pause v")?;
    refused(&cluster, "vm resize v --disk 2G", "resume it")?;
    // The second capture finds no writes, and leaves an unused overlay of the old size open in QEMU.
    fp(&cluster, "snapshot create v small")?;
    fp(&cluster, "snapshot create v unchanged")?;
    fp(&cluster, "vm resume v")?;
    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.wait_online(2)?;
    ready(&cluster, 2, "v")?;

    refused(&cluster, "vm resize v --disk 512M", "cannot shrink")?;
    fp(&cluster, "vm resize v --disk 2G")?;
    write(&cluster, "v", "two")?;
    fp(&cluster, "fork v")?;
    check(&cluster, "v-1", 2, &["one", "two"])?;
    fp(&cluster, "vm resize v --disk 2G")?;
    check(&cluster, "v", 2, &["one", "two"])?;

    fp(&cluster, "vm reset v --to small")?;
    check(&cluster, "v", 1, &["one"])?;
    for line in ["vm stop v --force", "vm resize v --disk 3G", "vm start v"] {
        fp(&cluster, line)?;
    }
    ready(&cluster, 2, "v")?;
    fp(&cluster, "vm move v --node node2")?;
    check(&cluster, "v", 3, &["one"])
}
