//! Compares `log`, `undo`, `diff` and `bisect` with a model, during random steps and faults. `FP_HISTORY` is the number of
//! operations. They are in tests/clients/history; this side only kills agents.

use std::{
    io::{BufRead as _, BufReader, Write as _},
    process::{Child, Stdio},
};

use anyhow::{Context as _, ensure};
use harness::{gateway::Gateways, guests::amount, image::Image, random::seed};

#[test]
fn random_steps_and_undos_agree_with_a_model() -> anyhow::Result<()> {
    let mut gateways = Gateways::start(3, &[])?;
    gateways.cluster.import_image("tiny", Image::Tiny, "")?;

    let arguments = [seed()?.to_string(), amount("FP_HISTORY", 30).to_string()];
    let mut walk = gateways
        .python(&["-m", "history.walk"])
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("run deploy/deps.sh --test-default")?;

    // After a failure here, the walk finds its input closed, and ends.
    let killed = kill_agents(&mut gateways, &mut walk);
    ensure!(walk.wait()?.success(), "the walk has failed");
    killed
}

fn kill_agents(gateways: &mut Gateways, walk: &mut Child) -> anyhow::Result<()> {
    let mut confirmations = walk.stdin.take().context("no input")?;
    for line in BufReader::new(walk.stdout.take().context("no output")?).lines() {
        let number = line?.trim_start_matches("kill ").parse()?;
        let agent = gateways.cluster.node_mut(number);
        agent.kill()?;
        agent.start()?;
        agent.wait_answers()?;

        gateways.cluster.wait_online(3)?;
        writeln!(confirmations)?;
    }
    Ok(())
}
