//! Clients that create, fork, rename, label, delete and read objects at the same time, each over its own connections.
//! Records their operations as one history per object: a history is linearizable if the history of each object is.
//!
//! The objects are:
//! - names of VMs. Some VMs are created, from an image that does not boot, so that no guests have to run. Others are
//!   forked from a running guest. All are deleted.
//! - labels of nodes.
//! - the name of a snapshot, the only object that the API can rename.
//!
//! All of them are modelled by [`Cell`].

mod client;
mod history;

use std::{
    fs,
    path::PathBuf,
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread::{self, JoinHandle},
};

use anyhow::Context as _;

pub use self::history::{Cell, History, Operation};
use self::{client::Client, history::Keys};
use crate::{
    cluster::{Cluster, TIMEOUT},
    linear::{Verdict, check},
    network::Namespace,
    random::Random,
    wait_for,
};

/// Maximum number of configurations that the check of one object tries. A few hundred thousand take about a second.
const MOST: usize = 3_000_000;

/// Image of VMs that do not boot.
const HOLLOW: &str = "hollow";
/// VM that is forked.
const PARENT: &str = "parent";

/// Data shared by all clients.
#[derive(Debug)]
pub(crate) struct Shared {
    history: Mutex<History>,
    keys: Mutex<Keys>,
    stop: AtomicBool,
    seed: u64,
    /// The agents' addresses, reachable from the clients' host.
    addresses: Vec<String>,
    certs: PathBuf,
    /// Id of the snapshot that is renamed and forked.
    snapshot: String,
}

impl Shared {
    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn keys(&self) -> MutexGuard<'_, Keys> {
        self.keys.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Numbers of clients.
#[derive(Debug, Clone, Copy)]
pub struct Load {
    /// Clients that do everything except forking.
    pub clients: usize,
    /// Clients that only fork, and read and delete their forks.
    pub forkers: usize,
}

/// Running clients.
#[derive(Debug)]
pub struct Workload {
    shared: Arc<Shared>,
    clients: Vec<JoinHandle<anyhow::Result<()>>>,
}

impl Workload {
    /// Creates the objects that the clients need, and starts the clients. The cluster's agents must run on separate
    /// hosts, and it must have the image `tiny`. Each workload on a cluster needs a different seed.
    pub fn begin(cluster: &Cluster, load: Load, seed: u64) -> anyhow::Result<Self> {
        let node = cluster.node(1);
        if load.forkers > 0 {
            let create = ["vm", "create", PARENT, "--image", "tiny", "--wait"];
            node.fp(&create)?.success()?;
        }
        let snapshot = match load.forkers {
            0 => String::new(),
            _ => {
                let made = node.json(&["snapshot", "create", PARENT, "kept"])?;
                made["id"].as_str().context("no id")?.to_owned()
            }
        };
        // VMs of this image do not boot, because it has no valid kernel.
        let kernel = cluster.folder().join("hollow");
        fs::write(&kernel, b"\x7fELF and nothing else")?;
        let kernel = kernel.display().to_string();
        node.fp(&["image", "import", HOLLOW, "--kernel", &kernel])?
            .success()?;

        // A create is refused if faults keep all of the image's nodes offline for several seconds.
        let replicas = cluster.agents.len().to_string();
        node.fp(&["image", "replicate", HOLLOW, "--replicas", &replicas])?
            .success()?;

        let shared = Arc::new(Shared {
            history: Mutex::new(History::new()),
            keys: Mutex::new(Keys::new(cluster.agents.len(), seed)),
            seed,
            stop: AtomicBool::new(false),
            addresses: cluster
                .agents
                .iter()
                .map(|agent| format!("https://{}", agent.listen))
                .collect(),
            certs: node.data.join("certs/admin"),
            snapshot,
        });
        let host = Arc::new(cluster.network()?.clients().share()?);
        let clients = (0..load.clients + load.forkers)
            .map(|number| {
                let (shared, host) = (Arc::clone(&shared), Arc::clone(&host));
                let forks = number >= load.clients;
                let random = Random::new(seed ^ (number as u64 + 1) << 32);
                thread::spawn(move || run(&host, shared, number, forks, random))
            })
            .collect();
        Ok(Self { shared, clients })
    }

    /// Number of operations answered so far.
    pub fn answered(&self) -> usize {
        self.shared.history().answered()
    }

    /// True if a client has ended. A client ends early only after an answer that is never allowed.
    pub fn is_broken(&self) -> bool {
        self.clients.iter().any(JoinHandle::is_finished)
    }

    /// Stops the clients, reads all objects once more through every node, and returns the history. All nodes must be
    /// reachable.
    pub fn end(mut self, cluster: &Cluster) -> anyhow::Result<History> {
        self.shared.stop.store(true, Ordering::Relaxed);
        for client in self.clients.drain(..) {
            let ended = client.join();
            ended.map_err(|_| anyhow::anyhow!("a client panicked"))??;
        }
        let host = cluster.network()?.clients();
        let shared = Arc::clone(&self.shared);
        thread::scope(|scope| {
            let last = scope.spawn(|| {
                host.enter()?;
                let runtime = runtime()?;
                runtime.block_on(async {
                    let mut client = Client::new(shared, 0, Random::new(0))?;
                    client.read_everything().await
                })
            });
            let read = last.join();
            read.map_err(|_| anyhow::anyhow!("a client panicked"))?
        })?;
        Ok(std::mem::take(&mut *self.shared.history()))
    }
}

impl Drop for Workload {
    fn drop(&mut self) {
        self.shared.stop.store(true, Ordering::Relaxed);
    }
}

fn runtime() -> anyhow::Result<tokio::runtime::Runtime> {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    Ok(builder.enable_all().build()?)
}

fn run(
    host: &Namespace,
    shared: Arc<Shared>,
    number: usize,
    forks: bool,
    random: Random,
) -> anyhow::Result<()> {
    host.enter()?;
    let runtime = runtime()?;
    runtime.block_on(async {
        let mut client = Client::new(Arc::clone(&shared), number, random)?;
        while !shared.stop.load(Ordering::Relaxed) {
            match forks {
                true => client.fork().await?,
                false => client.work().await?,
            }
        }
        Ok(())
    })
}

/// Checks that the history of each object is linearizable.
pub fn is_linearizable(history: &History) -> anyhow::Result<()> {
    for (object, spans) in history.objects() {
        match check::<Cell>(spans, MOST) {
            Verdict::Linearizable => {}
            Verdict::Violation(order) => {
                anyhow::bail!(
                    "the history of {object} is not linearizable:\n{}",
                    history::describe_violation(spans, &order)
                )
            }
            Verdict::Undecided => anyhow::bail!(
                "the check of the history of {object} was aborted after too many steps ({} operations)",
                spans.len()
            ),
        }
    }
    Ok(())
}

/// Waits until all nodes have the same state, which they compare by digest. Fails if two nodes have different states at
/// the same log index.
pub fn agree(cluster: &Cluster) -> anyhow::Result<()> {
    let mut last = Vec::new();
    let agreed = wait_for("all nodes to have the same state", TIMEOUT, || {
        last.clear();
        for agent in &cluster.agents {
            let status = agent.json(&["status"])?;
            last.push((
                status["appliedIndex"].clone(),
                status["stateDigest"].clone(),
            ));
        }
        let one_index = last.windows(2).all(|pair| pair[0].0 == pair[1].0);
        let one_digest = last.windows(2).all(|pair| pair[0].1 == pair[1].1);
        anyhow::ensure!(
            one_digest || !one_index,
            "nodes have different states at the same log index"
        );
        Ok((one_index && one_digest).then_some(()))
    });
    agreed.with_context(|| format!("{last:?}"))
}
