//! Hosts whose clocks jump. Cluster time is the median of the voters' clocks, so nothing expires or is deleted too
//! early.

use anyhow::{Context as _, ensure};
use harness::{
    clocks::{Leftovers, restart_with_clock, set},
    cluster::{Agent, Cluster, TIMEOUT},
    fpagent, wait_for,
};
use serde_json::Value;

/// Days that a clock jumps: longer than any lifetime in the cluster.
const DAYS: i64 = 800;

/// Starts three agents with clocks that the test can set.
fn cluster() -> anyhow::Result<(Leftovers, Cluster)> {
    let mut leftovers = Leftovers::default();
    let mut cluster = Cluster::with_image(3)?;
    for agent in &mut cluster.agents {
        restart_with_clock(agent, 0, &mut leftovers)?;
    }
    cluster.wait_online(3)?;
    Ok((leftovers, cluster))
}

/// Returns the result and the text of the clock check of `fpagent doctor`.
fn check(agent: &Agent) -> anyhow::Result<(String, String)> {
    let checks = agent.json(&["doctor"])?;
    let all = checks["items"].as_array().context("no checks")?;
    let clock = all.iter().find(|one| one["name"] == "clock");
    let clock = clock.with_context(|| format!("doctor has no clock check: {checks}"))?;
    let text = |field: &str| clock[field].as_str().unwrap_or_default().to_owned();
    Ok((text("result"), text("found")))
}

fn wait_check(agent: &Agent, words: &str) -> anyhow::Result<()> {
    wait_for(words, TIMEOUT, || {
        Ok(check(agent)?.1.contains(words).then_some(()))
    })
}

fn names(list: &Value, name: &str) -> Vec<String> {
    let all = list["items"].as_array().into_iter().flatten();
    all.filter_map(|one| one[name].as_str().map(str::to_owned))
        .collect()
}

#[test]
fn one_wrong_clock_expires_nothing_early() -> anyhow::Result<()> {
    let (_leftovers, cluster) = cluster()?;
    let create = [
        "vm", "create", "a", "--image", "tiny", "--node", "node2", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    let pid = cluster.vm(1, "a")?["pid"].clone();

    // A token must not expire early. A revoked certificate must stay known until it expires.
    let folder = cluster.folder().join("ann");
    let ann = folder.display().to_string();
    let create = ["cert", "create", "ann", "--role", "viewer", "--out", &ann];
    cluster.node(1).fp(&create)?.success()?;
    let as_ann = |node: usize| {
        let address = format!("https://{}", cluster.node(node).listen);
        let list = [
            "node",
            "ls",
            "--addr",
            &address,
            "--certs",
            &ann,
            "--timeout",
            "5s",
        ];
        fpagent::run(None, &list)
    };
    as_ann(1)?.success()?;
    cluster.node(1).fp(&["cert", "revoke", "ann"])?.success()?;
    let token = cluster.node(1).json(&["token", "create", "--ttl", "1h"])?;
    let token = token["id"].as_str().context("no token")?.to_owned();

    let leader = cluster.leader()?;
    let follower = leader % 3 + 1;
    let mut round = 0;
    for number in [leader, follower] {
        for days in [DAYS, -DAYS] {
            round += 1;
            let agent = cluster.node(number);
            set(agent, days)?;
            let way = if days > 0 { "ahead of" } else { "behind" };
            wait_check(agent, way)?;
            // The node refuses to sign certificates, because their dates would be wrong. It still creates tokens, which
            // also deletes expired objects: these must be judged by the cluster's time.
            let bob = cluster.folder().join("bob").display().to_string();
            let create = ["cert", "create", "bob", "--role", "viewer", "--out", &bob];
            let refused = agent.fp(&create)?;
            assert_ne!(refused.code, 0);
            assert!(refused.err.contains("clock"), "{refused:?}");
            let made = agent.json(&["token", "create", "--ttl", "10m"])?;
            let made = made["id"].as_str().context("no token")?.to_owned();
            let child = format!("child{round}");
            let fork = ["fork", "a", "--name", &child, "--timeout", "60s"];
            agent.fp(&fork)?.success()?;
            for node in 1..=3 {
                let tokens = names(&cluster.node(node).json(&["token", "ls"])?, "id");
                for token in [&token, &made] {
                    assert!(
                        tokens.contains(token),
                        "clock of node{number} {days:+} days off, tokens on node{node}: {tokens:?}"
                    );
                }
                let refused = as_ann(node)?;
                assert!(
                    refused.err.contains("revoked"),
                    "clock of node{number} {days:+} days off: {refused:?}"
                );
            }
            assert_eq!(cluster.vm(1, "a")?["pid"], pid, "the VM was restarted");
            cluster.wait_vm(1, &child, "running")?;
            assert!(cluster.is_online(3)?);
            set(agent, 0)?;
            wait_check(agent, "as the cluster's")?;
        }
    }
    Ok(())
}

#[test]
fn a_newcomer_avoids_a_node_with_a_wrong_clock() -> anyhow::Result<()> {
    let (_leftovers, cluster) = cluster()?;
    let number = cluster.leader()? % 3 + 1;
    let wrong = cluster.node(number);
    set(wrong, DAYS)?;
    wait_check(wrong, "ahead of")?;
    // The newcomer first tries the node that created the token.
    let token = cluster.token(number, "5m")?;
    Cluster::join(&cluster.newcomer("node4")?, &token)?.success()?;
    let nodes = names(&cluster.node(number).json(&["node", "ls"])?, "name");
    ensure!(nodes.contains(&"node4".to_owned()), "{nodes:?}");
    Ok(())
}

fn set_all(cluster: &Cluster, days: i64) -> anyhow::Result<()> {
    cluster.agents.iter().try_for_each(|agent| set(agent, days))
}

#[test]
fn the_cluster_heals_when_all_clocks_are_corrected() -> anyhow::Result<()> {
    let (mut leftovers, mut cluster) = cluster()?;
    set_all(&cluster, -2)?;
    for agent in &cluster.agents {
        agent.wait_problem("authority is not valid before")?;
    }

    let leader = cluster.leader()?;
    cluster.node_mut(leader).terminate()?;
    set_all(&cluster, 0)?;
    cluster.node_mut(leader).start()?;
    leftovers.0.extend(cluster.node(leader).pid());
    cluster.node_mut(leader).wait_answers()?;
    cluster.agents.iter().try_for_each(Agent::wait_no_problem)
}

#[test]
fn a_jump_of_all_clocks_ends_no_lifetime_early() -> anyhow::Result<()> {
    let (_leftovers, cluster) = cluster()?;
    let node = cluster.node(1);
    cluster.import_minimal("")?;
    for (name, ttl) in [("long", "2h"), ("short", "10s")] {
        node.fp(&["vm", "create", name, "--image", "minimal", "--ttl", ttl])?
            .success()?;
    }

    set_all(&cluster, 2)?;
    node.wait_problem("has jumped ahead")?;
    let left = wait_for("the short lifetime to end", TIMEOUT, || {
        Ok(Some(names(&node.json(&["vm", "ls"])?, "name")).filter(|left| left.len() < 2))
    })?;
    assert_eq!(left, ["long"]);
    Ok(())
}

#[test]
fn status_names_a_wrong_clock_while_it_lasts_and_a_certificate_before_its_end() -> anyhow::Result<()>
{
    let (_leftovers, cluster) = cluster()?;
    set(cluster.node(2), 363)?;
    cluster.node(3).wait_problem("node node2's clock")?;

    set_all(&cluster, 363)?;
    cluster.node(3).wait_problem("expires on")?;
    cluster.node(3).wait_no_problem()
}
