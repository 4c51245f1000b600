//! Firewalls that let connections through in one direction only.

use anyhow::ensure;
use harness::{
    cluster::{Cluster, TIMEOUT},
    network::address,
    wait_for,
};

/// Replaces the rules of a host. `hook` is `input` or `output`.
fn set_firewall(cluster: &Cluster, host: usize, hook: &str, rule: &str) -> anyhow::Result<()> {
    let rules = format!(
        "flush ruleset; table ip host {{ chain rules {{ type filter hook {hook} priority 0; {rule}; }}; }}"
    );
    let output = cluster
        .network()?
        .host(host)
        .command("nft")
        .arg(rules)
        .output()?;
    ensure!(output.status.success(), "{output:?}");
    Ok(())
}

/// A rule that drops all packets to the port of `node`, also those of open connections.
fn drop_calls_to(cluster: &Cluster, node: usize) -> String {
    let target = cluster.node(node).listen.replace(':', " tcp dport ");
    format!("ip daddr {target} drop")
}

fn wait_broken(cluster: &Cluster, through: usize, to: usize) -> anyhow::Result<()> {
    cluster
        .node(through)
        .wait_problem(&format!("cannot connect to node node{to}"))
}

fn repair(cluster: &Cluster, host: usize) -> anyhow::Result<()> {
    set_firewall(cluster, host, "input", "accept")?;
    cluster
        .agents
        .iter()
        .try_for_each(|agent| agent.wait_no_problem())
}

/// Starts three voters. The VM `v` has high availability and a snapshot from which it could be restored.
fn cluster_with_vm(choose: fn(usize) -> usize) -> anyhow::Result<(Cluster, usize)> {
    let cluster = Cluster::start_apart(3)?;
    cluster.wait_all_voters()?;
    cluster.import_minimal("")?;
    let host = choose(cluster.leader()?);
    let create = format!(
        "vm create v --image minimal --node node{host} --ha restore --snapshot-every 10s --replicas 3 --wait"
    );
    cluster
        .node(1)
        .fp(&Vec::from_iter(create.split(' ')))?
        .success()?;
    wait_for("a replicated snapshot", TIMEOUT, || {
        let snapshots = cluster.node(1).json(&["snapshot", "ls"])?;
        Ok(snapshots["items"][0]["nodes"].get(2).map(|_| ()))
    })?;
    Ok((cluster, host))
}

#[test]
fn a_leader_that_cannot_be_called_is_replaced_and_keeps_its_vm() -> anyhow::Result<()> {
    let (cluster, blocked) = cluster_with_vm(|leader| leader)?;
    let other = blocked % 3 + 1;
    let pid = cluster.vm(other, "v")?["pid"].clone();

    set_firewall(
        &cluster,
        blocked,
        "input",
        &drop_calls_to(&cluster, blocked),
    )?;
    wait_for("the old leader to be offline", TIMEOUT, || {
        let shown = cluster
            .node(other)
            .json(&["node", "show", &format!("node{blocked}")]);
        Ok(shown.ok().filter(|node| node["state"] == "offline"))
    })?;
    wait_broken(&cluster, other, blocked)?;
    cluster
        .node(other)
        .fp(&["node", "label", "node1", "works=yes"])?
        .success()?;

    repair(&cluster, blocked)?;
    assert_eq!(cluster.wait_vm(other, "v", "running")?["pid"], pid);
    Ok(())
}

#[test]
fn a_node_that_cannot_call_the_leader_is_named_and_keeps_its_vm() -> anyhow::Result<()> {
    let (cluster, blocked) = cluster_with_vm(|leader| leader % 3 + 1)?;
    let pid = cluster.vm(blocked, "v")?["pid"].clone();

    let others = [blocked % 3 + 1, (blocked + 1) % 3 + 1];
    let rules = others.map(|node| drop_calls_to(&cluster, node)).join("; ");
    set_firewall(&cluster, blocked, "output", &rules)?;
    for agent in &cluster.agents {
        agent.wait_problem(&format!("node{blocked} cannot connect"))?;
    }
    assert_eq!(cluster.node(blocked).json(&["status"])?["quorum"], false);
    // The VM of a dead node would be restored elsewhere in this time.
    std::thread::sleep(std::time::Duration::from_secs(7));

    repair(&cluster, blocked)?;
    assert_eq!(cluster.wait_vm(blocked, "v", "running")?["pid"], pid);
    Ok(())
}

#[test]
fn a_node_that_refuses_new_connections_of_one_peer_gets_no_work() -> anyhow::Result<()> {
    let cluster = Cluster::start_apart(3)?;
    cluster.wait_all_voters()?;
    cluster.import_minimal("")?;
    let leader = cluster.leader()?;
    let blocked = leader % 3 + 1;
    let name = format!("node{blocked}");
    let create = ["vm", "create", "v", "--image", "minimal", "--node", &name];

    let rule = format!(
        "ip saddr {} tcp flags == syn drop",
        address(blocked % 3 + 1)
    );
    set_firewall(&cluster, blocked, "input", &rule)?;
    wait_broken(&cluster, leader, blocked)?;
    cluster.node(leader).fp(&create)?.refused(&[&name])?;

    repair(&cluster, blocked)?;
    cluster.node(leader).fp(&create)?.success()
}
