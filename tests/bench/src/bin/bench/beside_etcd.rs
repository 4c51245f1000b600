//! Compares writes with those of etcd. Three agents and three members of etcd run on this machine, with their data on
//! the same disk and with TLS between all nodes and clients. The two are measured alternately, so that other load on
//! the machine affects both.

use std::{sync::Arc, time::Duration};

use anyhow::Context as _;
use harness::cluster::Cluster;
use proto::v1::node_service_client::NodeServiceClient;
use rustls::ClientConfig;
use tokio::runtime::Runtime;
use trust::tls::{
    AGENT_SERVER_NAME, client,
    connect::{Target, channel},
};

use crate::{
    etcd::Etcd,
    host,
    report::{Held, Report, Series, Writes},
    writers::{self, Numbers, Until, Writer, Written},
};

/// Upper limit for the median duration of a write with one writer, as a multiple of etcd's.
const MAX_LATENCY: f64 = 1.1;
/// Lower limit for the writes per second with many writers, as a multiple of etcd's.
const LEAST_THROUGHPUT: f64 = 1.5;
/// Number of writers in the measurement with many writers.
const MANY: u32 = 64;

/// Amount of measurements.
struct Extent {
    rounds: u32,
    /// Number of writes per round in the measurement with one writer.
    count: u32,
    /// Duration of a round in the measurement with many writers.
    time: Duration,
}

impl Extent {
    fn new(quick: bool) -> Self {
        match quick {
            true => Self {
                rounds: 3,
                count: 300,
                time: Duration::from_secs(1),
            },
            false => Self {
                rounds: 8,
                count: 500,
                time: Duration::from_secs(3),
            },
        }
    }
}

/// One of the two clusters that are compared.
struct Side {
    name: &'static str,
    writers: Vec<Writer>,
    pids: Vec<u32>,
}

/// Runs the comparison and adds the results to `report`.
pub fn run(report: &mut Report, quick: bool) -> anyhow::Result<()> {
    let runtime = Runtime::new()?;
    let _entered = runtime.enter();
    let mut cluster = Cluster::start(3)?;
    cluster.prints_logs = false;
    report.machine = host::describe(cluster.folder())?;
    let etcd = Etcd::start(&cluster.folder().join("etcd"))?;
    let (leader, version) = etcd.leader(&runtime)?;
    report.machine.push((
        "etcd".to_owned(),
        format!("{version} (Debian), three members, TLS"),
    ));
    report.machine.push((
        "a write".to_owned(),
        format!(
            "{} bytes: NodeService.LabelNode at the leading agent, KV.Put at etcd's leader",
            writers::request_bytes()
        ),
    ));
    let leading = cluster.leader()?;
    let ours = Side {
        name: "fpagent",
        writers: ours(&cluster, leading)?,
        pids: cluster
            .agents
            .iter()
            .filter_map(|agent| agent.pid())
            .collect(),
    };
    let theirs = Side {
        name: "etcd",
        writers: (0..MANY)
            .map(|_| etcd.connect(leader).map(Writer::Etcd))
            .collect::<anyhow::Result<_>>()?,
        pids: etcd.pids(),
    };
    let measured = measure(&runtime, &[theirs, ours], &Extent::new(quick))?;
    anyhow::ensure!(
        cluster.leader()? == leading && etcd.leader(&runtime)?.0 == leader,
        "the leader changed during the measurement, so the results are not valid"
    );
    let find = |name: &str, writers: u32| {
        let found = measured
            .iter()
            .find(|one| one.who == name && one.writers == writers);
        found.context("not measured")
    };
    let (one, theirs) = (find("fpagent", 1)?, find("etcd", 1)?);
    let latency = Held::at_most(
        "raft",
        "one writer: the median, as a part of etcd's",
        one.ms.median / theirs.ms.median,
        MAX_LATENCY,
        "",
    );
    let (many, theirs) = (find("fpagent", MANY)?, find("etcd", MANY)?);
    let throughput = Held::at_least(
        "raft",
        &format!("{MANY} writers: writes a second, as a part of etcd's"),
        many.per_second / theirs.per_second,
        LEAST_THROUGHPUT,
        "",
    );
    report.held.extend([latency, throughput]);
    report.writes = measured;
    Ok(())
}

/// Connects to the leader with the administrator's certificate, once for each writer.
fn ours(cluster: &Cluster, leading: usize) -> anyhow::Result<Vec<Writer>> {
    let config = client::for_user(&cluster.node(1).data.join("certs/admin"))?;
    let address = &cluster.node(leading).listen;
    let connect = |config: &Arc<ClientConfig>| {
        NodeServiceClient::new(channel(Target::Tls {
            address: address.clone(),
            server_name: AGENT_SERVER_NAME.to_owned(),
            config: Arc::clone(config),
        }))
    };
    // Each writer overwrites one label, so the answers do not grow.
    let nodes = cluster.agents.iter().map(|agent| agent.name.clone());
    Ok(nodes
        .cycle()
        .take(MANY as usize)
        .map(|node| Writer::Agent {
            client: connect(&config),
            node,
        })
        .collect())
}

/// Measures both clusters alternately. The order changes with each round.
fn measure(runtime: &Runtime, sides: &[Side; 2], extent: &Extent) -> anyhow::Result<Vec<Writes>> {
    let numbers = Numbers::default();
    let mut all = Vec::new();
    for (writers, until) in [
        (1, Until::Count(extent.count)),
        (MANY, Until::Elapsed(extent.time)),
    ] {
        let mut turns: [Vec<(Written, f64)>; 2] = Default::default();
        // The first round is not counted. It opens the connections and warms up both clusters.
        for round in 0..=extent.rounds {
            for place in [round as usize % 2, (round as usize + 1) % 2] {
                let side = &sides[place];
                let cpu = cpu_ms(side);
                let some = &side.writers[..writers as usize];
                let written = runtime
                    .block_on(writers::write(some, &numbers, until))
                    .with_context(|| side.name)?;
                let spent = cpu_ms(side) - cpu;
                eprintln!(
                    "    {:8} {writers:3} writers: {:6.0} writes/s",
                    side.name,
                    written.ms.len() as f64 / written.took.as_secs_f64()
                );
                if round > 0 {
                    turns[place].push((written, spent));
                }
            }
        }
        for (side, turns) in sides.iter().zip(turns) {
            all.push(writes(side.name, writers, turns)?);
        }
    }
    Ok(all)
}

fn cpu_ms(side: &Side) -> f64 {
    side.pids.iter().map(|pid| host::cpu_ms(*pid)).sum()
}

fn writes(who: &str, writers: u32, turns: Vec<(Written, f64)>) -> anyhow::Result<Writes> {
    let seconds: f64 = turns.iter().map(|(turn, _)| turn.took.as_secs_f64()).sum();
    let spent: f64 = turns.iter().map(|(_, spent)| spent).sum();
    let ms: Vec<f64> = turns.into_iter().flat_map(|(turn, _)| turn.ms).collect();
    let count = ms.len() as f64;
    Ok(Writes {
        who: who.to_owned(),
        writers,
        ms: Series::of(ms).context("nothing was written")?,
        per_second: count / seconds,
        cpu_ms: spent / count,
    })
}
