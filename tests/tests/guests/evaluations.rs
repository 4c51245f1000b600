//! Compose projects, Harbor, Inspect and LangChain. The tests themselves are in `tests/clients/frameworks`.

use anyhow::Context as _;
use harness::{fixtures::Fixture, gateway::Gateways, image::Image, network::Namespace, repository};

/// Starts a cluster without a link out, in which the frameworks cannot reach their makers.
fn start(nodes: usize) -> anyhow::Result<Gateways> {
    Namespace::new()?.enter()?;
    Gateways::start(nodes, &["--registry-mirror", "http://127.0.0.1:5000"])
}

fn pytest(gateways: &Gateways, file: &str) -> anyhow::Result<()> {
    let python = repository().join(".local/frameworks/bin/python");
    let status = gateways
        .with_python(&python, &["-m", "pytest", "--asyncio-mode=auto", file])
        .env("FPAGENT_GUEST", Image::Tiny.folder())
        .status();
    anyhow::ensure!(
        status.context("run deploy/deps.sh --test")?.success(),
        "pytest failed"
    );
    Ok(())
}

#[test]
fn compose_projects_become_warm_snapshots() -> anyhow::Result<()> {
    let gateways = start(2)?;
    pytest(&gateways, "frameworks/test_compose.py")
}

#[test]
fn projects_reach_the_guest_as_compose_reads_them_in_place() -> anyhow::Result<()> {
    pytest(&start(1)?, "frameworks/test_like_compose.py")
}

#[test]
fn a_compose_project_has_a_machine_for_its_worktree() -> anyhow::Result<()> {
    pytest(&start(1)?, "frameworks/test_dev.py")
}

#[test]
fn harbor_forks_warm_tasks() -> anyhow::Result<()> {
    let gateways = start(3)?;
    pytest(&gateways, "frameworks/test_harbor.py")
}

#[test]
fn inspect_forks_warm_samples_and_passes_its_own_checks() -> anyhow::Result<()> {
    let gateways = start(3)?;
    pytest(&gateways, "frameworks/test_inspect.py")
}

#[test]
fn the_commands_of_the_guide_work() -> anyhow::Result<()> {
    pytest(&start(1)?, "frameworks/test_guide.py")
}

#[test]
fn langchain_passes_its_own_suite_through_the_api_of_e2b() -> anyhow::Result<()> {
    let gateways = start(1)?;
    gateways.cluster.import_fixture(Fixture::Debian)?;
    pytest(&gateways, "test_langchain.py")
}

#[test]
fn failed_trials_keep_their_checkpoints() -> anyhow::Result<()> {
    pytest(&start(1)?, "frameworks/test_failed_trials.py")
}
