//! The most common operations in one test: boot, fork a running guest, reset, suspend, resume, and continue after the
//! agent was killed. `deploy/test.sh --kvm` runs this test under KVM, on a host with Debian's kernel.

use std::{collections::BTreeSet, fs};

use anyhow::{Context as _, ensure};
use harness::{
    cluster::Cluster,
    guests::{boot, clock_offset, shell},
};

/// Maximum difference between the clocks of guest and host, in seconds.
const CLOCK: f64 = 0.05;

/// Names the accelerator that the test expects guests to use: `kvm` or `tcg`. By default this is not checked.
const ACCELERATOR: &str = "FP_TEST_ACCELERATOR";

/// Checks a guest's hostname, a note on its disk, a note in its memory, and its clock.
fn is_as_it_should(cluster: &Cluster, vm: &str, note: &str) -> anyhow::Result<()> {
    let said = shell(cluster, 1, vm, "hostname; cat /root/note /run/note")?;
    ensure!(
        said == format!("{vm}\n{note}\n{note}\n"),
        "{vm} printed {said:?}"
    );
    clock_offset(cluster, 1, vm, CLOCK)
        .map(drop)
        .with_context(|| format!("after {note:?}"))
}

fn write(cluster: &Cluster, vm: &str, note: &str) -> anyhow::Result<()> {
    shell(
        cluster,
        1,
        vm,
        &format!("echo {note} | tee /root/note > /run/note"),
    )
    .map(drop)
}

fn lives(machine: &str, cpus: &str) -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(1)?;
    let fp = |cluster: &Cluster, words: &[&str]| cluster.node(1).fp(words)?.success();
    boot(
        &cluster,
        1,
        &[("vm", &["--cpus", cpus, "--machine", machine])],
    )?;
    write(&cluster, "vm", "first")?;
    is_as_it_should(&cluster, "vm", "first")?;

    for fork in ["a", "b", "c"] {
        fp(&cluster, &["fork", "vm", "--name", fork])?;
    }
    fp(&cluster, &["fork", "a", "--name", "of-a"])?;
    for vm in ["vm", "a", "b", "c", "of-a"] {
        is_as_it_should(&cluster, vm, "first")?;
        ensure!(shell(&cluster, 1, vm, "nproc")?.trim() == cpus, "{vm}");
    }

    fp(&cluster, &["snapshot", "create", "vm", "warm"])?;
    if let Ok(wanted) = std::env::var(ACCELERATOR) {
        let pid = &cluster.vm(1, "vm")?["pid"];
        let line = fs::read_to_string(format!("/proc/{pid}/cmdline"))?;
        let has = line.split('\0').any(|word| word.starts_with(&wanted));
        ensure!(has, "{wanted}: {line:?}");
    }
    write(&cluster, "vm", "second")?;
    fp(&cluster, &["vm", "reset", "vm", "--to", "vm@warm"])?;
    is_as_it_should(&cluster, "vm", "first")?;

    write(&cluster, "a", "third")?;
    fp(&cluster, &["vm", "suspend", "a"])?;
    fp(&cluster, &["vm", "resume", "a"])?;
    is_as_it_should(&cluster, "a", "third")?;

    let agent = cluster.node_mut(1);
    agent.kill()?;
    agent.start()?;
    agent.wait_answers()?;
    is_as_it_should(&cluster, "b", "first")?;
    fp(&cluster, &["fork", "b", "--name", "of-b"])?;
    is_as_it_should(&cluster, "of-b", "first")
}

#[test]
fn a_microvm_with_one_processor_lives() -> anyhow::Result<()> {
    lives("microvm", "1")
}

#[test]
fn a_microvm_with_two_processors_lives() -> anyhow::Result<()> {
    lives("microvm", "2")
}

#[test]
fn a_q35_with_two_processors_lives() -> anyhow::Result<()> {
    lives("q35", "2")
}

/// The product's main job. Without `--cpu-model`, a guest under KVM has the model `host`.
fn forks_a_busy_guest_onto_three_nodes(options: &[&str]) -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?;
    cluster.import("guest", "fp.churn=32 fp.churn-disk")?;
    boot(&cluster, 1, &[("vm", options)])?;
    write(&cluster, "vm", "first")?;

    // The first capture of a guest copies nothing, so the fork is the second.
    let follower = cluster.node(cluster.leader()? % 3 + 1);
    follower
        .fp(&["snapshot", "create", "vm", "first"])?
        .success()?;
    follower
        .fp(&["fork", "vm", "-n", "3", "--spread"])?
        .success()?;

    let mut nodes = BTreeSet::new();
    for fork in ["vm-1", "vm-2", "vm-3"] {
        nodes.insert(cluster.vm(1, fork)?["node"].to_string());

        // Each of the two writers ends at the first page or block that is wrong.
        let script = "sleep 1; [ $(pidof fptest | wc -w) = 2 ] && killall fptest && hostname && cat /root/note /run/note";
        assert_eq!(
            shell(&cluster, 1, fork, script)?,
            format!("{fork}\nfirst\nfirst\n")
        );
    }
    assert_eq!(nodes.len(), 3, "{nodes:?}");
    shell(&cluster, 1, "vm", "pidof fptest").map(drop)
}

#[test]
fn three_nodes_fork_a_busy_guest_with_the_default_cpu() -> anyhow::Result<()> {
    forks_a_busy_guest_onto_three_nodes(&[])
}

#[test]
fn three_nodes_fork_a_busy_guest_with_the_portable_cpu() -> anyhow::Result<()> {
    forks_a_busy_guest_onto_three_nodes(&["--cpu-model", "portable"])
}
