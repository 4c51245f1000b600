//! Measures the pause of a capture from outside: a program in the guest answers every millisecond, except while the
//! guest is paused. Prints the longest gaps between answers next to QEMU's own figures. Fails if an answer is lost,
//! repeated or out of order.

use std::time::{Duration, Instant};

use anyhow::Context as _;
use qemu::{
    hardware::MachineType,
    machine::capture::{AfterCapture, Expected, Mode},
    port,
};
use tokio::sync::mpsc;

use crate::support::{
    Host, Topology,
    echo::{Gap, Witness},
    q35,
    random::Random,
};

/// Number of captures of the parent.
const ROUNDS: usize = 20;

/// Returns the longest gap between `from` and `to`. Of gaps that reach beyond this time, only the part inside counts.
fn longest_within(gaps: &[Gap], from: Instant, to: Instant) -> Duration {
    let part = |gap: &Gap| gap.to.min(to).saturating_duration_since(gap.from.max(from));
    gaps.iter().map(part).max().unwrap_or_default()
}

fn print(what: &str, gaps: &[Gap]) {
    let longest = gaps.iter().take(6).map(|gap| gap.length().as_micros());
    let longest: Vec<String> = longest
        .map(|us| format!("{:.1}", us as f64 / 1000.0))
        .collect();
    eprintln!(
        "{what}: {} answers; longest gaps, ms: {}",
        gaps.len() + 1,
        longest.join(" ")
    );
}

/// Returns the connection to the newest process. A boot that was repeated leaves closed connections before it.
fn newest(connections: &mut mpsc::Receiver<port::Connection>) -> anyhow::Result<port::Connection> {
    std::iter::from_fn(|| connections.try_recv().ok())
        .last()
        .context("no port")
}

async fn a_capture_is_seen(machine: MachineType) -> anyhow::Result<()> {
    let mut host = Host::new()?;
    let (line, mut connections) = port::line();
    host.port = Some(line);
    let mut random = Random::new(machine.name())?;
    let topology = Topology { machine, cpus: 1 };
    let mut parent = host
        .boot("parent", topology.clone(), "fp.echo fp.pulse")
        .await?;
    let mut at_parent = Witness::start(newest(&mut connections)?, "parent");
    at_parent.answered(Instant::now()).await?;
    let mut captures = Vec::new();
    for round in 0..ROUNDS {
        random.moment(Duration::from_millis(300)).await;
        let name = format!("live{round}");
        let from = Instant::now();
        let captured = host
            .capture(&mut parent, &name, Mode::Auto, true, AfterCapture::Resume)
            .await?;
        at_parent.answered(Instant::now()).await?;
        captures.push((from, Instant::now(), captured.report.pause));
    }

    let captured = host
        .capture(
            &mut parent,
            "held",
            Mode::Auto,
            true,
            AfterCapture::StayPaused,
        )
        .await?;
    let held = Instant::now();
    let made_of = Expected {
        can_be_served: false,
        layers: captured.layers.clone(),
        hardware: captured.hardware.clone(),
    };
    let mut child = host.wait("child", &made_of, topology).await?;
    let mut at_child = Witness::start(newest(&mut connections)?, "child");
    let stream = host.checked("held", &captured).await?;
    child.load(&stream).await?;
    child.resume().await?;
    at_child.answered(Instant::now()).await?;
    let until = Instant::now();
    parent.resume().await?;
    at_parent.answered(Instant::now()).await?;

    let (of_parent, of_child) = (at_parent.end().await?, at_child.end().await?);
    let mut more = Vec::new();
    for (from, to, pause) in captures {
        let seen = longest_within(&of_parent, from, to);
        eprintln!("QEMU's pause: {pause:.1?}; gap between answers: {seen:.1?}");
        more.push(seen.saturating_sub(pause));
    }
    more.sort_unstable();
    let usual = of_parent[of_parent.len() / 2].length();
    eprintln!(
        "{ROUNDS} captures: the gap between answers is {:.1?} longer than QEMU's pause (median; {:.1?} at most); \
         {:.1?} of this exceed the {usual:.1?} that an answer always takes",
        more[more.len() / 2],
        more[more.len() - 1],
        more[more.len() / 2].saturating_sub(usual),
    );
    print("parent", &of_parent);
    print("child", &of_child);
    // An answer that was in transit when the guest stopped still arrives, and divides the gap. So require only a third
    // of the pause.
    let seen = longest_within(&of_parent, held, until);
    assert!(
        seen >= (until - held) / 3,
        "the guest was paused for {:?}, but the longest gap is {seen:?}",
        until - held
    );
    child.kill().await?;
    parent.kill().await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_capture_of_a_microvm_is_seen_from_outside() -> anyhow::Result<()> {
    a_capture_is_seen(MachineType::Microvm).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_capture_of_a_q35_is_seen_from_outside() -> anyhow::Result<()> {
    a_capture_is_seen(q35()).await
}
