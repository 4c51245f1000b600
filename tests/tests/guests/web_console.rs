//! The web console in Chromium. The tests themselves are in `agent/console/tests`.

use std::process::Command;

use anyhow::Context as _;
use harness::{fpagent, gateway::Gateways, repository, screens::import_painter};

#[test]
fn the_console_works_in_a_browser() -> anyhow::Result<()> {
    let Gateways { cluster, addresses } = Gateways::start(3, &["--http-domain", "vms.localhost"])?;
    cluster.import("tiny", "")?;
    import_painter(&cluster)?;
    let status = Command::new("npm")
        .arg("test")
        .current_dir(repository().join("agent/console"))
        .env("FPAGENT", fpagent::binary())
        .env("FPAGENT_ADDR", cluster.node(1).address())
        .env("FORKYPIG_URL", format!("http://{}", addresses[0]))
        .env(
            "FP_LAST_AGENT",
            cluster.node(3).pid().context("no agent")?.to_string(),
        )
        .status();
    assert!(status.context("run deploy/deps.sh --test")?.success());
    Ok(())
}
