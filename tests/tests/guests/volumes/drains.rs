//! Drains that move a volume, and agents that are killed at each step of its life.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    failpoints, fpagent, wait_for,
};
use os::failpoint::KILL;

use super::support::*;

const OF_CREATION: &str = "volume.folder-made";
const OF_DELETION: [&str; 2] = ["volume.stopped", "volume.deleted"];
/// All other failpoints of volumes are on the source of a move.
const OF_TARGET: [&str; 4] = [
    "volume.import-begun",
    "volume.imported",
    "volume.arrived",
    "volume.promoted",
];

/// Gives all agents but the first their failpoints.
fn with_failpoints(mut cluster: Cluster) -> anyhow::Result<Cluster> {
    for node in 2..=cluster.agents.len() {
        cluster
            .node_mut(node)
            .set_program(fpagent::with_failpoints());
        restart(&mut cluster, node)?;
    }
    Ok(cluster)
}

fn restart_when_killed(cluster: &mut Cluster, node: usize, step: &str) -> anyhow::Result<()> {
    wait_for(step, TIMEOUT, || {
        Ok(cluster.node_mut(node).has_ended()?.then_some(()))
    })?;
    assert!(
        cluster.node(node).was_reached(),
        "the agent ended before {step}"
    );
    restart(cluster, node)
}

#[test]
fn a_volume_in_use_moves_although_an_agent_is_killed_at_each_step() -> anyhow::Result<()> {
    let mut cluster = with_failpoints(Cluster::with_image(3)?)?;
    run(&cluster, "volume create work --node node2")?;
    boot(&cluster, "a", "--node node1")?;
    run(&cluster, "fork a --name b --node node1")?;
    run(&cluster, "node cordon node1")?;

    let fill = "cd /work; mkdir d; dd if=/dev/urandom of=d/data bs=1M count=2; ln d/data hard; ln -s d/data soft; chown 7:8 hard";
    let describe = "cd /work; md5sum hard soft; stat -c '%n %h %u %g %a %Y' d d/data";
    sh(&cluster, "a", fill)?;
    let before = sh(&cluster, "a", describe)?;
    lock(&cluster, "a")?;
    let counter = Counter::start(&cluster, "a")?;

    let mut steps = failpoints::all()?;
    steps.retain(|step| {
        step.starts_with("volume.") && step != OF_CREATION && !OF_DELETION.contains(&step.as_str())
    });
    for (step, (source, target)) in steps.iter().zip([(2, 3), (3, 2)].into_iter().cycle()) {
        let victim = if OF_TARGET.contains(&step.as_str()) {
            target
        } else {
            source
        };
        cluster.node(victim).arm(step, KILL)?;
        run(
            &cluster,
            &format!("node drain node{source} --force --no-wait"),
        )?;
        restart_when_killed(&mut cluster, victim, step)?;

        wait_on_node(&cluster, target).context(step.clone())?;
        wait_empty(&cluster, source).context(step.clone())?;
        counter.wait_progress(&cluster).context(step.clone())?;
        run(&cluster, &format!("node uncordon node{source}"))?;
    }

    counter.finish(&cluster)?;
    assert_eq!(sh(&cluster, "b", describe)?, before);
    assert_locked(&cluster, "b")?;
    hold(&cluster, "a", "echo locked | cat >&5").map(drop)
}

#[test]
fn a_drain_that_fails_or_is_ended_leaves_the_volume_usable() -> anyhow::Result<()> {
    let mut cluster = with_failpoints(Cluster::start(2)?)?;
    run(&cluster, "volume create work --node node2")?;
    upload(&cluster, "file", "first")?.success()?;

    run(&cluster, "node cordon node1")?;
    fp(&cluster, "node drain node2")?.refused(&["work", "node1"])?;

    // The original is frozen at this step, and the target has a complete copy.
    cluster.node(2).arm("volume.copied", KILL)?;
    run(&cluster, "node uncordon node1")?;
    cluster.node_mut(2).wait_end()?;
    kill_server(&cluster, 2)?;
    run(&cluster, "node uncordon node2")?;
    restart(&mut cluster, 2)?;

    upload(&cluster, "file", "second")?.success()?;
    wait_empty(&cluster, 1)?;

    run(&cluster, "node drain node2")?;
    run(&cluster, "node rm node2")?;
    assert_eq!(download(&cluster, "file")?, "second");
    Ok(())
}

#[test]
fn creation_and_deletion_survive_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut cluster = with_failpoints(Cluster::start(2)?)?;
    for step in OF_DELETION {
        // Like a client, a drain needs the volume's folder.
        run(&cluster, "volume create work --node node2")?;
        cluster.node(2).arm(OF_CREATION, KILL)?;
        run(&cluster, "node drain node2 --no-wait")?;
        cluster.node_mut(2).wait_end()?;
        run(&cluster, "node uncordon node2")?;
        restart_when_killed(&mut cluster, 2, OF_CREATION)?;
        upload(&cluster, "file", step)?.success()?;
        assert_eq!(download(&cluster, "file")?, step);

        cluster.node(2).arm(step, KILL)?;
        run(&cluster, "volume rm work")?;
        restart_when_killed(&mut cluster, 2, step)?;
        wait_empty(&cluster, 2)?;
    }
    Ok(())
}
