//! Kills of the agents on both ends, while a fork's data or a VM is sent to another node.

use std::fs;

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    copies::agree,
    lineage::histories,
    requests::Request,
    soundness::{continues, settled},
    wait_for,
};
use os::failpoint::KILL;

use super::{
    Trigger, failpoints_of,
    node::{restart_with_failpoints, wait_killed},
};

/// Starts three nodes, two of them with failpoints, and a guest on the first that writes records.
fn two_nodes_with_failpoints(vm: &str) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(3)?.with_single_copies()?;
    cluster.import_minimal("fp.pulse")?;
    for number in [1, 2] {
        restart_with_failpoints(cluster.node_mut(number))?;
    }
    cluster.wait_online(3)?;
    let create = [
        "vm", "create", vm, "--image", "minimal", "--node", "node1", "--wait",
    ];
    cluster.node(3).fp(&create)?.success()?;
    cluster.wait_pulses(vm, 3)?;
    Ok(cluster)
}

#[test]
fn a_transfer_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = two_nodes_with_failpoints("parent")?;
    for (trigger, killed) in [(Trigger::Fetch, 2), (Trigger::Give, 1)] {
        for name in failpoints_of(&[trigger])? {
            cluster.node(killed).arm(&name, KILL)?;
            let fork = ["fork", "parent", "--node", "node2", "--name", "far"];
            let request = Request::begin(&cluster, 3, &fork);
            wait_killed(&mut cluster, killed, &name)?;
            cluster.node_mut(killed).start()?;
            cluster.node_mut(killed).wait_answers()?;
            request
                .answer()?
                .success()
                .and_then(|()| continues(&cluster, "far"))
                .and_then(|()| continues(&cluster, "parent"))
                .and_then(|()| agree(&cluster))
                .with_context(|| format!("killed at {name}"))?;
            // Once the fork is deleted, none of its files may be left. So the next round fetches everything again.
            cluster
                .node(3)
                .fp(&["vm", "rm", "--force", "far"])?
                .success()?;
            let (bases, streams) = ("bases", "streams");
            wait_for("all fetched files to be deleted", TIMEOUT, || {
                let left = |folder| {
                    Ok::<_, anyhow::Error>(fs::read_dir(cluster.node(2).data.join(folder))?.count())
                };
                Ok((left(bases)? == 0 && left(streams)? == 0).then_some(()))
            })
            .with_context(|| format!("killed at {name}"))?;
        }
    }
    Ok(())
}

/// Returns the number of the VM's node.
fn node_of(cluster: &Cluster, vm: &str) -> anyhow::Result<usize> {
    let node = cluster.vm(3, vm)?["node"].clone();
    let name = node.as_str().context("no node")?;
    let number = name
        .strip_prefix("node")
        .and_then(|number| number.parse().ok());
    number.with_context(|| format!("{name} is not a node of this test"))
}

#[test]
fn a_move_with_a_kill_at_any_step_leaves_one_vm() -> anyhow::Result<()> {
    let mut cluster = two_nodes_with_failpoints("web")?;
    let triggers = [
        (Trigger::MoveFrom, None),
        (Trigger::MoveTo, None),
        (
            Trigger::MoveDisk,
            Some((&["stop", "web", "--force"][..], "start")),
        ),
        (
            Trigger::MoveSuspended,
            Some((&["suspend", "web"], "resume")),
        ),
    ];
    for (trigger, around) in triggers {
        for name in failpoints_of(&[trigger])? {
            move_and_kill(&mut cluster, trigger, &name, around)
                .with_context(|| format!("killed at {name}"))?;
        }
    }
    histories(&cluster, &["web".to_owned()]).map(drop)
}

/// Moves the VM `web` between the first two nodes, and kills an agent at the failpoint `name`. Then the VM must run on
/// one of them. `around` has the arguments of `fpagent vm` before the move, and the action after it.
fn move_and_kill(
    cluster: &mut Cluster,
    trigger: Trigger,
    name: &str,
    around: Option<(&[&str], &str)>,
) -> anyhow::Result<()> {
    if let Some((before, _)) = around {
        cluster.node(3).fp(&[&["vm"], before].concat())?.success()?;
    }
    let from = node_of(cluster, "web")?;
    let to = 3 - from;
    let killed = match trigger {
        Trigger::MoveFrom | Trigger::MoveDisk => from,
        _ => to,
    };
    cluster.node(killed).arm(name, KILL)?;
    let node = format!("node{to}");
    let request = Request::begin(cluster, 3, &["vm", "move", "web", "--node", &node]);
    if let Err(error) = wait_killed(cluster, killed, name) {
        return Err(error.context(format!("the move was answered {:?}", request.answer())));
    }
    cluster.node_mut(killed).start()?;
    cluster.node_mut(killed).wait_answers()?;
    let answer = request.answer()?;
    settled(cluster)?;
    // The VM must run on the node that the answer implies, and the other node must be cleaned up.
    let now = node_of(cluster, "web")?;
    println!("killed at {name}: the VM was on node{from} and is on node{now}");
    anyhow::ensure!(
        (answer.code == 0) == (now == to),
        "the VM is on node{now}, but the answer was {answer:?}"
    );
    if let Some((_, after)) = around {
        cluster.node(3).fp(&["vm", after, "web"])?.success()?;
    }
    continues(cluster, "web")?;
    cluster.wait_pulses("web", 2)?;
    let other = 3 - now;
    // The snapshot that a suspended VM was resumed from stays on its old node.
    let folders = match trigger {
        Trigger::MoveSuspended => &["vms"][..],
        _ => &["bases", "streams", "layers", "vms"],
    };
    let mut left = Vec::new();
    let cleaned = wait_for("the other node to be cleaned up", TIMEOUT, || {
        left.clear();
        for folder in folders {
            for entry in fs::read_dir(cluster.node(other).data.join(folder))? {
                left.push(entry?.path().display().to_string());
            }
        }
        Ok((left.is_empty() && cluster.processes()?.len() == 1).then_some(()))
    });
    cleaned.with_context(|| format!("{left:?} are left"))
}
