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

use crate::{
    host,
    report::{Held, Report, Series},
};

const DELAY: Duration = Duration::from_millis(30);
/// Incompressible data in the guest's memory.
const USED_MIB: u64 = 1024;
/// Data that the guest overwrites before each pause.
const CHANGED_MIB: u64 = 32;
/// Lets the background work of one step end before the next one is timed.
const REST: Duration = Duration::from_secs(1);

/// Runs the measurements and adds the results to `report`.
pub fn run(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let bucket = TestBucket::seaweed()?;
    bucket.relay().set(Faults {
        delay: DELAY,
        ..Faults::default()
    });

    eprintln!("==> two clusters, each with a paused sandbox");
    let mut plain = with_paused_sandbox()?;
    let mut copied = with_paused_sandbox()?;
    report.machine = host::describe(plain.folder())?;
    bucket.set(&copied, &[])?;
    buckets::sync(&copied)?;

    // This is the sandbox's first pause, so its working set cannot come from an earlier resume.
    let mut results = Results::default();
    for _ in 0..if quick { 3 } else { 5 } {
        results.resume_on_empty_node(&bucket)?;
    }

    eprintln!("==> pauses with the store");
    let rounds = if quick { 3 } else { 11 };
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

    report.held.extend(results.held()?);
    plain.prints_logs = false;
    copied.prints_logs = false;
    Ok(())
}

#[derive(Default)]
struct Pauses {
    local_answer_ms: Vec<f64>,
    plain_ms: Vec<f64>,
    copied_ms: Vec<f64>,
}

impl Pauses {
    /// Resumes, changes and pauses the sandbox of each cluster.
    fn measure(&mut self, plain: &Cluster, copied: &Cluster) -> anyhow::Result<()> {
        self.local_answer_ms.push(first_answer(plain)?);
        self.plain_ms.push(change_and_pause(plain)?);

        first_answer(copied)?;
        self.copied_ms.push(change_and_pause(copied)?);
        wait_for_copy(copied)
    }

    fn held(&self, what: &str) -> anyhow::Result<Held> {
        ratio(what, &self.copied_ms, &self.plain_ms, 1.1, "ms")
    }
}

#[derive(Default)]
struct Results {
    empty_ms: Vec<f64>,
    fetched_mib: Vec<f64>,
    with_store: Pauses,
    with_second_copy: Pauses,
    uploaded_mib: Vec<f64>,
}

impl Results {
    fn resume_on_empty_node(&mut self, bucket: &TestBucket) -> anyhow::Result<()> {
        let before = bucket.relay().traffic();
        let mut empty = bucket.rebuild(1, &["--trial"])?;
        self.empty_ms.push(first_answer(&empty)?);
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

    fn held(&self) -> anyhow::Result<[Held; 5]> {
        Ok([
            ratio(
                "first answer, empty node to local",
                &self.empty_ms,
                &self.with_store.local_answer_ms,
                3.0,
                "ms",
            )?,
            ratio(
                "fetched until then, to data in use",
                &self.fetched_mib,
                &[USED_MIB as f64],
                0.2,
                "MiB",
            )?,
            self.with_store.held("pause, with the store to without")?,
            self.with_second_copy
                .held("pause, with a second copy to without")?,
            ratio(
                "uploaded to changed",
                &self.uploaded_mib,
                &[CHANGED_MIB as f64],
                1.5,
                "MiB",
            )?,
        ])
    }
}

/// Compares the ratio of two medians with its limit.
fn ratio(
    what: &str,
    measured: &[f64],
    baseline: &[f64],
    most: f64,
    unit: &str,
) -> anyhow::Result<Held> {
    let value = Series::of(measured.to_vec())
        .context("nothing measured")?
        .median;
    let base = Series::of(baseline.to_vec())
        .context("nothing measured")?
        .median;
    let note = format!("{value:.0} to {base:.0} {unit}; all: {measured:.0?} to {baseline:.0?}");
    Ok(Held::at_most("bucket", what, value / base, most, "times").noted(note))
}

/// Starts two nodes that make no copies.
fn with_paused_sandbox() -> anyhow::Result<Cluster> {
    let cluster = Cluster::start(2)?;
    cluster.import_image("debian", Image::Debian, "")?;
    fp(&cluster, "store copies off")?;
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

/// Returns the milliseconds from the request to resume until a command has run.
fn first_answer(cluster: &Cluster) -> anyhow::Result<f64> {
    sleep(REST);
    let begun = Instant::now();
    fp(cluster, "vm resume sandbox")?;
    exec(cluster, 1, "sandbox", &["true"])?;
    Ok(begun.elapsed().as_secs_f64() * 1e3)
}

/// Returns the milliseconds of the pause.
fn change_and_pause(cluster: &Cluster) -> anyhow::Result<f64> {
    let change =
        format!("dd if=/dev/urandom of=/mnt/2 bs=1M count={CHANGED_MIB} conv=notrunc status=none");
    shell(cluster, 1, "sandbox", &change)?;

    let begun = Instant::now();
    fp(cluster, "vm suspend sandbox")?;
    Ok(begun.elapsed().as_secs_f64() * 1e3)
}

fn fp(cluster: &Cluster, words: &str) -> anyhow::Result<()> {
    space::json(cluster, &format!("--timeout 10m {words}")).map(drop)
}
