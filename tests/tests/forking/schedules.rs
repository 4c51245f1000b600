//! Scheduled snapshots: the requested number is kept on the requested number of hosts, also through agent restarts and
//! a move.

use std::collections::BTreeSet;

use harness::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};
use serde_json::Value;

/// Returns the ids of the replicated scheduled snapshots, and of all scheduled snapshots.
fn scheduled(cluster: &Cluster, through: usize) -> anyhow::Result<[BTreeSet<String>; 2]> {
    let listed = cluster.node(through).json(&["snapshot", "ls"])?;
    let items = listed["items"].as_array().into_iter().flatten();
    let all: Vec<&Value> = items.filter(|one| one["scheduled"] == true).collect();
    let ids = |ones: &mut dyn Iterator<Item = &&Value>| {
        let ids = ones.filter_map(|one| Some(one["id"].as_str()?.to_owned()));
        ids.collect::<BTreeSet<_>>()
    };
    let safe = ids(&mut all.iter().filter(|one| one["safety"] == "replicated"));
    Ok([safe, ids(&mut all.iter())])
}

#[test]
fn scheduled_snapshots_are_taken_and_rotated() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    cluster.import_minimal("fp.pulse")?;
    let node = cluster.node(2);
    let create = [
        "vm", "create", "web", "--image", "minimal", "--node", "node1",
    ];
    let every = ["--snapshot-every", "10s", "--keep", "2"];
    node.fp(&[&create[..], &every, &["--replicas", "4"]].concat())?
        .refused(&["cannot keep 4 copies: 3 of 3 nodes can hold one"])?;
    let wait = ["--replicas", "2", "--wait"];
    let made = node.json(&[&create[..], &every, &wait].concat())?;
    assert_eq!(
        (&made["snapshots"]["everyMs"], &made["snapshots"]["keep"]),
        (&10_000.into(), &2.into()),
        "{made}"
    );
    node.fp(&["vm", "protect", "web", "--snapshot-every", "5s"])?
        .refused(&["snapshots.every", "10 s"])?;
    let first = wait_for("the first snapshot to be replicated", TIMEOUT, || {
        let [safe, _] = scheduled(&cluster, 2)?;
        Ok(safe.first().cloned())
    })?;
    let fork = ["fork", &format!("@{first}"), "--name", "child"];
    node.fp(&fork)?.success()?;
    assert!(cluster.vm(3, "child")?["snapshots"].is_null());
    node.fp(&["vm", "rm", "--force", "child"])?.success()?;
    assert!(scheduled(&cluster, 2)?[1].contains(&first));

    // Restart the agent that takes the snapshots.
    cluster.node_mut(1).kill()?;
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    wait_for("the first snapshot to be replaced", TIMEOUT, || {
        let [safe, all] = scheduled(&cluster, 2)?;
        assert!(!safe.is_empty(), "no scheduled snapshot is replicated");
        // Besides the replicated ones, the newest two may still be copied, and the next one may be made.
        assert!(
            safe.len() <= 2 && all.len() <= safe.len() + 3,
            "too many snapshots are kept: {all:?}, replicated: {safe:?}"
        );
        Ok((!all.contains(&first)).then_some(()))
    })?;

    // After a move the new node continues the schedule.
    let [_, before] = scheduled(&cluster, 2)?;
    cluster
        .node(2)
        .fp(&["vm", "move", "web", "--node", "node2"])?
        .success()?;
    let later = wait_for("a replicated snapshot from node2", TIMEOUT, || {
        let [safe, _] = scheduled(&cluster, 2)?;
        let shown = |id: &String| cluster.node(2).json(&["snapshot", "show", id]);
        for id in safe.difference(&before) {
            let nodes = shown(id)?["nodes"].as_array().cloned().unwrap_or_default();
            if nodes.contains(&"node2".into()) {
                return Ok(Some(id.clone()));
            }
        }
        Ok(None)
    })?;
    let node = cluster.node(2);
    node.fp(&["snapshot", "tag", &later, "gold"])?.success()?;
    let off = node.json(&["vm", "protect", "web", "--snapshot-every", "off"])?;
    assert!(off["snapshots"].is_null(), "{off}");
    wait_for(
        "all scheduled snapshots but the tagged one to be deleted",
        TIMEOUT,
        || {
            // A delete is refused while the VM is being captured.
            let deleted = cluster.node(2).fp(&["vm", "rm", "--force", "web"])?;
            let listed = cluster.node(2).json(&["snapshot", "ls"])?;
            let items = listed["items"].as_array().cloned().unwrap_or_default();
            let gold = items.len() == 1 && items[0]["name"] == "gold";
            Ok((gold && deleted.code != 0).then_some(()))
        },
    )
}
