//! VMs that are restored on another host when their host is lost: soon, and never with two instances running.
//!
//! `FP_HA_ROUNDS` sets how often a host is lost (default 3), `FP_SEED` the random numbers.

use std::{
    fs, thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    processes,
    random::{Random, seed, setting},
    wait_for,
    witness::Witness,
};
use helpers::fence::GRANT_TTL;
use rustix::process::Signal;
use serde_json::Value;

/// Restores a VM only from the snapshots that the test takes.
const PROTECT: [&str; 7] = [
    "vm",
    "protect",
    "web",
    "--ha",
    "restore",
    "--snapshot-every",
    "off",
];

/// Starts three hosts, and a VM on the first that is restored elsewhere if its host is lost.
fn cluster() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start_apart(3)?;
    cluster.import_minimal("fp.pulse")?;
    let create = [
        "vm", "create", "web", "--image", "minimal", "--node", "node1", "--wait",
    ];
    cluster.node(2).fp(&create)?.success()?;
    cluster.node(2).fp(&PROTECT)?.success()?;
    wait_for("the node to protect the VM", TIMEOUT, || {
        Ok((show(&cluster, 2)?["ha"] == "restore").then_some(()))
    })?;
    Ok(cluster)
}

/// Takes a snapshot of the VM and waits until all three hosts hold a copy.
fn save(cluster: &Cluster, name: &str) -> anyhow::Result<()> {
    let create = [
        "snapshot",
        "create",
        "web",
        name,
        "--wait",
        "--replicas",
        "3",
    ];
    let made = cluster.node(1).json(&create)?;
    assert_eq!(made["safety"], "replicated", "{made}");
    Ok(())
}

fn show(cluster: &Cluster, through: usize) -> anyhow::Result<Value> {
    cluster.node(through).json(&["vm", "show", "web"])
}

/// Returns the number of the VM's node.
fn host(cluster: &Cluster, vm: &Value) -> anyhow::Result<usize> {
    let name = vm["node"].as_str().context("no node")?;
    let found = (1..=3).find(|number| cluster.node(*number).name == name);
    found.context("no such node")
}

/// What happens to the host's agent before the host is cut off.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Before {
    Nothing,
    AgentKilled,
    AgentStopped,
}

/// Cuts off the VM's host, waits for the VM on another host, and reconnects the old host.
fn round(cluster: &mut Cluster, random: &mut Random, number: u64) -> anyhow::Result<()> {
    let moment = format!("moment-{number}");
    save(cluster, &moment)?;
    thread::sleep(random.millis(0, 2_000));
    let vm = show(cluster, 1)?;
    let (from, id) = (host(cluster, &vm)?, vm["id"].as_str().context("no id")?);
    let others: Vec<usize> = (1..=3).filter(|other| *other != from).collect();
    let folders = (1..=3).map(|node| cluster.node(node).data.clone());
    let folders: Vec<_> = folders.collect();
    let before = match random.below(3) {
        0 => Before::Nothing,
        1 => Before::AgentKilled,
        _ => Before::AgentStopped,
    };
    let pid = cluster.node(from).pid().context("no agent")?;
    let witness = Witness::of(id, folders.clone());
    thread::sleep(random.millis(100, 1_000));
    let begun = Instant::now();
    match before {
        Before::Nothing => {}
        Before::AgentKilled => cluster.node_mut(from).kill()?,
        Before::AgentStopped => signal(pid, Signal::STOP)?,
    }
    thread::sleep(match before {
        Before::Nothing => Duration::ZERO,
        _ => random.millis(0, 1_000),
    });
    cluster.network()?.unplug(from)?;
    let cut = Instant::now();

    let restored = wait_for("the VM to run on another host", TIMEOUT, || {
        // There may be no leader.
        let shown = cluster
            .node(others[0])
            .fp(&["vm", "show", "web", "-o", "json"])?;
        let Ok(shown) = shown.json() else {
            return Ok(None);
        };
        let is_up = shown["state"] == "running" && shown["node"] != vm["node"];
        anyhow::ensure!(shown["state"] != "failed", "the VM failed: {shown}");
        Ok(is_up.then_some(shown))
    })?;
    let took = cut.elapsed();
    // Keep watching for a while, in case the old instance still runs.
    thread::sleep(Duration::from_secs(2));
    let seen = witness.end()?;
    let to = host(cluster, &restored)?;
    let there = seen
        .get(&folders[to - 1])
        .context("the VM wrote nothing on its new host")?;
    let here = seen
        .get(&folders[from - 1])
        .context("the VM wrote nothing on its old host")?;
    let apart = there.0.duration_since(here.1);
    println!(
        "round {number}: {before:?}, node{from} to node{to}: running {took:?} after the cut, \
         {:?} in total; pause {apart:?}",
        begun.elapsed()
    );
    let apart =
        apart.map_err(|by| anyhow::anyhow!("both instances ran: {here:?}, {there:?}, {by}"))?;
    assert!(!apart.is_zero());
    let lost = &restored["restored"];
    assert_eq!(lost["from"], vm["node"], "{restored}");
    assert!(
        lost["lostMs"].as_u64().is_some_and(|lost| lost < 60_000),
        "{lost}"
    );
    let log = fs::read_to_string(folders[from - 1].join("run/watchdog.log"))?;
    let lines = log.lines().count();
    assert!(
        lines < 100,
        "the watchdog logged {lines} lines, such as {:?}",
        log.lines().last()
    );

    cluster.network()?.plug(from)?;
    match before {
        Before::Nothing => {}
        Before::AgentKilled => {
            cluster.node_mut(from).start()?;
            cluster.node_mut(from).wait_answers()?;
        }
        Before::AgentStopped => signal(pid, Signal::CONT)?,
    }
    cluster.wait_online(3)?;
    // The old host deletes its instance and does not continue it.
    wait_for("the old host to delete its instance", TIMEOUT, || {
        let is_gone = !folders[from - 1].join("vms").join(id).exists();
        Ok(is_gone.then_some(()))
    })?;
    assert_eq!(cluster.processes()?.len(), 1);
    cluster.wait_vm(from, "web", "running")?;
    wait_for(
        "the snapshot to be deleted or in use by the VM",
        TIMEOUT,
        || {
            let deleted = cluster.node(1).fp(&["snapshot", "rm", &moment])?;
            // The restored VM may still use the snapshot.
            Ok((deleted.code == 0 || deleted.err.contains("web")).then_some(()))
        },
    )
}

#[test]
fn a_vm_of_a_lost_host_is_restored_once() -> anyhow::Result<()> {
    let seed = seed()?;
    println!("FP_SEED={seed}");
    let mut random = Random::new(seed);
    let mut cluster = cluster()?;
    for number in 1..=setting("FP_HA_ROUNDS")?.unwrap_or(3) {
        round(&mut cluster, &mut random, number)
            .with_context(|| format!("round {number} of FP_SEED={seed}"))?;
    }
    Ok(())
}

/// Returns the process of a host's watchdog.
fn watchdog(cluster: &Cluster, number: usize) -> anyhow::Result<Option<u32>> {
    let all = processes::of_folder(&cluster.node(number).data)?;
    let is_it = |pid: &u32| {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        line.ends_with(b"\0watchdog\0")
    };
    Ok(all.into_iter().find(is_it))
}

/// The returning agent may learn of the restore before it first hears from its watchdog. Its state then has no VM with
/// high availability on this node, and only the watchdog knows of the stopped instance.
#[test]
fn an_agent_that_first_learns_of_the_restore_still_ends_its_instance() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    save(&cluster, "moment")?;
    let vm = show(&cluster, 1)?;
    let id = vm["id"].as_str().context("no id")?;
    let old_folder = cluster.node(1).data.join("vms").join(id);
    let watchdog = watchdog(&cluster, 1)?.context("no watchdog")?;

    cluster.node_mut(1).kill()?;
    wait_for("the VM to run on another host", TIMEOUT, || {
        // There may be no leader.
        let shown = show(&cluster, 2).unwrap_or_default();
        Ok((shown["state"] == "running" && shown["node"] != "node1").then_some(()))
    })?;

    signal(watchdog, Signal::STOP)?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_vm(1, "web", "running")?;
    wait_for("the agent to give up on its watchdog", TIMEOUT, || {
        let log = cluster.node(1).log_text();
        Ok(log.contains("the watchdog does not answer").then_some(()))
    })?;
    signal(watchdog, Signal::CONT)?;

    wait_for("the old host to delete its instance", TIMEOUT, || {
        Ok((!old_folder.exists()).then_some(()))
    })?;
    assert_eq!(cluster.processes()?.len(), 1);
    Ok(())
}

/// A VM that has written nothing for this long is stalled. On a slow host, a running guest may pause for a second.
const STILL: Duration = Duration::from_secs(3);

/// Cuts a host off for longer than the lease. Returns how long the VM had written nothing at the end.
fn cut_off(cluster: &Cluster, number: usize, vm: &Value) -> anyhow::Result<Duration> {
    let id = vm["id"].as_str().context("no id")?;
    let folder = cluster.node(number).data.clone();
    let witness = Witness::of(id, vec![folder.clone()]);
    cluster.network()?.unplug(number)?;
    thread::sleep(GRANT_TTL + 2 * STILL);
    let last = witness
        .end()?
        .get(&folder)
        .context("the VM wrote nothing")?
        .1;
    let still = last.elapsed()?;
    cluster.network()?.plug(number)?;
    cluster.wait_online(3)?;
    Ok(still)
}

#[test]
fn an_isolated_vm_without_a_copy_pauses_and_continues() -> anyhow::Result<()> {
    let cluster = Cluster::start_apart(3)?;
    cluster.import_minimal("fp.pulse")?;
    // Use another node than the leader's, so that the cut does not cause an election.
    let create = [
        "vm", "create", "web", "--image", "minimal", "--node", "node3", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    let node = cluster.node(2);
    assert_eq!(node.json(&["vm", "show", "web"])?["ha"], "off");
    assert_eq!(watchdog(&cluster, 3)?, None);
    node.fp(&PROTECT)?.success()?;
    let vm = wait_for("the node to protect the VM", TIMEOUT, || {
        let vm = show(&cluster, 2)?;
        Ok((vm["ha"] == "restore").then_some(vm))
    })?;
    assert_eq!(vm["restorePoint"], "");

    // The agent replaces a watchdog that was killed.
    let first = watchdog(&cluster, 3)?.context("no watchdog")?;
    signal(first, Signal::KILL)?;
    wait_for("a new watchdog", TIMEOUT, || {
        let now = watchdog(&cluster, 3)?;
        Ok(now.filter(|now| *now != first))
    })?;
    // The agent tells the new watchdog about the VM at its next check.
    thread::sleep(Duration::from_secs(2));
    let still = cut_off(&cluster, 3, &vm)?;
    assert!(still > STILL, "the isolated VM ran on: {still:?}");
    cluster.wait_pulses("web", 3)?;
    let after = cluster.wait_vm(2, "web", "running")?;
    assert_eq!((&after["pid"], &after["node"]), (&vm["pid"], &vm["node"]));
    assert_eq!(after["restored"], Value::Null);

    // A move keeps the `--ha` setting. A fork does not inherit it.
    node.fp(&["vm", "move", "web", "--node", "node2"])?
        .success()?;
    let there = cluster.wait_vm(2, "web", "running")?;
    assert_eq!(
        (&there["node"], &there["ha"]),
        (&"node2".into(), &"restore".into())
    );
    assert!(watchdog(&cluster, 2)?.is_some());
    let forked = node.json(&["fork", "web", "--name", "child"])?;
    let child = node.json(&["vm", "show", "child"])?;
    assert_eq!(child["ha"], "off", "{forked}");
    node.fp(&["vm", "move", "web", "--node", "node3"])?
        .success()?;
    cluster.wait_vm(2, "web", "running")?;

    // An isolated VM without `--ha` runs on.
    node.fp(&["vm", "protect", "web", "--ha", "off"])?
        .success()?;
    wait_for("the watchdog to end", TIMEOUT, || {
        Ok(watchdog(&cluster, 3)?.is_none().then_some(()))
    })?;
    let still = cut_off(&cluster, 3, &vm)?;
    assert!(still < STILL, "the isolated VM was stopped: {still:?}");
    cluster.wait_pulses("web", 1)
}

#[test]
fn a_stopped_vm_continues_although_no_vm_has_high_availability_any_more() -> anyhow::Result<()> {
    let mut cluster = cluster()?;
    let log = cluster.node(1).data.join("run/watchdog.log");
    cluster.node_mut(1).kill()?;

    let unprotect = ["vm", "protect", "web", "--ha", "off"];
    wait_for("the setting to change", TIMEOUT, || {
        Ok((cluster.node(2).fp(&unprotect)?.code == 0).then_some(()))
    })?;
    // The leader's last confirmation must expire.
    thread::sleep(GRANT_TTL + Duration::from_secs(1));
    wait_for("the watchdog to stop the VM", TIMEOUT, || {
        Ok(fs::read_to_string(&log)?
            .contains("was stopped")
            .then_some(()))
    })?;

    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    cluster.wait_pulses("web", 3)
}
