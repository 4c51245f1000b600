//! Resetting a VM to a snapshot, and suspending a VM to disk.

use std::{fs, thread, time::Duration};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, is_alive, signal},
    lineage::{fork, histories},
    wait_for,
};
use rustix::process::Signal;
use serde_json::Value;
use test_guest::history::common_prefix;

fn create(cluster: &Cluster, name: &str, args: &[&str]) -> anyhow::Result<()> {
    cluster
        .node(1)
        .fp(&[
            &["vm", "create", name, "--image", "minimal", "--wait"],
            args,
        ]
        .concat())?
        .success()?;
    cluster.wait_pulses(name, 3)
}

fn pid(vm: &Value) -> anyhow::Result<u32> {
    Ok(vm["pid"].as_u64().context("no pid")? as u32)
}

/// Starts nodes that keep no ready forks, so that leftovers can be counted.
fn cluster(nodes: usize, more: &[&str]) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(nodes)?.with_single_copies()?;
    for number in 1..=nodes {
        let node = cluster.node_mut(number);
        node.set_options(&[&["--ready-forks", "0"], more].concat());
        node.terminate()?;
        node.start()?;
        node.wait_answers()?;
    }
    cluster.wait_online(nodes)?;
    cluster.import_minimal("fp.pulse")?;
    Ok(cluster)
}

/// Waits until a node holds exactly `count` disk layers.
fn wait_layers(cluster: &Cluster, node: usize, count: usize) -> anyhow::Result<()> {
    let folder = cluster.node(node).data.join("layers");
    let layers = || Ok::<_, anyhow::Error>(fs::read_dir(&folder)?.count());
    wait_for(&format!("exactly {count} disk layers"), 2 * TIMEOUT, || {
        Ok((layers()? == count).then_some(()))
    })
    .with_context(|| format!("there are {:?}", layers()))
}

#[test]
fn a_vm_is_reset_to_a_snapshot() -> anyhow::Result<()> {
    let cluster = cluster(3, &[])?;
    create(&cluster, "a", &["--node", "node2"])?;
    let node = cluster.node(3);
    node.fp(&["snapshot", "create", "a", "s"])?.success()?;
    cluster.wait_pulses("a", 3)?;
    // This fork is made after the snapshot, so it shares more history with the VM than the snapshot does.
    fork(&cluster, 3, &["a", "--name", "sibling"])?;
    fork(&cluster, 3, &["@s", "--name", "witness"])?;
    cluster.wait_pulses("a", 2)?;
    let before = cluster.vm(1, "a")?;

    let reset = node.json(&["vm", "reset", "a", "--to", "a@s"])?;
    assert_eq!(reset["vm"]["state"], "running", "{reset}");
    assert!(reset["runningMs"].as_f64().is_some_and(|ms| ms > 0.0));
    let after = cluster.vm(1, "a")?;
    assert_eq!(
        (&after["id"], &after["node"]),
        (&before["id"], &before["node"])
    );
    assert_ne!(after["pid"], before["pid"]);
    wait_for("the old process to end", TIMEOUT, || {
        Ok((!is_alive(pid(&before)?)).then_some(()))
    })?;
    // After a reset the VM can be forked and captured. The snapshot stays.
    cluster.wait_pulses("a", 2)?;
    fork(&cluster, 1, &["a", "--name", "after"])?;
    node.fp(&["snapshot", "rm", "s"])?
        .refused(&["VM witness"])?;
    let tree = node.fp(&["tree", "@s"])?;
    assert!(tree.out.contains("a  running"), "{}", tree.out);
    for name in ["a", "sibling", "witness", "after"] {
        cluster.wait_pulses(name, 2)?;
    }
    let names = ["a", "sibling", "witness", "after"].map(str::to_owned);
    let all = histories(&cluster, &names)?;
    let shared = |i: usize, j: usize| common_prefix(&all[i], &all[j]);
    // The reset discarded all history after the snapshot.
    assert_eq!(shared(0, 1), shared(0, 2));
    assert_eq!(shared(1, 2), shared(0, 2));
    assert!(shared(0, 3) > shared(0, 2));

    // Reset a stopped VM and leave it paused.
    let reset = node.json(&["vm", "reset", "a", "--to", "@s", "--paused"])?;
    assert_eq!(reset["vm"]["state"], "paused", "{reset}");
    node.fp(&["vm", "resume", "a"])?.success()?;
    cluster.wait_pulses("a", 2)?;
    // Reset to a snapshot that has a ready fork.
    node.fp(&["snapshot", "warm", "s", "-n", "1"])?.success()?;
    wait_for("one fork to be ready", TIMEOUT, || {
        let shown = node.json(&["snapshot", "show", "s"])?;
        Ok((shown["ready"] == 1).then_some(()))
    })?;
    node.json(&["vm", "reset", "a", "--to", "s"])?;
    cluster.wait_pulses("a", 2)?;
    node.fp(&["snapshot", "warm", "s", "-n", "0"])?.success()?;
    // Two layers are left: one of the snapshot and the VM's own. All layers from before the resets are deleted.
    node.fp(&["vm", "rm", "--force", "sibling", "witness", "after"])?
        .success()?;
    wait_layers(&cluster, 2, 2)?;
    let histories = histories(&cluster, &names[..1])?;
    assert!(!histories[0].is_empty());

    create(&cluster, "elsewhere", &["--node", "node1"])?;
    node.fp(&["vm", "reset", "elsewhere", "--to", "s"])?
        .success()?;
    cluster.wait_pulses("elsewhere", 2)?;

    create(&cluster, "larger", &["--node", "node2", "--memory", "512M"])?;
    node.fp(&["vm", "reset", "larger", "--to", "s"])?
        .refused(&["another image, size or machine type"])?;
    node.fp(&["vm", "reset", "nothing", "--to", "s"])?
        .refused(&["nothing"])?;
    Ok(())
}

#[test]
fn a_suspended_vm_resumes_after_a_host_restart() -> anyhow::Result<()> {
    let boot = tempfile::NamedTempFile::new()?;
    fs::write(&boot, "first\n")?;
    let option = boot.path().display().to_string();
    let mut cluster = cluster(1, &["--host-boot-file", &option])?;
    create(&cluster, "a", &[])?;
    fork(&cluster, 1, &["a", "--name", "b"])?;
    cluster.wait_pulses("b", 2)?;
    for name in ["a", "b"] {
        let suspended = cluster.node(1).json(&["vm", "suspend", name])?;
        assert_eq!(suspended["state"], "suspended", "{suspended}");
        assert_eq!(suspended["pid"], 0);
    }
    assert_eq!(cluster.processes()?, Vec::<u32>::new());
    let node = cluster.node(1);
    node.fp(&["vm", "start", "a"])?.refused(&["resume it"])?;
    node.fp(&["fork", "a"])?.refused(&["suspended"])?;

    // Simulate a restart of the host.
    cluster.node_mut(1).kill()?;
    fs::write(&boot, "second\n")?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_vm(1, "a", "suspended")?;
    for name in ["a", "b"] {
        let resume = ["vm", "resume", name, "--request-id", name];
        let resumed = cluster.node(1).json(&resume)?;
        assert_eq!(cluster.vm(1, name)?["state"], "running");
        // A client repeats the request if the answer was lost.
        assert_eq!(cluster.node(1).json(&resume)?["pid"], resumed["pid"]);
        cluster.wait_pulses(name, 2)?;
    }
    // Suspend from the paused state.
    cluster.node(1).fp(&["vm", "pause", "b"])?.success()?;
    cluster.node(1).fp(&["vm", "suspend", "b"])?.success()?;
    cluster.node(1).fp(&["vm", "resume", "b"])?.success()?;
    cluster.wait_pulses("b", 2)?;
    let all = histories(&cluster, &["a".to_owned(), "b".to_owned()])?;
    assert!(common_prefix(&all[0], &all[1]) > 0);

    // A suspended VM can be stopped. The next start boots from disk.
    cluster.node(1).fp(&["vm", "start", "a"])?.success()?;
    cluster.wait_pulses("a", 2)?;
    cluster.node(1).fp(&["vm", "suspend", "a"])?.success()?;
    cluster.node(1).fp(&["vm", "stop", "a"])?.success()?;
    assert_eq!(cluster.vm(1, "a")?["state"], "stopped");
    cluster.node(1).fp(&["vm", "start", "a"])?.success()?;
    cluster.wait_pulses("a", 2)?;
    Ok(())
}

#[test]
fn drained_vms_resume_after_a_host_restart() -> anyhow::Result<()> {
    let boot = tempfile::NamedTempFile::new()?;
    fs::write(&boot, "first\n")?;
    let option = boot.path().display().to_string();
    let mut cluster = cluster(1, &["--host-boot-file", &option])?;
    create(&cluster, "a", &[])?;
    fork(&cluster, 1, &["a", "-n", "4", "--name", "b"])?;
    let node = cluster.node(1);
    node.fp(&["vm", "pause", "b-2"])?.success()?;
    node.fp(&["vm", "suspend", "b-3"])?.success()?;
    node.fp(&["vm", "stop", "--force", "b-4"])?.success()?;
    let drain = ["node", "drain", "node1", "--suspend", "--timeout", "1m"];
    // The only voter of a cluster is not drained without `--force`.
    node.fp(&drain)?.refused(&["1 of 1 voters", "--force"])?;
    let drained = node.fp(&[&drain[..], &["--force"]].concat())?;
    drained.success()?;
    assert!(drained.out.contains("ready to be restarted"), "{drained:?}");
    assert_eq!(node.json(&["node", "show", "node1"])?["state"], "drained");
    assert_eq!(cluster.processes()?, Vec::<u32>::new());
    for name in ["a", "b-1", "b-2", "b-3"] {
        assert_eq!(cluster.vm(1, name)?["state"], "suspended");
    }

    // A restart of the agent alone must not resume the VMs.
    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    thread::sleep(Duration::from_secs(2));
    assert_eq!(cluster.processes()?, Vec::<u32>::new());

    // Simulate a restart of the host.
    cluster.node_mut(1).kill()?;
    fs::write(&boot, "second\n")?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    for (name, state) in [
        ("a", "running"),
        ("b-1", "running"),
        ("b-2", "paused"),
        ("b-3", "suspended"),
        ("b-4", "stopped"),
    ] {
        cluster.wait_vm(1, name, state)?;
    }
    for name in ["a", "b-1"] {
        cluster.wait_pulses(name, 2)?;
    }
    histories(&cluster, &["a", "b-1"].map(str::to_owned))?;
    let shown = cluster.node(1).json(&["node", "show", "node1"])?;
    assert_eq!(
        (&shown["state"], &shown["drain"]),
        (&"online".into(), &Value::Null)
    );
    Ok(())
}

#[test]
fn a_failed_vm_cannot_be_suspended() -> anyhow::Result<()> {
    let cluster = cluster(1, &[])?;
    create(&cluster, "a", &[])?;

    let vm = cluster.vm(1, "a")?;
    signal(pid(&vm)?, Signal::KILL)?;
    cluster.wait_vm(1, "a", "failed")?;
    cluster
        .node(1)
        .fp(&["vm", "suspend", "a"])?
        .refused(&["not running"])?;
    Ok(())
}
