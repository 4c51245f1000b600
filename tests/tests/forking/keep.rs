//! Objects with a time to live or a lease are deleted when it ends.

use harness::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};

/// Returns the names of all VMs.
fn names(cluster: &Cluster, through: usize) -> anyhow::Result<Vec<String>> {
    let listed = cluster.node(through).json(&["vm", "ls"])?;
    let vms = listed["items"].as_array().into_iter().flatten();
    let names = vms.filter_map(|vm| Some(vm["name"].as_str()?.to_owned()));
    Ok(names.collect())
}

#[test]
fn objects_are_deleted_when_their_ttl_or_lease_ends() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(3)?;
    cluster.import_minimal("fp.pulse")?;
    let node = cluster.node(2);
    let create = |name, how: &[&str]| {
        let create = [
            "vm", "create", name, "--image", "minimal", "--node", "node1",
        ];
        node.fp(&[&create[..], how].concat())?.success()
    };
    create("stays", &["--wait"])?;
    let capture = ["snapshot", "create", "stays", "brief", "--ttl", "10m"];
    node.fp(&capture)?.success()?;
    node.fp(&["fork", "@brief", "--name", "timed", "--ttl", "10s"])?
        .success()?;
    node.fp(&["fork", "@brief", "--name", "saved", "--ttl", "20s"])?
        .success()?;
    assert!(!cluster.vm(3, "saved")?["expiresAt"].is_null());
    let keep = ["keep", "vm", "saved", "--forever"];
    cluster.node(3).fp(&keep)?.success()?;
    let lease = node.json(&["lease", "create", "--ttl", "10s"])?;
    let lease = lease["id"].as_str().unwrap_or_default().to_owned();
    let fork = [
        "fork", "stays", "-n", "2", "--name", "leased", "--lease", &lease,
    ];
    node.fp(&fork)?.success()?;
    node.fp(&["lease", "renew", &lease])?.success()?;
    let leases = cluster.node(1).json(&["lease", "ls"])?;
    assert_eq!(leases["items"][0]["vms"], 2, "{leases}");
    node.fp(&["fork", "stays", "--lease", "01J9ZK3A"])?
        .refused(&["lease"])?;
    node.fp(&[
        "vm",
        "create",
        "x",
        "--image",
        "minimal",
        "--lease",
        &format!("{}Z", &lease[1..]),
    ])?
    .refused(&["lease"])?;

    // The leader deletes expired objects. Kill it: the next leader takes over.
    let leader = cluster.leader()?;
    cluster.node_mut(leader).kill()?;
    let other = if leader == 1 { 2 } else { 1 };
    wait_for("expired VMs to be deleted", TIMEOUT, || {
        let left = names(&cluster, other)?;
        Ok((left == ["saved", "stays"]).then_some(()))
    })?;
    cluster.node_mut(leader).start()?;
    cluster.node_mut(leader).wait_answers()?;
    // An expired snapshot loses its name, and is deleted with its last fork.
    let node = cluster.node(other);
    let shown = node.json(&["snapshot", "show", "@brief"])?;
    assert!(!shown["expiresAt"].is_null(), "{shown}");
    node.fp(&["keep", "snapshot", "brief", "--ttl", "3s"])?
        .success()?;
    wait_for("the snapshot's name to be removed", TIMEOUT, || {
        let shown = node.fp(&["snapshot", "show", "@brief"])?;
        Ok((shown.code == 1).then_some(()))
    })?;
    cluster.wait_pulses("saved", 2)?;
    node.fp(&["vm", "rm", "--force", "saved"])?.success()?;
    wait_for("the snapshot to be deleted", TIMEOUT, || {
        let listed = node.json(&["snapshot", "ls"])?;
        let is_empty = listed["items"].as_array().is_some_and(Vec::is_empty);
        Ok((is_empty && cluster.processes()?.len() == 1).then_some(()))
    })
}
