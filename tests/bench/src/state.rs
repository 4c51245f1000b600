//! Compares a cluster whose replicated state has 10,000 VMs with one that has ten. A [`FakeHost`] simulates the VMs.

use std::{fs, path::Path, time::Instant};

use anyhow::Context as _;
use futures::future::try_join_all;
use harness::{
    cluster::{Agent, Cluster, TIMEOUT},
    wait_for,
};
use proto::v1::{
    GetStatusRequest, GetStatusResponse, cluster_service_client::ClusterServiceClient,
};
use tokio::runtime::Runtime;
use tonic::transport::Channel;
use trust::tls::connect::{Target, channel};

use crate::{
    fake_host::{FakeHost, line_name},
    figure::{Figure, largest, median, seconds_since},
    process,
};

const MANY: u32 = 10_000;
const FEW: u32 = 10;
/// Number of forks that run at the same time if every write should be a log entry of its own.
const SIDE_BY_SIDE: u32 = 2;

/// Three agents, and a simulated host with VMs.
pub struct Claimed {
    pub cluster: Cluster,
    pub host: FakeHost,
    vms: u32,
}

impl Claimed {
    /// Creates a cluster with this number of VMs.
    pub fn new(runtime: &Runtime, vms: u32) -> anyhow::Result<Self> {
        // The image has no files that another node could copy.
        let mut cluster = Cluster::start(3)?.with_single_copies()?;
        cluster.prints_logs = false;
        let joined = newcomer(&cluster, "claims")?;
        let host = runtime.block_on(FakeHost::start(&joined.data))?;
        cluster.wait_online(4)?;
        runtime.block_on(host.add_vms(vms))?;
        Ok(Self { cluster, host, vms })
    }

    /// Runs a fork from start to end: commits the fork, reports its result, and deletes the child.
    pub async fn fork(&self, line: u32) -> anyhow::Result<()> {
        let operation = self.host.fork(&line_name(line), 1).await?;
        self.host.complete_fork(operation, 1).await?;
        self.host.delete_child(operation).await
    }

    /// Creates forks until every agent has written a snapshot of the state, so that the start of the log has been
    /// deleted.
    fn until_purged(&self, runtime: &Runtime) -> anyhow::Result<()> {
        let has_snapshot = |agent: &Agent| {
            fs::read_dir(agent.data.join("raft/snapshots"))
                .is_ok_and(|mut files| files.next().is_some())
        };
        while !self.cluster.agents.iter().all(has_snapshot) {
            runtime.block_on(async {
                try_join_all((0..SIDE_BY_SIDE).map(|_| async {
                    for _ in 0..100 {
                        self.fork(0).await?;
                    }
                    anyhow::Ok(())
                }))
                .await
            })?;
        }
        Ok(())
    }
}

/// Creates a node that has joined and whose agent is not started yet.
pub fn newcomer(cluster: &Cluster, name: &str) -> anyhow::Result<Agent> {
    let agent = cluster.newcomer(name)?;
    let token = cluster.node(1).json(&["token", "create", "--ttl", "5m"])?;
    let token = token["token"].as_str().context("no token")?;
    Cluster::join(&agent, token)?.success()?;
    Ok(agent)
}

fn connect(agent: &Agent) -> anyhow::Result<Channel> {
    let address = agent.address();
    let socket = address.strip_prefix("unix://").context("no socket")?;
    Ok(channel(Target::Unix(Path::new(socket).to_owned())))
}

/// One measurement with a cluster.
type Measure = fn(&Runtime, &mut Claimed) -> anyhow::Result<f64>;

pub fn run(quick: bool) -> anyhow::Result<()> {
    let runtime = Runtime::new()?;
    let _entered = runtime.enter();
    let mut few = Claimed::new(&runtime, FEW)?;
    let mut many = Claimed::new(&runtime, MANY)?;
    // A new node then gets a snapshot of the state, as in a cluster that has run for a while.
    few.until_purged(&runtime)?;
    many.until_purged(&runtime)?;

    let mut compare = |what: &str, unit, rounds, measure: Measure| {
        let mut of_few = Vec::new();
        let mut of_many = Vec::new();
        for _ in 0..rounds {
            of_few.push(measure(&runtime, &mut few)?);
            of_many.push(measure(&runtime, &mut many)?);
        }
        Figure {
            what: &format!("10,000 VMs: {what}"),
            value: median(&of_many)?,
            unit,
            baseline: median(&of_few)?,
            beside: "ten VMs",
        }
        .print()
    };
    compare("`vm ls`", "s", 20, list)?;
    compare("a fork's commit", "s", if quick { 50 } else { 300 }, commit)?;
    compare("an agent's memory", "MiB", 1, memory)?;
    compare("an agent's restart", "s", 1, restart)?;
    // A fifth node lets the simulated host vote, which could then become the leader.
    compare("a new node is in sync", "s", 1, join)?;

    runtime.block_on(few.host.stop())?;
    runtime.block_on(many.host.stop())
}

/// Asks an agent that is not the leader.
fn list(_runtime: &Runtime, claimed: &mut Claimed) -> anyhow::Result<f64> {
    let follower = claimed.cluster.leader()? % 3 + 1;
    let begun = Instant::now();
    let answer = claimed.cluster.node(follower).fp(&["vm", "ls"])?;
    let seconds = seconds_since(begun);

    answer.success()?;
    let rows = answer.out.lines().count() - 1;
    anyhow::ensure!(rows == claimed.vms as usize, "{rows} VMs are listed");
    Ok(seconds)
}

fn commit(runtime: &Runtime, claimed: &mut Claimed) -> anyhow::Result<f64> {
    runtime.block_on(async {
        let begun = Instant::now();
        let operation = claimed.host.fork(&line_name(0), 1).await?;
        let seconds = seconds_since(begun);

        claimed.host.complete_fork(operation, 1).await?;
        claimed.host.delete_child(operation).await?;
        Ok(seconds)
    })
}

/// Returns the MiB of the largest agent.
fn memory(_runtime: &Runtime, claimed: &mut Claimed) -> anyhow::Result<f64> {
    let mut sizes = Vec::new();
    for agent in &claimed.cluster.agents {
        sizes.push(process::resident_mib(agent.pid().context("no agent")?)?);
    }
    Ok(largest(&sizes))
}

/// Measures the time from the start of `fpagent join` until the new agent has the whole state.
fn join(runtime: &Runtime, claimed: &mut Claimed) -> anyhow::Result<f64> {
    let index = claimed.host.applied();
    let begun = Instant::now();
    let mut late = newcomer(&claimed.cluster, "late")?;
    late.start()?;
    until_in_sync(runtime, &late, index, claimed.vms)?;
    let seconds = seconds_since(begun);

    late.terminate()?;
    Ok(seconds)
}

/// Restarts each agent after an orderly shutdown. Returns the longest time until one reports the whole state again.
fn restart(runtime: &Runtime, claimed: &mut Claimed) -> anyhow::Result<f64> {
    let mut seconds = Vec::new();
    for number in 1..=3 {
        let index = claimed.host.applied();
        let agent = claimed.cluster.node_mut(number);
        agent.terminate()?;

        let begun = Instant::now();
        agent.start()?;
        until_in_sync(runtime, agent, index, claimed.vms)?;
        seconds.push(seconds_since(begun));
        claimed.cluster.leader()?;
    }
    Ok(largest(&seconds))
}

fn until_in_sync(runtime: &Runtime, agent: &Agent, index: u64, vms: u32) -> anyhow::Result<()> {
    let mut service = ClusterServiceClient::new(connect(agent)?);
    wait_for("an agent in sync", TIMEOUT, || {
        // The agent may not answer yet.
        let status: Option<GetStatusResponse> = runtime
            .block_on(service.get_status(GetStatusRequest::default()))
            .ok()
            .map(tonic::Response::into_inner);
        let in_sync = |status: GetStatusResponse| {
            (status.applied_index >= index && status.vms == vms).then_some(())
        };
        Ok(status.and_then(in_sync))
    })
}
