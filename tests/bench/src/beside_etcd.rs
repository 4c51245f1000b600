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
    figure::{Figure, median},
    writers::{self, Numbers, Until, Writer, Written},
};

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
}

/// The writes of one side, in all rounds.
#[derive(Default)]
struct Writes {
    ms: Vec<f64>,
    took: Duration,
}

impl Writes {
    fn median_seconds(&self) -> anyhow::Result<f64> {
        Ok(median(&self.ms)? / 1e3)
    }

    fn per_second(&self) -> f64 {
        self.ms.len() as f64 / self.took.as_secs_f64()
    }
}

pub fn run(quick: bool) -> anyhow::Result<()> {
    let runtime = Runtime::new()?;
    let _entered = runtime.enter();
    let mut cluster = Cluster::start(3)?;
    cluster.prints_logs = false;
    let etcd = Etcd::start(&cluster.folder().join("etcd"))?;

    let (etcd_leader, version) = etcd.leader(&runtime)?;
    let leader = cluster.leader()?;
    let sides = [
        Side {
            name: "fpagent",
            writers: ours(&cluster, leader)?,
        },
        Side {
            name: "etcd",
            writers: (0..MANY)
                .map(|_| etcd.connect(etcd_leader).map(Writer::Etcd))
                .collect::<anyhow::Result<_>>()?,
        },
    ];

    let Extent {
        rounds,
        count,
        time,
    } = Extent::new(quick);
    let numbers = Numbers::default();
    let take_turns = |writers, until| measure(&runtime, &sides, &numbers, rounds, writers, until);
    let [one, one_of_etcd] = take_turns(1, Until::Count(count))?;
    let [many, many_of_etcd] = take_turns(MANY, Until::Elapsed(time))?;
    anyhow::ensure!(
        cluster.leader()? == leader && etcd.leader(&runtime)?.0 == etcd_leader,
        "the leader changed during the measurement, so the results are not valid"
    );

    let beside = format!("etcd {version}");
    Figure {
        what: &format!("One writer: a write of {} bytes", writers::request_bytes()),
        value: one.median_seconds()?,
        unit: "s",
        baseline: one_of_etcd.median_seconds()?,
        beside: &beside,
    }
    .print()?;
    Figure {
        what: &format!("{MANY} writers"),
        value: many.per_second(),
        unit: "writes/s",
        baseline: many_of_etcd.per_second(),
        beside: &beside,
    }
    .print()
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
fn measure(
    runtime: &Runtime,
    sides: &[Side; 2],
    numbers: &Numbers,
    rounds: u32,
    writers: u32,
    until: Until,
) -> anyhow::Result<[Writes; 2]> {
    let mut all: [Writes; 2] = Default::default();
    for round in 0..=rounds as usize {
        for place in [round % 2, (round + 1) % 2] {
            let side = &sides[place];
            let some = &side.writers[..writers as usize];
            let Written { ms, took } = runtime
                .block_on(writers::write(some, numbers, until))
                .with_context(|| side.name)?;

            // The first round only opens the connections and warms up both clusters.
            if round > 0 {
                all[place].ms.extend(ms);
                all[place].took += took;
            }
        }
    }
    Ok(all)
}
