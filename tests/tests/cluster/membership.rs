//! Nodes that join and leave: which nodes vote, which are refused, and what happens to their VMs.

use std::{collections::BTreeMap, fs, path::Path};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, is_alive},
    processes::group,
    wait_for,
};
use serde_json::Value;

/// Returns all nodes by name, as one node lists them.
fn nodes(cluster: &Cluster, through: usize) -> anyhow::Result<BTreeMap<String, Value>> {
    let list = cluster.node(through).json(&["node", "ls"])?;
    let all = list["items"].as_array().context("no items")?;
    let name = |node: &Value| node["name"].as_str().unwrap_or_default().to_owned();
    Ok(all.iter().map(|node| (name(node), node.clone())).collect())
}

/// Waits until exactly these nodes vote, as one node sees it.
fn wait_voters(cluster: &Cluster, through: usize, voters: &[&str]) -> anyhow::Result<()> {
    let mut last = Vec::new();
    let found = wait_for(&format!("the voters to be {voters:?}"), TIMEOUT, || {
        let answer = cluster.node(through).fp(&["node", "ls", "-o", "json"])?;
        let Ok(list) = answer.json() else {
            return Ok(None);
        };
        let all = list["items"].as_array().context("no items")?;
        let voting = all.iter().filter(|node| node["role"] == "voter");
        let mut names: Vec<_> = voting.filter_map(|node| node["name"].as_str()).collect();
        names.sort_unstable();
        last = names.iter().map(|name| (*name).to_owned()).collect();
        Ok((names == voters).then_some(()))
    });
    found.with_context(|| format!("the voters are {last:?}"))
}

/// Waits until `count` nodes vote and one leads.
fn wait_count(cluster: &Cluster, through: usize, count: usize) -> anyhow::Result<()> {
    wait_for(&format!("{count} voters"), TIMEOUT, || {
        let Ok(nodes) = nodes(cluster, through) else {
            return Ok(None);
        };
        let voters = nodes.values().filter(|node| node["role"] == "voter");
        let leads = nodes.values().any(|node| node["leader"] == true);
        Ok((voters.count() == count && leads).then_some(()))
    })
}

/// Returns a node that is not in `not`.
fn other(cluster: &Cluster, not: &[usize]) -> anyhow::Result<usize> {
    (1..=cluster.agents.len())
        .find(|number| !not.contains(number))
        .context("no other node")
}

fn audited(cluster: &Cluster, number: usize, words: &str) -> bool {
    let log = fs::read_to_string(cluster.node(number).data.join("audit.log"));
    log.is_ok_and(|text| text.lines().any(|line| line.contains(words)))
}

#[test]
fn nodes_come_and_go() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    wait_voters(&cluster, 1, &["node1", "node2", "node3"])?;
    cluster.add_node(2, "node4")?;
    cluster.wait_online(4)?;
    wait_voters(&cluster, 4, &["node1", "node2", "node3"])?;
    cluster.add_node(3, "node5")?;
    wait_count(&cluster, 5, 5)?;

    // Remove a running node: its agent is told, logs the reason and ends.
    let leader = cluster.leader()?;
    let live = other(&cluster, &[leader])?;
    let name = cluster.node(live).name.clone();
    let through = other(&cluster, &[leader, live])?;
    let removed = cluster.node(through).json(&["node", "rm", &name])?;
    assert_eq!(removed["name"], name.as_str());
    let log = cluster.node_mut(live).wait_end()?;
    assert!(log.contains("was removed from the cluster"), "{log}");
    cluster
        .node(live)
        .refuses_to_run(&["was removed from its cluster", "new token"])?;
    wait_count(&cluster, through, 3)?;
    cluster.agents.remove(live - 1);

    // Remove a dead node: when it returns, the others refuse it and tell it why.
    let leader = cluster.leader()?;
    let dead = other(&cluster, &[leader])?;
    let name = cluster.node(dead).name.clone();
    cluster.node_mut(dead).kill()?;
    let through = other(&cluster, &[leader, dead])?;
    cluster
        .node(through)
        .fp(&["node", "rm", &name])?
        .success()?;
    wait_count(&cluster, through, 3)?;
    cluster.node_mut(dead).start()?;
    let log = cluster.node_mut(dead).wait_end()?;
    assert!(log.contains("was removed from the cluster"), "{log}");
    // The node learns of its removal from its own log or from a node that refuses it. Only a refusal is in an audit
    // log.
    let refused = (1..=4).any(|number| audited(&cluster, number, "was removed from the cluster"));
    let is_reported = log.contains(", as node ");
    assert!(
        refused || !is_reported,
        "no audit log has a line about the refused node"
    );
    cluster.node(dead).refuses_to_run(&["was removed"])?;
    cluster.agents.remove(dead - 1);

    // Remove the leader through itself.
    let leader = cluster.leader()?;
    let name = cluster.node(leader).name.clone();
    let removed = cluster.node(leader).json(&["node", "rm", &name])?;
    assert_eq!(removed["name"], name.as_str());
    let log = cluster.node_mut(leader).wait_end()?;
    assert!(log.contains("was removed from the cluster"), "{log}");
    cluster.agents.remove(leader - 1);
    wait_count(&cluster, 1, 1)?;

    // The only voter cannot be removed while no other node can take over. The last node can never be removed.
    let voter = cluster.leader()?;
    let learner = other(&cluster, &[voter])?;
    let names = [voter, learner].map(|number| cluster.node(number).name.clone());
    cluster.node_mut(learner).kill()?;
    wait_for("the learner to be reported offline", TIMEOUT, || {
        let nodes = nodes(&cluster, voter)?;
        Ok((nodes[&names[1]]["state"] == "offline").then_some(()))
    })?;
    let refused = cluster.node(voter).fp(&["node", "rm", &names[0]])?;
    refused.refused(&["no majority", &names[1], "away"])?;
    cluster.node_mut(learner).start()?;
    cluster.node_mut(learner).wait_answers()?;
    cluster
        .node(learner)
        .fp(&["node", "rm", &names[0]])?
        .success()?;
    cluster.node_mut(voter).wait_end()?;
    wait_voters(&cluster, learner, &[&names[1]])?;
    let last = cluster.node(learner).fp(&["node", "rm", &names[1]])?;
    last.refused(&[])?;
    Ok(())
}

#[test]
fn voters_are_spread_over_zones_and_replaced_when_offline() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(4)?;
    for number in 1..=4 {
        let agent = cluster.node_mut(number);
        agent.set_options(&["--voter-away", "3s"]);
        agent.terminate()?;
        agent.start()?;
        agent.wait_answers()?;
    }
    cluster.wait_online(4)?;
    let leader = cluster.leader()?;
    // The leader and another node share a zone.
    let rest: Vec<usize> = (1..=4).filter(|number| *number != leader).collect();
    let [same, second, third] = rest[..] else {
        anyhow::bail!("{rest:?}")
    };
    for (number, zone) in [(leader, "a"), (same, "a"), (second, "b"), (third, "c")] {
        let name = cluster.node(number).name.clone();
        let label = format!("zone={zone}");
        cluster
            .node(leader)
            .fp(&["node", "label", &name, &label])?
            .success()?;
    }
    let name = |number: usize| format!("node{number}");
    let sorted = |numbers: [usize; 3]| {
        let mut names = numbers.map(name);
        names.sort();
        names
    };
    let spread = sorted([leader, second, third]);
    let spread = spread.each_ref().map(String::as_str);
    wait_voters(&cluster, leader, &spread)?;
    // A zone is lost: another node votes in place of its voter until the zone is back.
    cluster.node_mut(third).kill()?;
    let without = sorted([leader, same, second]);
    wait_voters(&cluster, leader, &without.each_ref().map(String::as_str))?;
    cluster.node_mut(third).start()?;
    wait_voters(&cluster, leader, &spread)
}

#[test]
fn a_node_is_found_at_its_new_address() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?;
    // First move the learner, which waits until the leader finds it. Then move the leader, which the learner must find.
    for number in [2, 1] {
        let place = cluster.newcomer("place")?.listen;
        let agent = cluster.node_mut(number);
        agent.restart_with(&["--listen", &place])?;
        let name = agent.name.clone();
        wait_for("the node to be online at its new address", TIMEOUT, || {
            let Ok(nodes) = nodes(&cluster, 3 - number) else {
                return Ok(None);
            };
            let node = &nodes[&name];
            Ok((node["address"] == place.as_str() && node["state"] == "online").then_some(()))
        })?;
        // The node keeps its address without the option.
        cluster.node_mut(number).restart_with(&[])?;
        cluster.wait_online(2)?;
        let nodes = nodes(&cluster, 1)?;
        assert_eq!(nodes[&name]["address"], place.as_str());
    }
    Ok(())
}

#[test]
fn a_newcomer_that_never_starts_is_removed() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    cluster
        .node_mut(1)
        .restart_with(&["--first-start-timeout", "1s"])?;
    cluster.wait_online(1)?;

    // Simulate a join whose answer was lost. A second join with the same token and name gets a new node id and replaces
    // the first.
    let token = cluster.token(1, "5m")?;
    let mut first = cluster.newcomer("first")?;
    first.name = "late".to_owned();
    Cluster::join(&first, &token)?.success()?;
    let mut again = cluster.newcomer("again")?;
    again.name = "late".to_owned();
    Cluster::join(&again, &token)?.success()?;
    let known = nodes(&cluster, 1)?;
    assert_eq!(
        (&known["late"]["id"], known.len()),
        (&Value::from(3), 2),
        "{known:?}"
    );
    first.start()?;
    let log = first.wait_end()?;
    assert!(log.contains("was removed from the cluster"), "{log}");
    again.start()?;
    again.wait_answers()?;
    cluster.agents.push(again);
    cluster.wait_online(2)?;
    // The node has started, so its token is used up.
    let thief = cluster.newcomer("thief")?;
    assert_ne!(Cluster::join(&thief, &token)?.code, 0);

    // The newcomer is removed when its token has expired.
    let token = cluster.token(1, "10s")?;
    let never = cluster.newcomer("never")?;
    Cluster::join(&never, &token)?.success()?;
    assert!(nodes(&cluster, 1)?.contains_key("never"));
    wait_for("the newcomer to be removed", TIMEOUT, || {
        Ok((!nodes(&cluster, 1)?.contains_key("never")).then_some(()))
    })?;
    wait_voters(&cluster, 1, &["node1"])
}

#[test]
fn a_node_that_lost_its_disk_joins_as_a_new_node() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    let lost = 3;
    cluster.node_mut(lost).kill()?;
    let mut old = cluster.agents.remove(lost - 1);
    let backup = old.data.with_file_name("backup");
    fs::rename(&old.data, &backup)?;
    // The agent refuses to start with a missing directory, an empty one, and one without its log.
    let empty = ["holds no node", "lost its disk"];
    old.refuses_to_run(&empty)?;
    fs::create_dir(&old.data)?;
    old.refuses_to_run(&empty)?;
    fs::remove_dir(&old.data)?;
    old.data.clone_from(&backup);
    let (log, kept) = (backup.join("raft"), backup.join("kept"));
    fs::rename(&log, &kept)?;
    let no_log = ["no log", "has been a member"];
    old.refuses_to_run(&no_log)?;
    if log.exists() {
        fs::remove_dir_all(&log)?;
    }
    fs::create_dir(&log)?;
    old.refuses_to_run(&no_log)?;
    fs::remove_dir_all(&log)?;
    fs::rename(&kept, &log)?;

    cluster
        .node(1)
        .fp(&["node", "rm", "node3", "--force"])?
        .success()?;
    let new = cluster.add_node(2, "node3")?;
    cluster.wait_online(3)?;
    assert_eq!(nodes(&cluster, new)?["node3"]["id"], 4);
    wait_voters(&cluster, new, &["node1", "node2", "node3"])?;
    old.start()?;
    let log = old.wait_end()?;
    assert!(log.contains("was removed from the cluster"), "{log}");
    wait_voters(&cluster, 1, &["node1", "node2", "node3"])
}

#[test]
fn removing_a_node_by_force_ends_and_reports_its_vms() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?.with_single_copies()?;
    cluster.import_minimal("")?;
    let create = [
        "vm", "create", "web", "--image", "minimal", "--node", "node2", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    cluster
        .node(1)
        .fp(&["snapshot", "create", "web", "gold"])?
        .success()?;
    let processes = cluster.processes()?;
    assert!(!processes.is_empty());
    let mut groups = Vec::new();
    for pid in &processes {
        let group = group(*pid)?.context("no cgroup v2")?;
        groups.extend(group.parent().map(Path::to_owned));
    }
    groups.retain(|group| group.to_string_lossy().contains("/fpagent-"));
    assert!(!groups.is_empty(), "no VM had its own cgroup");
    let refused = cluster.node(1).fp(&["node", "rm", "node2"])?;
    refused.refused(&["VM web", "snapshot gold", "--force"])?;
    let removed = cluster.node(1).json(&["node", "rm", "node2", "--force"])?;
    assert_eq!(removed["vms"], serde_json::json!(["web"]));
    assert_eq!(removed["snapshots"], serde_json::json!(["gold"]));
    cluster.node_mut(2).wait_end()?;
    let gone = || processes.iter().all(|pid| !is_alive(*pid));
    wait_for("the VMs' processes to end", TIMEOUT, || {
        Ok(gone().then_some(()))
    })?;
    let left = groups.iter().find(|group| group.exists());
    assert_eq!(left, None, "a cgroup is left");
    let shown = cluster.node(1).fp(&["vm", "show", "web"])?;
    shown.refused(&["it was lost when node node2 was removed"])?;
    let gold = cluster.node(1).json(&["snapshot", "show", "gold"])?;
    assert!(gold.to_string().contains("node2 was removed"), "{gold}");
    // The name can be used again.
    let create = ["vm", "create", "web", "--image", "minimal", "--wait"];
    cluster.node(1).fp(&create)?.success()
}
