//! Disk chains stay short even for deep forks, and layers are deleted after they were merged.

use std::collections::BTreeSet;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    pulse, wait_for,
};
use qemu::{machine::merge::INHERITED_LIMIT, record::VmRecord};
use serde_json::Value;

/// Reads the record in a VM's directory.
fn record(cluster: &Cluster, vm: &Value) -> anyhow::Result<VmRecord> {
    let id = vm["id"].as_str().context("no id")?;
    let path = cluster
        .data_of(&vm["node"])?
        .join("vms")
        .join(id)
        .join("vm.json");
    Ok(serde_json::from_slice(&std::fs::read(path)?)?)
}

fn fork(cluster: &Cluster, of: &str, name: &str) -> anyhow::Result<()> {
    cluster.node(1).fp(&["fork", of, "--name", name])?.success()
}

#[test]
fn a_fork_of_depth_32_has_a_short_chain() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.import("tiny", "fp.pulse")?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "d0", "--image", "tiny", "--wait"])?
        .success()?;
    cluster.wait_pulses("d0", 2)?;
    let mut lengths = Vec::new();
    for depth in 1..=32 {
        let (of, name) = (format!("d{}", depth - 1), format!("d{depth}"));
        fork(&cluster, &of, &name)?;
        lengths.push(record(&cluster, &cluster.vm(1, &name)?)?.layers.len());
        // Pause the parent: two processors cannot run 32 guests. Layers of paused VMs are merged, too.
        node.fp(&["vm", "pause", &of])?.success()?;
        cluster.wait_pulses(&name, 1)?;
        if depth == 16 {
            node.fp(&["snapshot", "create", &name, "middle"])?
                .success()?;
        }
    }
    eprintln!("layers of each child at its start: {lengths:?}");
    let longest = lengths.iter().max().context("none")?;
    // A chain may exceed the limit by the child's own layer, the layer that triggered the merge, and a few more when
    // the VM is forked before the merge is finished.
    assert!(*longest <= INHERITED_LIMIT + 6, "{lengths:?}");

    let vms: Vec<String> = (0..=32).map(|depth| format!("d{depth}")).collect();
    wait_for("all chains to be within the limit", TIMEOUT, || {
        for name in &vms {
            let record = record(&cluster, &cluster.vm(1, name)?)?;
            if record.layers.len() > INHERITED_LIMIT + 1 || record.merge.is_some() {
                return Ok(None);
            }
        }
        Ok(Some(()))
    })?;
    // A snapshot from before the merges can still be restored.
    node.fp(&["fork", "d16@middle", "--name", "again"])?
        .success()?;
    cluster.wait_pulses("again", 2)?;
    for name in ["again", "d8", "d32"] {
        let vm = cluster.vm(1, name)?;
        node.fp(&["vm", "stop", "--force", name])?.success()?;
        // `on_disk` fails if a record is lost, repeated or torn.
        let records = pulse::on_disk(cluster.data_of(&vm["node"])?, &vm)?;
        assert!(records.len() > 2, "{name}");
    }
    // The VM boots from a disk whose layers were merged.
    node.fp(&["vm", "start", "d32"])?.success()?;
    cluster.wait_vm(1, "d32", "running")?;

    for name in vms.iter().rev().map(String::as_str).chain(["again"]) {
        node.fp(&["vm", "rm", "--force", name])?.success()?;
    }
    node.fp(&["snapshot", "rm", "middle"])?.success()?;
    let layers = cluster.agents[0].data.join("layers");
    wait_for("all layers to be deleted", TIMEOUT, || {
        let left: BTreeSet<_> = std::fs::read_dir(&layers)?
            .filter_map(|entry| Some(entry.ok()?.file_name()))
            .collect();
        Ok(left.is_empty().then_some(()))
    })
}
