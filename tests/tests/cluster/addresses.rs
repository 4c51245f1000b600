//! Nodes that change their addresses, lose contact with each other, or leave the cluster.

use std::net::TcpListener;

use anyhow::ensure;
use harness::{
    cluster::{Cluster, TIMEOUT, free_port},
    guests::boot,
    wait_for,
};

/// Returns a free address of this host.
fn free_address() -> anyhow::Result<String> {
    Ok(format!("127.0.0.1:{}", free_port()?))
}

/// Restarts a node at another address, with the options `more`.
fn relocate(
    cluster: &mut Cluster,
    node: usize,
    address: &str,
    more: &[&str],
) -> anyhow::Result<()> {
    let options = [&["--listen", address][..], more].concat();
    cluster.node_mut(node).set_options(&options);
    cluster.node_mut(node).start()
}

/// Waits until a node shows all addresses as online, then writes through this node.
fn wait_known(cluster: &Cluster, through: usize, addresses: &[String]) -> anyhow::Result<()> {
    wait_for(
        "all nodes to be online at their new addresses",
        TIMEOUT,
        || {
            let node = cluster.node(through);
            let Ok(nodes) = node.json(&["node", "ls", "--timeout", "5s"]) else {
                return Ok(None);
            };
            let shown = nodes["items"].as_array().into_iter().flatten();
            let shown: Vec<_> = shown
                .map(|node| (node["address"].clone(), node["state"] == "online"))
                .collect();
            let is_known = |address: &String| shown.contains(&(address.as_str().into(), true));
            Ok(addresses.iter().all(is_known).then_some(()))
        },
    )?;
    let label = ["node", "label", "node1", "seen=yes"];
    cluster.node(through).fp(&label)?.success()
}

#[test]
fn vms_survive_new_addresses_of_all_nodes() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(3)?;
    let restored = [
        "--ha",
        "restore",
        "--snapshot-every",
        "10s",
        "--replicas",
        "2",
    ];
    boot(&cluster, 1, &[("v", &restored)])?;
    let before = cluster.vm(1, "v")?;
    let mut addresses = vec![String::new(); 3];
    for (number, address) in addresses.iter_mut().enumerate() {
        let shown = cluster
            .node(1)
            .json(&["node", "show", &format!("node{}", number + 1)])?;
        *address = shown["address"].as_str().unwrap_or_default().to_owned();
    }
    // Move the leader three times: a restarted node may become leader at once.
    for _ in 0..3 {
        let leader = cluster.leader()?;
        let address = free_address()?;
        cluster.node_mut(leader).terminate()?;
        relocate(&mut cluster, leader, &address, &[])?;
        addresses[leader - 1] = address;
        wait_known(&cluster, leader % 3 + 1, &addresses)?;
    }
    // Move two nodes, then all three. When all move, node 1 is told the addresses of the others.
    for moved in [&[1, 2][..], &[1, 2, 3]] {
        for node in moved {
            cluster.node_mut(*node).terminate()?;
            addresses[node - 1] = free_address()?;
        }
        let others = format!("node2={},node3={}", addresses[1], addresses[2]);
        for node in moved {
            let more: &[&str] = match (node, moved.len()) {
                (1, 3) => &["--peer", &others],
                _ => &[],
            };
            relocate(&mut cluster, *node, &addresses[node - 1], more)?;
        }
        for node in 1..=3 {
            wait_known(&cluster, node, &addresses)?;
        }
    }
    let after = cluster.vm(1, "v")?;
    for same in ["pid", "node", "state"] {
        ensure!(
            after[same] == before[same],
            "{same}: {before} became {after}"
        );
    }
    Ok(())
}

#[test]
fn an_unusable_address_is_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    let taken = TcpListener::bind("127.0.0.1:0")?;
    let taken = taken.local_addr()?.to_string();
    cluster.node_mut(1).terminate()?;
    for (options, words) in [
        (["--listen", &*taken], &["cannot listen on", "--listen"][..]),
        (["--advertise", &*taken], &["would not find", "--advertise"]),
    ] {
        cluster.node_mut(1).set_options(&options);
        cluster.node_mut(1).start()?;
        let said = cluster.node_mut(1).wait_end()?;
        let is_reported = words.iter().all(|words| said.contains(words));
        ensure!(is_reported, "{words:?}: {said}");
    }
    cluster.node_mut(1).set_options(&[]);
    cluster.node_mut(1).start()?;
    cluster.node_mut(1).wait_answers()?;
    // `fpagent join` checks the addresses before it joins.
    let own = cluster.node(1).json(&["node", "show", "node1"])?;
    let own = own["address"].as_str().unwrap_or_default().to_owned();
    let token = cluster.token(1, "5m")?;
    let folder = tempfile::tempdir()?;
    let data = folder.path().join("data");
    let join = |listen: &str, advertise: &str| {
        let words = [
            "join",
            "--token",
            &token,
            "--name",
            "other",
            "--listen",
            listen,
            "--advertise",
            advertise,
            "--data-dir",
        ];
        let words = [&words[..], &[data.to_str().unwrap_or_default()]].concat();
        harness::fpagent::run(None, &words)
    };
    join(&own, &own)?.refused(&["in use by another program"])?;
    join("127.0.0.1:1", &own)?.refused(&["node1 already uses"])?;
    ensure!(cluster.is_online(1)?);
    Ok(())
}

#[test]
fn a_node_without_a_quorum_lists_its_own_vms() -> anyhow::Result<()> {
    let mut cluster = Cluster::with_guests(3)?;
    boot(
        &cluster,
        1,
        &[("v", &["--node", "node1"]), ("w", &["--node", "node2"])],
    )?;
    for node in [2, 3] {
        cluster.node_mut(node).terminate()?;
    }
    let alone = cluster.node(1).fp(&["vm", "ls", "--timeout", "20s"])?;
    ensure!(
        alone.code == 3 && alone.err.contains("only this node"),
        "{alone:?}"
    );
    let names: Vec<_> = alone.out.lines().skip(1).map(|line| &line[..1]).collect();
    assert_eq!(names, ["v"], "{alone:?}");
    Ok(())
}

#[test]
fn the_only_copy_of_an_image_is_copied_before_its_node_leaves() -> anyhow::Result<()> {
    let cluster = Cluster::start(3)?.with_single_copies()?;
    let folder = tempfile::tempdir()?;
    let kernel = folder.path().join("kernel");
    // The shortest file that is accepted as a kernel.
    let mut bytes = vec![0; 0x1000];
    bytes[0x1fe..0x200].copy_from_slice(&[0x55, 0xaa]);
    bytes[0x202..0x206].copy_from_slice(b"HdrS");
    std::fs::write(&kernel, bytes)?;
    let kernel = kernel.to_str().unwrap_or_default();
    cluster
        .node(2)
        .fp(&["image", "import", "lone", "--kernel", kernel])?
        .success()?;
    let held = |name: &str| {
        let image = cluster.node(1).json(&["image", "show", name])?;
        anyhow::Ok(image["nodes"].as_array().map_or(0, Vec::len))
    };
    assert_eq!(held("lone")?, 1);
    cluster.node(1).fp(&["node", "drain", "node2"])?.success()?;
    assert_eq!(held("lone")?, 2);
    cluster.node(1).fp(&["node", "rm", "node2"])?.success()?;
    let all = ["image", "replicate", "lone", "--replicas", "2"];
    cluster.node(1).fp(&all)?.success()?;
    assert_eq!(held("lone")?, 2);
    let more = ["image", "replicate", "lone", "--replicas", "3"];
    cluster
        .node(1)
        .fp(&more)?
        .refused(&["3 nodes are to hold it, and only 2 can"])
}

#[test]
fn a_second_agent_with_the_same_identity_is_refused() -> anyhow::Result<()> {
    let mut cluster = Cluster::start(2)?;
    cluster.node_mut(2).terminate()?;
    let mut copies = [cluster.newcomer("moved")?, cluster.newcomer("clone")?];
    for copy in &mut copies {
        ensure!(
            copy.command("cp")
                .arg("-aT")
                .args([&cluster.node(2).data, &copy.data])
                .status()?
                .success()
        );
        copy.set_options(&["--listen", &copy.listen.clone()]);
    }
    let [mut moved, mut clone] = copies;

    // One copy alone is a move. The original does not know the new address, so only the cluster can refuse it.
    moved.start()?;
    let address = [moved.listen.clone()];
    wait_known(&cluster, 1, &address)?;
    cluster.node_mut(2).start()?;
    cluster
        .node(1)
        .wait_problem("two agents run as node node2")?;
    cluster.node(2).wait_problem("refuses this agent")?;
    wait_known(&cluster, 1, &address)?;

    clone.start()?;
    let log = clone.wait_end()?;
    ensure!(log.contains("already runs as node node2"), "{log}");

    cluster.node_mut(2).terminate()?;
    cluster.node(1).wait_no_problem()?;
    moved.terminate()
}
