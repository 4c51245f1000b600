//! Kills while the cluster's certificate authority is replaced.

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    requests::Request,
    soundness::Acknowledged,
    wait_for,
};
use os::failpoint::KILL;

use super::{
    Trigger, failpoints_of,
    node::{Node, restart, restart_with_failpoints, wait_killed},
};

/// Waits until the new authority signs and the nodes `names` have certificates of it. Returns the authority's
/// fingerprint.
fn wait_renewed(cluster: &Cluster, through: usize, names: &[&str]) -> anyhow::Result<String> {
    wait_for(&format!("new certificates for {names:?}"), TIMEOUT, || {
        let shown = cluster.node(through).json(&["authority", "show"])?;
        let (signing, nodes) = (&shown["signing"]["fingerprint"], &shown["nodes"]);
        let is_renewed = |name: &&str| {
            let mut nodes = nodes.as_array().into_iter().flatten();
            nodes.any(|node| node["node"] == **name && node["certificate"] == *signing)
        };
        let is_done = shown["phase"] == "renewing" && names.iter().all(is_renewed);
        Ok(is_done.then(|| signing.as_str().unwrap_or_default().to_owned()))
    })
}

#[test]
fn an_authority_replacement_survives_a_kill_at_each_step() -> anyhow::Result<()> {
    let mut node = Node::start(&[])?;
    for name in failpoints_of(&[Trigger::Authority])? {
        let acknowledged = Acknowledged::now(&node.cluster)?;
        node.kill_at(&name, &["authority", "replace"])?
            .success()
            .with_context(|| format!("killed at {name}"))?;
        let new = wait_renewed(&node.cluster, 1, &["node1"]).with_context(|| name.clone())?;
        node.fp(&["authority", "finish", "--yes"])?;
        // The next start must find the finished state.
        node.cluster.node_mut(1).kill()?;
        restart(&mut node.cluster)?;
        let shown = node.cluster.node(1).json(&["authority", "show"])?;
        anyhow::ensure!(
            shown["phase"] == "finished" && shown["signing"]["fingerprint"] == new.as_str(),
            "killed at {name}: {shown}"
        );
        let certs = node.cluster.node(1).data.join("certs");
        anyhow::ensure!(
            !certs.join("next").exists(),
            "killed at {name}: certs/next is left"
        );
        node.check(&acknowledged)
            .with_context(|| format!("killed at {name}"))?;
    }
    Ok(())
}

#[test]
fn an_authority_whose_key_is_lost_is_replaced_again() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    restart_with_failpoints(cluster.node_mut(1))?;
    cluster.wait_online(3)?;
    for name in failpoints_of(&[Trigger::AuthorityOfOthers])? {
        cluster.node(1).arm(&name, KILL)?;
        let replacement = Request::begin(&cluster, 1, &["authority", "replace"]);
        wait_killed(&mut cluster, 1, &name)?;
        let lost = cluster.node(2).json(&["authority", "show"])?["other"]["fingerprint"].clone();
        cluster
            .node(2)
            .fp(&["authority", "finish", "--yes"])?
            .refused(&["does not sign yet"])?;
        cluster.node(2).fp(&["authority", "replace"])?.success()?;
        let new = wait_renewed(&cluster, 3, &["node2", "node3"])?;
        anyhow::ensure!(new != lost, "the lost authority {new} signs");
        // Node 1 still has the key of the lost authority, and must notice the new one.
        cluster.node_mut(1).start()?;
        cluster.node_mut(1).wait_answers()?;
        replacement.answer()?.success()?;
        wait_renewed(&cluster, 1, &["node1", "node2", "node3"])?;
        cluster
            .node(1)
            .fp(&["authority", "finish", "--yes"])?
            .success()?;
        cluster.wait_online(3)?;
    }
    Ok(())
}
