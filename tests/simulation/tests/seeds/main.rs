//! Runs fixed seeds of the simulation.

mod long_runs;

use std::process::Command;

/// Returns what a run that passes has printed.
fn simulate(seed: u64, arguments: &[&str]) -> anyhow::Result<String> {
    let output = Command::new(env!("CARGO_BIN_EXE_simulation"))
        .arg(seed.to_string())
        .args(arguments)
        .output()?;

    let printed = String::from_utf8(output.stdout)?;
    let errors = String::from_utf8_lossy(&output.stderr);
    let end = Vec::from_iter(printed.lines().rev().take(2)).join("\n");
    anyhow::ensure!(output.status.success(), "{end}\n{errors}");
    Ok(printed)
}

#[test]
fn a_cluster_grows_and_shrinks_under_load() -> anyhow::Result<()> {
    let printed = simulate(1, &["--grow=6"])?;
    assert!(
        printed.contains(" s: 6 nodes") && printed.contains(" s: 3 nodes"),
        "{printed}"
    );
    Ok(())
}

#[test]
fn a_cluster_with_paused_sandboxes_is_measured() -> anyhow::Result<()> {
    let printed = simulate(1, &["--nodes=3", "--sandboxes=300", "--span=1s"])?;
    assert!(printed.contains("of which 60 run"), "{printed}");
    assert!(printed.contains("sent by the leader"), "{printed}");
    Ok(())
}
