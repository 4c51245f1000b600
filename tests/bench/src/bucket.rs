//! Measures a Debian sandbox with 1 GiB in use and an S3 service with 30 ms of delay: its resume on an empty node, and
//! what the copies add to a pause. A second cluster without any copies is the baseline.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    buckets::{self, Faults, TestBucket},
    cluster::{Cluster, TIMEOUT},
    early_fetches::EarlyFetches,
    guests::{exec, shell},
    image::Image,
    memory::MIB,
    space, wait_for,
};

use crate::figure::{Figure, median, seconds_since};

const DELAY: Duration = Duration::from_millis(30);
/// Incompressible data in the guest's memory.
const USED_MIB: u64 = 1024;
/// Data that the guest overwrites before each pause.
const CHANGED_MIB: u64 = 32;
/// Lets the background work of one step end before the next one is timed.
const REST: Duration = Duration::from_secs(1);

pub fn run(quick: bool) -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    bucket.relay().set(Faults {
        delay: DELAY,
        ..Faults::default()
    });

    eprintln!("==> two clusters, each with a paused sandbox");
    let mut plain = with_paused_sandbox()?;
    let mut copied = with_paused_sandbox()?;
    bucket.set(&copied, &[])?;
    buckets::sync(&copied)?;

    // This is the sandbox's first pause, so its working set cannot come from an earlier resume.
    let mut results = Results::default();
    for _ in 0..if quick { 3 } else { 5 } {
        results.resume_on_empty_node(&bucket)?;
    }

    eprintln!("==> pauses with the store");
    let rounds = if quick { 3 } else { 5 };
    for _ in 0..rounds {
        let before = bucket.relay().traffic().uploaded;
        results.with_store.measure(&plain, &copied)?;
        results
            .uploaded_mib
            .push((bucket.relay().traffic().uploaded - before) as f64 / MIB as f64);
    }

    // What the store holds gets no second copy.
    eprintln!("==> pauses with second copies");
    fp(&copied, "store unset")?;
    fp(&copied, "store copies all")?;
    wait_for_copy(&copied)?;
    for _ in 0..rounds {
        results.with_second_copy.measure(&plain, &copied)?;
    }

    results.print()?;
    plain.prints_logs = false;
    copied.prints_logs = false;
    Ok(())
}

/// Seconds of each round.
#[derive(Default)]
struct Pauses {
    local_answer: Vec<f64>,
    plain: Vec<f64>,
    copied: Vec<f64>,
}

impl Pauses {
    /// Resumes, changes and pauses the sandbox of each cluster.
    fn measure(&mut self, plain: &Cluster, copied: &Cluster) -> anyhow::Result<()> {
        self.local_answer.push(first_answer(plain)?);
        self.plain.push(change_and_pause(plain)?);

        first_answer(copied)?;
        self.copied.push(change_and_pause(copied)?);
        wait_for_copy(copied)
    }

    fn print(&self, what: &str) -> anyhow::Result<()> {
        Figure {
            what,
            value: median(&self.copied)?,
            unit: "s",
            baseline: median(&self.plain)?,
            beside: "without copies",
        }
        .print()
    }
}

#[derive(Default)]
struct Results {
    empty_answer: Vec<f64>,
    fetched_mib: Vec<f64>,
    with_store: Pauses,
    with_second_copy: Pauses,
    uploaded_mib: Vec<f64>,
}

impl Results {
    fn resume_on_empty_node(&mut self, bucket: &TestBucket) -> anyhow::Result<()> {
        let before = bucket.relay().traffic();
        let mut empty = bucket.rebuild(1, &["--trial"])?;
        self.empty_answer.push(first_answer(&empty)?);
        let after = bucket.relay().traffic();
        self.fetched_mib
            .push((after.downloaded - before.downloaded) as f64 / MIB as f64);

        let EarlyFetches { awaited, predicted } = EarlyFetches::of(&empty)?;
        let requests = after.requests - before.requests;
        eprintln!(
            "==> an empty node: {requests} requests, {predicted} parts predicted, {awaited} awaited"
        );

        empty.prints_logs = false;
        Ok(())
    }

    fn print(&self) -> anyhow::Result<()> {
        let Self {
            with_store,
            with_second_copy,
            ..
        } = self;
        Figure {
            what: "A resumed sandbox answers on an empty node",
            value: median(&self.empty_answer)?,
            unit: "s",
            baseline: median(&with_store.local_answer)?,
            beside: "its own node",
        }
        .print()?;
        Figure {
            what: "Fetched until then",
            value: median(&self.fetched_mib)?,
            unit: "MiB",
            baseline: USED_MIB as f64,
            beside: "the guest's data",
        }
        .print()?;

        with_store.print("A pause with a store")?;
        with_second_copy.print("A pause with a second copy on a node")?;
        Figure {
            what: "Uploaded for a pause",
            value: median(&self.uploaded_mib)?,
            unit: "MiB",
            baseline: CHANGED_MIB as f64,
            beside: "changed data",
        }
        .print()
    }
}

/// Starts two nodes that make no copies.
fn with_paused_sandbox() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(2)?;
    fp(&cluster, "store copies off")?;
    cluster.import_image("debian", Image::Debian, "")?;
    fp(
        &cluster,
        "vm create booted --image debian --memory 1536M --node node1 --wait",
    )?;
    fp(
        &cluster,
        "snapshot create booted template --replicas 1 --wait",
    )?;
    fp(&cluster, "vm rm --force booted")?;

    fp(&cluster, "fork @template --name sandbox --node node1")?;
    // Random numbers are slow under emulation. Parts are compressed one by one, so repetitions save nothing.
    let fill = format!(
        "mount -t tmpfs -o size=90% data /mnt && head -c {CHANGED_MIB}M /dev/urandom > /mnt/1 && \
         for n in $(seq 2 {}); do cat /mnt/1 > /mnt/$n || exit; done",
        USED_MIB / CHANGED_MIB
    );
    shell(&cluster, 1, "sandbox", &fill)?;
    fp(&cluster, "vm suspend sandbox")?;
    Ok(cluster)
}

/// Waits until the store or the second node has the paused sandbox.
fn wait_for_copy(cluster: &Cluster) -> anyhow::Result<()> {
    wait_for("a copy of the sandbox", TIMEOUT, || {
        let copies = &cluster.vm(1, "sandbox")?["copies"];
        let holders = copies["nodes"].as_array().context("no copies")?;
        Ok((copies["inStore"] == true || holders.len() == 2).then_some(()))
    })
}

/// Returns the seconds from the request to resume until a command has run.
fn first_answer(cluster: &Cluster) -> anyhow::Result<f64> {
    sleep(REST);
    let begun = Instant::now();
    fp(cluster, "vm resume sandbox")?;
    exec(cluster, 1, "sandbox", &["true"])?;
    Ok(seconds_since(begun))
}

/// Returns the seconds of the pause.
fn change_and_pause(cluster: &Cluster) -> anyhow::Result<f64> {
    let change =
        format!("dd if=/dev/urandom of=/mnt/2 bs=1M count={CHANGED_MIB} conv=notrunc status=none");
    shell(cluster, 1, "sandbox", &change)?;

    let begun = Instant::now();
    fp(cluster, "vm suspend sandbox")?;
    Ok(seconds_since(begun))
}

fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    space::json(cluster, &format!("--timeout 10m {words}")).map(drop)
}
