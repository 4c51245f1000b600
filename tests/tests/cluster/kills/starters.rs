//! Kills of the agent, and a full disk, while a starter is made or loaded.

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    failpoints,
    starters::{base_of, fp, import_task, inside, nothing_is_left, starters},
};
use os::failpoint::{FULL, KILL};

use super::node::{restart_with_failpoints, wait_killed};

/// The start of the names of these failpoints.
pub const PREFIX: &str = "starter.";

fn with_failpoint(name: &str, action: &str) -> anyhow::Result<Cluster> {
    let mut cluster = Cluster::start(1)?;
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(1)?;
    import_task(&cluster, "a")?;
    cluster.node(1).arm(name, action)?;
    Ok(cluster)
}

fn works_and_leaves_nothing(cluster: &Cluster) -> anyhow::Result<()> {
    assert_eq!(inside(cluster, "v", "cat /task")?, "a");
    fp(cluster, "vm rm --force v")?;
    fp(cluster, "image rm a")?;
    nothing_is_left(cluster)
}

#[test]
fn a_vm_starts_from_a_starter_after_a_kill_at_each_step() -> anyhow::Result<()> {
    for name in failpoints::all()?
        .iter()
        .filter(|name| name.starts_with(PREFIX))
    {
        let mut cluster = with_failpoint(name, KILL)?;
        fp(&cluster, "vm create v --image a")?;
        wait_killed(&mut cluster, 1, name)?;

        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
        // An agent reports a VM that it has adopted as running, even before its guest is ready.
        fp(&cluster, "vm wait v --for ready").context(name.clone())?;

        assert!(base_of(&cluster, "v")?.is_some(), "{name}");
        assert_eq!(starters(&cluster)?.len(), 1, "{name}");
        works_and_leaves_nothing(&cluster).context(name.clone())?;
    }
    Ok(())
}

#[test]
fn a_vm_boots_if_its_starter_cannot_be_made_or_loaded() -> anyhow::Result<()> {
    for name in ["starter.base-named", "starter.loading"] {
        let cluster = with_failpoint(name, FULL)?;
        fp(&cluster, "vm create v --image a --wait")?;
        assert_eq!(base_of(&cluster, "v")?, None, "{name}");

        let node = cluster.node(1);
        let metrics = node.metrics(&node.data.join("certs/admin"))?;
        assert!(
            metrics.contains(r#"fpagent_starters_total{event="failed"} 1"#),
            "{name}"
        );
        works_and_leaves_nothing(&cluster).context(name)?;
    }
    Ok(())
}
