//! Upgrades a cluster from the program of a released version. `FP_RELEASED` names the directory with these programs.

mod confinement;
mod containers;
mod early_requests;
mod rates;

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    sync::atomic::{AtomicBool, AtomicU32, Ordering},
    thread,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent, lineage, wait_for,
};
use serde_json::Value;

use super::{pids, restart};

/// The last release with format version 2.
const RELEASE: &str = "64500d1";

/// A request that the state refuses, and whose answer it keeps.
const REFUSED: [&str; 9] = [
    "vm",
    "create",
    "x",
    "--image",
    "minimal",
    "--cpus",
    "999",
    "--request-id",
    "refused",
];

fn unpack(release: &str, folder: &Path) -> anyhow::Result<String> {
    let released = env::var("FP_RELEASED").context("set FP_RELEASED, or use deploy/test.sh")?;
    let (packed, program) = (
        Path::new(&released).join(release).join("fpagent.zst"),
        folder.join("fpagent"),
    );
    let unpacked = Command::new("zstd")
        .args(["-dq", "-o"])
        .args([&program, &packed])
        .status()?;
    anyhow::ensure!(unpacked.success(), "cannot unpack {}", packed.display());
    fs::set_permissions(&program, fs::Permissions::from_mode(0o755))?;
    Ok(program.display().to_string())
}

/// Creates objects with the fields that version 2 stores in side tables, through the node `through`.
fn add_objects(cluster: &Cluster, through: usize, files: &Path) -> anyhow::Result<()> {
    let (name, node) = (format!("vm{through}"), format!("node{through}"));
    let fp = |args: &[&str]| cluster.node(through).fp(args)?.success();
    fp(&[
        "vm",
        "create",
        &name,
        "--image",
        "minimal",
        "--node",
        &node,
        "--publish",
        "80",
        "--wait",
    ])?;
    fp(&["vm", "expose", &name, "8000"])?;
    fp(&["key", "create", &name, "--role", "viewer"])?;
    fp(&[
        "layer",
        "build",
        &files.display().to_string(),
        &format!("layer{through}"),
    ])
}

/// Checks that an upgraded node refuses what the released agent of `node3` could not apply.
fn check_held_back(cluster: &Cluster) -> anyhow::Result<()> {
    for request in [
        "volume create data",
        "fork parent --volume /data=data",
        "fork parent --cpus 2",
        "vm create large --image minimal --max-cpus 2",
        "vm resize parent --disk-iops 100",
        "vm create lab --image minimal --nested",
        "limit isolation everyone --nested never",
    ] {
        cluster
            .node(1)
            .fp(&Vec::from_iter(request.split(' ')))?
            .refused(&["node3"])?;
    }
    Ok(())
}

/// Checks that an upgraded cluster gives new VMs the old processor until its administrator decides.
fn check_old_defaults(cluster: &Cluster) -> anyhow::Result<()> {
    let json = |request: &str| cluster.node(1).json(&Vec::from_iter(request.split(' ')));
    let is_asked = || {
        anyhow::Ok(
            cluster
                .node(1)
                .fp(&["doctor"])?
                .out
                .contains("limit isolation everyone"),
        )
    };

    assert!(is_asked()?);
    assert_eq!(json("vm create before --image minimal")?["nested"], true);

    json("limit isolation everyone --nested on-request --emulation on-request")?;
    assert!(!is_asked()?);
    assert_eq!(json("vm create after --image minimal")?["nested"], false);
    assert_eq!(cluster.vm(1, "parent")?["nested"], true);
    Ok(())
}

/// Checks that all agents have the same state, byte for byte. Returns a node's status.
fn same_state(cluster: &Cluster) -> anyhow::Result<Value> {
    let mut all = wait_for("all nodes to apply the same entries", TIMEOUT, || {
        let all = cluster.agents.iter().map(|agent| agent.json(&["status"]));
        let all = all.collect::<anyhow::Result<Vec<Value>>>()?;
        Ok(all
            .iter()
            .all(|one| one["appliedIndex"] == all[0]["appliedIndex"])
            .then_some(all))
    })?;
    anyhow::ensure!(
        all.iter()
            .all(|one| one["stateDigest"] == all[0]["stateDigest"]),
        "{all:#?}"
    );
    Ok(all.remove(0))
}

/// A client that forks and deletes the forks, through any node.
#[derive(Default)]
struct Forker {
    forks: AtomicU32,
    is_done: AtomicBool,
    /// Set while the test compares states, which must stand still for that.
    is_paused: AtomicBool,
}

impl Forker {
    fn run(&self, addresses: &str) -> anyhow::Result<()> {
        while !self.is_done.load(Ordering::Relaxed) {
            wait_for("the end of the pause", TIMEOUT, || {
                Ok((!self.is_paused.load(Ordering::Relaxed)).then_some(()))
            })?;
            for args in [
                ["fork", "parent", "--name", "child"],
                ["vm", "rm", "--force", "child"],
            ] {
                fpagent::run(Some(addresses), &args)?.success()?;
            }
            self.forks.fetch_add(1, Ordering::Relaxed);
        }
        Ok(())
    }

    fn wait_for_forks(&self) -> anyhow::Result<()> {
        let wanted = self.forks.load(Ordering::Relaxed) + 2;
        wait_for("two more forks", TIMEOUT, || {
            anyhow::ensure!(!self.is_done.load(Ordering::Relaxed), "a fork has failed");
            Ok((self.forks.load(Ordering::Relaxed) >= wanted).then_some(()))
        })
    }
}

#[test]
fn a_cluster_is_upgraded_node_by_node_while_it_forks() -> anyhow::Result<()> {
    let (folder, files) = (tempfile::tempdir()?, tempfile::tempdir()?);
    fs::write(files.path().join("file"), "content")?;
    let mut cluster = Cluster::start_running(3, &unpack(RELEASE, folder.path())?)?;
    cluster.import_minimal("fp.pulse")?;
    let create = [
        "vm", "create", "parent", "--image", "minimal", "--node", "node2", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    let before = pids(&cluster)?;
    cluster
        .node(1)
        .fp(&REFUSED)?
        .refused(&["must be 1 to 255"])?;

    let addresses: Vec<String> = cluster.agents.iter().map(|agent| agent.address()).collect();
    let (addresses, forker) = (addresses.join(","), Forker::default());
    thread::scope(|scope| {
        let forking = scope.spawn(|| {
            let result = forker.run(&addresses);
            forker.is_done.store(true, Ordering::Relaxed);
            result
        });
        let mut upgrade_all = || {
            for number in 1..=3 {
                // The released agent writes these, and both kinds of agent apply them.
                add_objects(&cluster, number, files.path())?;
                forker.wait_for_forks()?;

                forker.is_paused.store(true, Ordering::Relaxed);
                let status = same_state(&cluster);
                forker.is_paused.store(false, Ordering::Relaxed);
                let status = status?;
                anyhow::ensure!(status["version"] == 2, "{status}");
                let is_named = status["problems"]
                    .to_string()
                    .contains("node node3: its agent");
                anyhow::ensure!(is_named == (number > 1), "{status}");
                if number == 3 {
                    check_held_back(&cluster)?;
                }

                restart(
                    &mut cluster,
                    number,
                    &fpagent::binary().display().to_string(),
                )?;
            }
            cluster.wait_settled()?;
            forker.wait_for_forks()
        };
        let upgraded = upgrade_all();
        forker.is_done.store(true, Ordering::Relaxed);
        forking
            .join()
            .map_err(|_| anyhow::anyhow!("the client panicked"))??;
        upgraded
    })?;

    assert_eq!(same_state(&cluster)?["version"], 3);
    assert_eq!(pids(&cluster)?[..1], before, "the parent was restarted");
    cluster
        .node(3)
        .fp(&REFUSED)?
        .refused(&["must be 1 to 255"])?;
    assert_eq!(cluster.vm(1, "vm1")?["exposed"][0], 8000);
    for list in ["key", "layer"] {
        assert_eq!(
            cluster.node(2).json(&[list, "ls"])?["items"]
                .as_array()
                .map(Vec::len),
            Some(3),
            "{list}"
        );
    }
    check_old_defaults(&cluster)?;
    let fork = cluster
        .node(1)
        .json(&["fork", "parent", "-n", "3", "--spread"])?;
    let names = lineage::names(&fork);
    for name in &names {
        cluster.wait_pulses(name, 2)?;
    }
    lineage::share_then_differ(&lineage::histories(&cluster, &names)?);
    Ok(())
}
