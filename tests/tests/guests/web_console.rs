//! The web console in Chromium. The tests themselves are in `agent/services/console/tests`.

use std::{process::Command, time::Duration};

use anyhow::Context as _;
use harness::{fpagent, gateway::Gateways, repository, screens::import_painter, wait_for};

use super::gateway::write_certificate;

/// Prepares a run of one project of `playwright.config.ts`.
fn playwright(gateways: &Gateways, project: &str) -> Command {
    let mut command = Command::new("npm");
    command
        .args(["test", "--", "--project", project])
        .current_dir(repository().join("agent/services/console"))
        .env("FPAGENT", fpagent::binary())
        .env("FPAGENT_ADDR", gateways.cluster.node(1).address())
        .env("FORKYPIG_URL", format!("http://{}", gateways.addresses[0]));
    command
}

#[test]
fn the_console_works_in_a_browser() -> anyhow::Result<()> {
    let gateways = Gateways::start(3, &["--http-domain", "vms.localhost"])?;
    gateways.cluster.import("tiny", "")?;
    import_painter(&gateways.cluster)?;

    let last_agent = gateways.cluster.node(3).pid().context("no agent")?;
    let status = playwright(&gateways, "tests")
        .env("FP_LAST_AGENT", last_agent.to_string())
        .status();
    assert!(status.context("run deploy/deps.sh --test")?.success());
    Ok(())
}

#[test]
fn the_console_does_what_it_says_in_daily_use() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    let folder = tempfile::tempdir()?;
    write_certificate(folder.path())?;
    let [certificate, key] =
        ["cert", "key"].map(|name| format!("{}/{name}.pem", folder.path().display()));
    let address = &gateways.addresses[2];
    let tls = [
        "--http",
        address,
        "--http-cert",
        &certificate,
        "--http-key",
        &key,
    ];
    gateways.cluster.node_mut(3).restart_with(&tls)?;
    gateways.cluster.wait_online(3)?;
    gateways.cluster.import("tiny", "")?;

    let restarted = gateways.cluster.node(2).pid().context("no agent")?;
    let mut tests = playwright(&gateways, "daily")
        .env("FP_RESTARTED_AGENT", restarted.to_string())
        .env("FP_TLS_URL", format!("https://{address}"))
        .env("FP_TLS_DIR", folder.path())
        .spawn()
        .context("run deploy/deps.sh --test")?;
    let status = wait_for("the browser's tests end", Duration::from_secs(3600), || {
        let agent = gateways.cluster.node_mut(2);
        if agent.has_ended()? {
            agent.start()?;
        }
        Ok(tests.try_wait()?)
    })?;
    assert!(status.success());
    Ok(())
}
