//! Secrets of forks: no file, log or Raft entry of the hosts has one in plain text.
//! The guests here never boot, because only the agents are tested.

use std::fs;

use anyhow::Context as _;
use harness::{cluster::Cluster, secrecy::files_with};

/// The text that must not be found anywhere.
const SECRET: &str = "hunter2-0b5c7d1e";

/// Starts three nodes, with a failed VM `v` on the second. The VM cannot boot, because its kernel is not a real one.
fn with_a_failed_vm() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(3)?;
    let node = cluster.node(1);
    let kernel = cluster.folder().join("kernel");
    fs::write(&kernel, b"\x7fELF and nothing else")?;
    let kernel = kernel.display().to_string();
    node.fp(&["image", "import", "none", "--kernel", &kernel])?
        .success()?;
    let create = [
        "vm",
        "create",
        "v",
        "--image",
        "none",
        "--node",
        "node2",
        "--allow-self-fork",
        "3",
    ];
    node.fp(&create)?.success()?;
    cluster.wait_vm(1, "v", "failed")?;
    Ok(cluster)
}

#[test]
fn a_secret_is_never_stored_in_plain_text() -> anyhow::Result<()> {
    let cluster = with_a_failed_vm()?;
    let elsewhere = tempfile::tempdir()?;
    let file = |name: &str, value: &str| -> anyhow::Result<String> {
        let path = elsewhere.path().join(name);
        fs::write(&path, value)?;
        Ok(format!("key=@{}", path.display()))
    };
    let (secret, another) = (file("s", SECRET)?, file("t", "another")?);
    let fork = |secret: &str, request: &str| {
        cluster.node(1).fp(&[
            "fork",
            "v",
            "--set",
            "role=visible-setting",
            "--secret",
            secret,
            "--request-id",
            request,
        ])
    };
    // The secret enters the log. Then the fork is refused for the same reason as without a secret.
    fork(&secret, "r-1")?.refused(&["\"v\" is not running"])?;
    // The secret's value is not compared when a request is repeated.
    fork(&another, "r-1")?.refused(&["\"v\" is not running"])?;

    let found = files_with(cluster.folder(), SECRET)?;
    anyhow::ensure!(found.is_empty(), "the secret is in {found:?}");
    let found = files_with(cluster.folder(), "visible-setting")?;
    anyhow::ensure!(
        !found.is_empty(),
        "the search does not even find a stored setting"
    );
    Ok(())
}

#[test]
fn vm_wait_reports_failed_and_running_vms() -> anyhow::Result<()> {
    let cluster = with_a_failed_vm()?;
    // Ask a node that does not run the VM.
    let wait = |what: &str, timeout: &str| {
        let args = ["vm", "wait", "v", "--for", what, "--timeout", timeout];
        cluster.node(3).fp(&args)
    };
    wait("running", "10s")?.refused(&["\"v\" failed"])?;
    let ended = wait("exit", "10s")?;
    ended.refused(&["v failed"])?;
    anyhow::ensure!(
        ended.out.contains("failed"),
        "the VM's state was not printed: {}",
        ended.out
    );
    wait("ready", "10s")?.refused(&["\"v\" failed"])?;
    let nobody = ["vm", "wait", "nobody", "--for", "exit"];
    cluster.node(3).fp(&nobody)?.refused(&["nobody", "vm ls"])?;

    // Wait for a VM that changes in the meantime.
    let stopped = cluster.node(1).fp(&["vm", "stop", "v"])?;
    stopped.success()?;
    let vm = cluster.vm(1, "v")?;
    anyhow::ensure!(vm["selfFork"] == 3 && vm["family"] == vm["id"], "{vm}");
    let running = wait("running", "2s")?;
    anyhow::ensure!(running.code == 124, "{} {}", running.code, running.err);
    let address = cluster.node(3).address();
    let waiting = std::thread::spawn(move || {
        let args = ["vm", "wait", "v", "--for", "running", "--timeout", "50s"];
        harness::fpagent::run(Some(&address), &args)
    });
    cluster
        .node(1)
        .fp(&["vm", "start", "v", "--no-wait"])?
        .success()?;
    let answer = waiting
        .join()
        .map_err(|_| anyhow::anyhow!("the client panicked"))?;
    answer
        .context("`vm wait` could not be run")?
        .refused(&["\"v\" failed"])
}
