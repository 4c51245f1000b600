//! Measures for how long clients notice the failure of an agent. Kills the leader and stops a follower several times,
//! while a client writes through each node.

use std::{
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use client::reach::Reach;
use harness::{
    cluster::{Cluster, signal},
    network::Namespace,
    wait_for,
};
use proto::v1::LabelNodeRequest;
use rustix::process::Signal;

use crate::figure::{Figure, median};

/// Time for which an agent is stopped.
const STOPPED: Duration = Duration::from_secs(5);
/// Pause between two failures.
const CALM: Duration = Duration::from_secs(2);
/// If the first write after a kill takes longer than this, the agents' logs are printed.
const LATE: Duration = Duration::from_millis(1_500);
/// Time limit for a write. No failure should delay a write for this long.
const TIMEOUT: Duration = Duration::from_secs(20);

/// An answered write.
#[derive(Clone, Copy)]
struct Write {
    /// Number of the node that received the write.
    node: usize,
    begun: Instant,
    ended: Instant,
}

impl Write {
    fn seconds(&self) -> f64 {
        (self.ended - self.begun).as_secs_f64()
    }
}

type Writes = Arc<Mutex<Vec<Write>>>;

pub fn run(quick: bool) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_apart(3)?;
    cluster.prints_logs = false;
    let writes = Writes::default();
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (1..=3)
        .map(|node| {
            let host = cluster.network()?.clients().share()?;
            let reach = (
                format!("https://{}", cluster.node(node).listen),
                cluster.node(1).data.join("certs/admin"),
            );
            let (writes, stop) = (Arc::clone(&writes), Arc::clone(&stop));
            Ok(thread::spawn(move || {
                write(&host, node, reach, &writes, &stop)
            }))
        })
        .collect::<anyhow::Result<_>>()?;
    let measured = measure(&mut cluster, if quick { 3 } else { 11 }, &writes);
    stop.store(true, Ordering::Relaxed);
    for writer in writers {
        let ended = writer.join();
        ended.map_err(|_| anyhow::anyhow!("a writer panicked"))??;
    }
    measured
}

fn measure(cluster: &mut Cluster, rounds: u32, writes: &Writes) -> anyhow::Result<()> {
    thread::sleep(CALM);
    let calm = Vec::from_iter(all(writes).iter().map(Write::seconds));

    let mut after_kill = Vec::new();
    let mut during_stop = Vec::new();
    for _ in 0..rounds {
        after_kill.push(kill_leader(cluster, writes)?);
        during_stop.push(stop_follower(cluster, writes)?);
    }

    for (what, seconds) in [
        (
            "The leader is killed: the next write through another node",
            after_kill,
        ),
        (
            "A follower is frozen for 5 s: the longest write through another node",
            during_stop,
        ),
    ] {
        Figure {
            what,
            value: median(&seconds)?,
            unit: "s",
            baseline: median(&calm)?,
            beside: "a write without a fault",
        }
        .print()?;
    }
    Ok(())
}

/// Returns the seconds from the kill until another node has answered a write.
fn kill_leader(cluster: &mut Cluster, writes: &Writes) -> anyhow::Result<f64> {
    let leader = cluster.leader()?;
    let killed = Instant::now();
    cluster.node_mut(leader).kill()?;
    let first = wait_for("a write after the leader was killed", TIMEOUT, || {
        let all = all(writes).into_iter();
        // A write that started before the kill may also have been committed before.
        let since = all.filter(|write| write.node != leader && write.begun > killed);
        Ok(since.map(|write| write.ended - killed).min())
    })?;
    if first > LATE {
        eprintln!(
            "{first:?} after the kill of node{leader}:\n{}",
            cluster.logs()
        );
    }

    cluster.node_mut(leader).start()?;
    cluster.node_mut(leader).wait_answers()?;
    cluster.wait_online(3)?;
    thread::sleep(CALM);
    Ok(first.as_secs_f64())
}

/// Returns the seconds of the longest write through another node.
fn stop_follower(cluster: &Cluster, writes: &Writes) -> anyhow::Result<f64> {
    let follower = cluster.leader()? % 3 + 1;
    let pid = cluster
        .node(follower)
        .pid()
        .context("the agent does not run")?;

    let begun = Instant::now();
    signal(pid, Signal::STOP)?;
    thread::sleep(STOPPED);
    signal(pid, Signal::CONT)?;
    thread::sleep(CALM);

    let others = all(writes).into_iter();
    let others = others.filter(|write| write.node != follower && write.ended > begun);
    let longest = others.map(|write| write.seconds()).reduce(f64::max);
    longest.context("nothing was written")
}

fn all(writes: &Writes) -> Vec<Write> {
    writes
        .lock()
        .unwrap_or_else(PoisonError::into_inner)
        .clone()
}

/// Writes through one node until `stop` is set. Repeats failed calls as any client does.
fn write(
    host: &Namespace,
    node: usize,
    (address, certs): (String, std::path::PathBuf),
    writes: &Writes,
    stop: &AtomicBool,
) -> anyhow::Result<()> {
    host.enter()?;
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()?;
    runtime.block_on(async {
        let address = address.parse().map_err(anyhow::Error::msg)?;
        let reach = Reach::for_user(&[address], Some(&certs), TIMEOUT)
            .map_err(|failure| anyhow::anyhow!("{}", failure.line()))?;
        let mut count = 0u64;
        while !stop.load(Ordering::Relaxed) {
            count += 1;
            let request = LabelNodeRequest {
                node: "node1".to_owned(),
                set: [(format!("through-{node}"), count.to_string())].into(),
                request_id: format!("failover-{node}-{count}"),
                ..Default::default()
            };
            let begun = Instant::now();
            let answer = reach.change(&request.request_id, async |attempt| {
                let request = attempt.request(request.clone());
                attempt.nodes().label_node(request).await
            });
            // The write fails if this node's agent is the one that was killed.
            if answer.await.is_ok() {
                let ended = Instant::now();
                let write = Write { node, begun, ended };
                let mut writes = writes.lock().unwrap_or_else(PoisonError::into_inner);
                writes.push(write);
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        Ok(())
    })
}
