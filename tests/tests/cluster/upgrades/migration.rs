//! Starts today's agents on the state of a cluster that is too old to be upgraded host by host.

use std::{fs, sync::Arc};

use anyhow::Context as _;
use domain::{ClusterId, State};
use harness::{
    cluster::{Cluster, TIMEOUT, free_port},
    fpagent, wait_for,
};
use trust::identity::DataDir;

use super::{pids, same_state};

/// The feature that the old state lacks.
const MISSING: &str = "returning-nodes";

/// Takes [`MISSING`] from a state, and adds a lost node that holds this feature back.
fn make_older(state: &mut State) -> anyhow::Result<()> {
    let mut capacity = state.nodes[&1].capacity.clone().context("no capacity")?;
    capacity.features.remove(MISSING);
    let mut lost = domain::Node::new(4, "lost", &format!("127.0.0.1:{}", free_port()?), 0);
    lost.capacity = Some(capacity);

    state.features.remove(MISSING);
    state.nodes.insert(4, Arc::new(lost));
    state.next_node = 5;
    Ok(())
}

/// Gives the stopped agents a log that begins with an old state.
fn replace_log(cluster: &Cluster) -> anyhow::Result<()> {
    let recover = |number: usize, args: &[&str]| {
        let data = cluster.node(number).data.display().to_string();
        let command = [&["recover", "--yes", "--data-dir", &data], args].concat();
        fpagent::run(None, &command)?.success()
    };
    recover(1, &[])?;

    let data = DataDir::new(&cluster.node(1).data);
    let identity = data.identity()?.context("no identity")?;
    let log = data.raft(&identity);
    let incarnation = ClusterId(identity.incarnation.0);
    let stored = raft::node::inspect(&log, identity.node, incarnation)?;
    let mut state = State::clone(&stored.app);
    make_older(&mut state)?;
    fs::remove_dir_all(&log)?;
    raft::node::begin(&log, identity.node, incarnation, stored.last, &state)?;

    let follow = ["--follow", &identity.incarnation.to_string()];
    recover(2, &follow)?;
    recover(3, &follow)
}

#[test]
fn an_old_state_is_migrated_despite_a_lost_node() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_minimal(3)?;
    let create = [
        "vm", "create", "kept", "--image", "minimal", "--node", "node2", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    let before = pids(&cluster)?;

    for agent in &mut cluster.agents {
        agent.terminate()?;
    }
    replace_log(&cluster)?;
    for agent in &mut cluster.agents {
        agent.start()?;
    }
    wait_for("three voters that are online", TIMEOUT, || {
        let nodes = cluster.node(1).json(&["node", "ls"]).unwrap_or_default();
        let nodes = nodes["items"].as_array().into_iter().flatten();
        let voters = nodes.filter(|node| node["role"] == "voter" && node["state"] == "online");
        Ok((voters.count() == 3).then_some(()))
    })?;

    let status = same_state(&cluster)?;
    let features = status["features"].as_array().context("no features")?;
    assert!(features.contains(&MISSING.into()), "{features:?}");
    assert_eq!(pids(&cluster)?, before);
    let fork = ["fork", "kept", "--name", "child"];
    cluster.node(3).fp(&fork)?.success()?;

    let remove = ["node", "rm", "lost", "--force"];
    cluster.node(1).fp(&remove)?.success()?;
    cluster.wait_settled()
}
