//! Upgrades a cluster from the program of the newest release, which is in the directory that `FP_RELEASED` names.

use std::{
    env, fs,
    os::unix::fs::PermissionsExt as _,
    path::Path,
    process::Command,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    thread,
};

use anyhow::Context as _;
use common::backup::Backup;
use harness::{
    cluster::{Cluster, TIMEOUT, free_port},
    fpagent, lineage, wait_for,
};
use serde_json::Value;

use super::{pids, restart};

/// The commit of 0.8.0.
const RELEASE: &str = "03a1774";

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

fn unpack(folder: &Path) -> anyhow::Result<String> {
    let released = env::var("FP_RELEASED").context("set FP_RELEASED, or use deploy/test.sh")?;
    let (packed, program) = (
        Path::new(&released).join(RELEASE).join("fpagent.zst"),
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

/// Creates objects of several kinds through the node `through`.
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
    let secret = "key=@/proc/version";
    fp(&[
        "fork", "parent", "--name", "trusted", "--node", "node3", "--secret", secret,
    ])?;
    fp(&["vm", "rm", "--force", "trusted"])?;
    fp(&["key", "create", &name, "--role", "viewer"])?;
    fp(&[
        "layer",
        "build",
        &files.display().to_string(),
        &format!("layer{through}"),
    ])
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
    let mut cluster = Cluster::start_running(3, &unpack(folder.path())?)?;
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
                status?;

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

    same_state(&cluster)?;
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

/// The feature that an older cluster lacks in the next test.
const MISSING: &str = "release-0.8";

/// Makes a cluster of the released agents older than 0.8.0: it gets a state without one feature, and a lost node that
/// holds that feature back.
fn make_older(cluster: &mut Cluster, released: &str) -> anyhow::Result<()> {
    let file = cluster.folder().join("older.fpbackup");
    let path = file.display().to_string();
    cluster.node(1).fp(&["backup", &path])?.success()?;

    let mut backup = Backup::read(&fs::read(&file)?)?;
    let mut lost = domain::Node::new(4, "lost", &format!("127.0.0.1:{}", free_port()?), 0);
    let mut capacity = backup.state.nodes[&1]
        .capacity
        .clone()
        .context("no capacity")?;
    capacity.features.remove(MISSING);
    lost.capacity = Some(capacity);
    backup.state.features.remove(MISSING);
    backup.state.nodes.insert(4, Arc::new(lost));
    backup.state.next_node = 5;
    fs::write(&file, backup.to_bytes())?;

    cluster
        .agents
        .iter_mut()
        .try_for_each(|agent| agent.terminate())?;
    let offline = |number: usize, args: &[&str]| -> anyhow::Result<Value> {
        let mut command = Command::new(released);
        command
            .args(args)
            .args(["--yes", "-o", "json", "--data-dir"]);
        let output = command.arg(&cluster.node(number).data).output()?;
        anyhow::ensure!(output.status.success(), "{output:?}");
        Ok(serde_json::from_slice(&output.stdout)?)
    };
    let restored = offline(1, &["restore", &path, "--keep-certificates"])?;
    let incarnation = restored["incarnation"].as_str().context("no incarnation")?;
    for number in [2, 3] {
        offline(number, &["recover", "--follow", incarnation])?;
    }
    start_all(cluster, released)
}

fn start_all(cluster: &mut Cluster, program: &str) -> anyhow::Result<()> {
    for agent in &mut cluster.agents {
        agent.set_program(program);
        agent.start()?;
    }
    cluster
        .agents
        .iter_mut()
        .try_for_each(|agent| agent.wait_answers())?;
    wait_for("three voters that are online", TIMEOUT, || {
        let nodes = cluster.node(1).json(&["node", "ls"]).unwrap_or_default();
        let nodes = nodes["items"].as_array().into_iter().flatten();
        let voters = nodes.filter(|node| node["role"] == "voter" && node["state"] == "online");
        Ok((voters.count() == 3).then_some(()))
    })
}

#[test]
fn an_older_cluster_is_upgraded_only_with_all_agents_stopped() -> anyhow::Result<()> {
    let directory = tempfile::tempdir()?;
    let released = unpack(directory.path())?;
    let new = fpagent::binary().display().to_string();
    let mut cluster = Cluster::start_running(3, &released)?;
    make_older(&mut cluster, &released)?;
    cluster.import_minimal("")?;
    let create = [
        "vm", "create", "kept", "--image", "minimal", "--node", "node2", "--wait",
    ];
    cluster.node(1).fp(&create)?.success()?;
    let before = pids(&cluster)?;
    let has_feature = |cluster: &Cluster| -> anyhow::Result<bool> {
        let status = same_state(cluster)?;
        Ok(status["features"]
            .as_array()
            .context("no features")?
            .contains(&MISSING.into()))
    };

    // One new agent among old ones ends with advice, and the old agent can return.
    let agent = cluster.node_mut(2);
    agent.terminate()?;
    agent.set_program(&new);
    agent.start()?;
    agent.wait_end()?;
    let log = agent.log_text();
    anyhow::ensure!(log.contains("stop the agents on node1, node3"), "{log}");
    agent.set_program(&released);
    agent.start()?;
    agent.wait_answers()?;
    assert!(!has_feature(&cluster)?);

    cluster
        .agents
        .iter_mut()
        .try_for_each(|agent| agent.terminate())?;
    start_all(&mut cluster, &new)?;
    assert!(
        has_feature(&cluster)?,
        "the lost node holds the migration back"
    );
    assert_eq!(pids(&cluster)?, before);
    cluster
        .node(3)
        .fp(&["fork", "kept", "--name", "child"])?
        .success()?;

    cluster
        .node(1)
        .fp(&["node", "rm", "lost", "--force"])?
        .success()?;
    cluster.wait_settled()
}
