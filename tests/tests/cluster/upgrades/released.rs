//! Upgrades a cluster from the program of the newest release, which is in the directory that `FP_RELEASED` names.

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

use super::{pids, restart, same_state};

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
