//! Clusters of three and five agents on separate hosts, while links and processes fail at random and clients work. The
//! answers must be linearizable, nothing that was acknowledged may be missing, all nodes must reach the same state, and
//! no agent may end by itself.
//!
//! `FP_FAULT_SECONDS` sets the duration of each test (default 15), `FP_SEED` the random numbers. A failure prints the
//! command that repeats it.

use std::{
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    nemesis::{Nemesis, none_ended},
    random::{seed, setting},
    workload::{Load, Workload, agree, is_linearizable},
};
use proto::v1::{LabelNodeRequest, node_service_client::NodeServiceClient};
use tonic::{Code, Status};
use trust::tls::connect::{Target, channel};

/// Default duration of each test, in seconds.
const SECONDS: u64 = 15;

fn survives(nodes: usize, load: Load) -> anyhow::Result<()> {
    let seconds = setting("FP_FAULT_SECONDS")?.unwrap_or(SECONDS);
    let seed = seed()?;
    eprintln!("seed {seed}");
    run(nodes, load, Duration::from_secs(seconds), seed).with_context(|| {
        format!(
            "repeat with: FP_SEED={seed} FP_FAULT_SECONDS={seconds} \
             cargo nextest run -p fp-tests --test cluster partitions::"
        )
    })
}

fn run(nodes: usize, load: Load, time: Duration, seed: u64) -> anyhow::Result<()> {
    let mut cluster = Cluster::start_apart(nodes)?;
    cluster.import("tiny", "")?;
    let workload = Workload::begin(&cluster, load, seed)?;
    let mut nemesis = Nemesis::new(seed);
    let begun = Instant::now();
    let mut faults = 0;
    while begun.elapsed() < time && !workload.is_broken() {
        nemesis.strike(&mut cluster)?;
        faults += 1;
    }
    for agent in &mut cluster.agents {
        agent.wait_answers()?;
    }
    cluster.wait_online(nodes)?;
    let history = workload.end(&cluster)?;
    eprintln!(
        "{faults} faults, {} operations answered, {} unanswered",
        history.answered(),
        history.unanswered()
    );
    none_ended(&mut cluster)?;
    is_linearizable(&history)?;
    agree(&cluster)
}

#[test]
fn three_agents_survive_what_fails_at_random() -> anyhow::Result<()> {
    let load = Load {
        clients: 8,
        forkers: 1,
    };
    survives(3, load)
}

#[test]
fn five_agents_survive_what_fails_at_random() -> anyhow::Result<()> {
    let load = Load {
        clients: 8,
        forkers: 0,
    };
    survives(5, load)
}

/// Cuts or restores the links between all nodes, or only those of the node `only`.
fn between(cluster: &Cluster, only: Option<usize>, cut: bool) -> anyhow::Result<()> {
    let (network, nodes) = (cluster.network()?, cluster.agents.len());
    for from in 1..=nodes {
        for to in (1..=nodes).filter(|to| *to != from) {
            if only.is_none_or(|node| node == from || node == to) {
                match cut {
                    true => network.cut(from, to)?,
                    false => network.join(from, to)?,
                }
            }
        }
    }
    Ok(())
}

/// Sets a label through a node, without the retries of the command-line client.
async fn write_once(cluster: &Cluster, node: usize) -> Result<(), Status> {
    let path = cluster.node(node).data.with_extension("sock");
    let mut client = NodeServiceClient::new(channel(Target::Unix(path)));
    let request = LabelNodeRequest {
        node: "node1".to_owned(),
        set: [("written".to_owned(), node.to_string())].into(),
        ..Default::default()
    };
    client.label_node(request).await.map(drop)
}

#[tokio::test]
async fn calls_without_a_majority_are_refused() -> anyhow::Result<()> {
    let cluster = Cluster::start_apart(3)?;
    between(&cluster, None, true)?;
    for round in 0..2 {
        for node in 1..=3 {
            let begun = Instant::now();
            let refused = write_once(&cluster, node).await;
            let took = begun.elapsed();
            eprintln!("node{node}, round {round}: {took:?}: {refused:?}");
            let code = refused.err().map(|status| status.code());
            assert_eq!(code, Some(Code::Unavailable));
        }
    }
    between(&cluster, None, false)?;
    cluster.wait_online(3)
}

/// Returns the leader's term.
fn term(cluster: &Cluster) -> anyhow::Result<u64> {
    let status = cluster.node(cluster.leader()?).json(&["status"])?;
    status["term"].as_u64().context("no term")
}

#[tokio::test]
async fn a_reconnected_node_does_not_depose_the_leader() -> anyhow::Result<()> {
    /// Duration of the cut. It ends between two TCP retransmissions of the kernel.
    const CUT: Duration = Duration::from_millis(6_500);
    let cluster = Cluster::start_apart(3)?;
    let (node, before) = (cluster.leader()? % 3 + 1, term(&cluster)?);
    between(&cluster, Some(node), true)?;
    sleep(CUT);
    between(&cluster, Some(node), false)?;
    let back = Instant::now();
    while let Err(status) = write_once(&cluster, node).await {
        assert!(back.elapsed() < TIMEOUT, "{status}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    eprintln!("the node could write again after {:?}", back.elapsed());
    cluster.wait_online(3)?;
    assert_eq!(term(&cluster)?, before);
    Ok(())
}
