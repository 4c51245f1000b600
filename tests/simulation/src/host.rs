//! A host with its disk, its log and its clock. Its agent can be killed and started again.

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
    time::Duration,
};

use control::{node::Node, reconcile::removal};
use domain::{NodeId, State, codec};
use raft::consensus::offline;
use tokio_util::sync::CancellationToken;
use trust::{
    TrustError,
    identity::{DataDir, LocalNode},
};
use ulid::Ulid;

use crate::{
    model::{disk::Disk, log::Log, watchdog::Watchdog},
    node::{Start, Surroundings},
    runtime::{
        chance,
        executor::Executor,
        time,
        trace::{
            event, {self},
        },
    },
};

pub type Hosts = BTreeMap<NodeId, Host>;

pub struct Host {
    pub id: NodeId,
    pub disk: Disk,
    /// How far its wall clock is ahead, in milliseconds.
    pub clock_error: i64,
    /// Until then, the agent's blocking calls do not return.
    pub disk_stalls_until: Duration,
    /// True while the agent stands still, as after `SIGSTOP`.
    pub hangs: bool,
    /// True if a fault has touched the host since the cluster was last healthy. Others may then count it as offline.
    pub has_had_fault: bool,
    /// True once it is switched off for good.
    pub is_gone: bool,
    /// When it last lost its power.
    pub power_failure: Option<Duration>,
    surroundings: Surroundings,
    log: Log,
    boot: u64,
    agent: Option<Agent>,
    watchdog: Option<Watchdog>,
}

struct Agent {
    executor: Executor,
    /// Set once the agent serves calls.
    node: Arc<OnceLock<Arc<Node>>>,
    /// Cancelled when the agent ends, because its node was removed.
    departed: CancellationToken,
    /// When its queued blocking calls return.
    blocked_until: Duration,
}

impl Agent {
    fn start(start: Start) -> anyhow::Result<Self> {
        let agent = Self {
            executor: Executor::new()?,
            node: Arc::default(),
            departed: CancellationToken::new(),
            blocked_until: time::NEVER,
        };

        let started = Arc::clone(&agent.node);
        let departed = agent.departed.clone();
        agent.executor.spawn(async move {
            let data = DataDir::new(&start.data);
            let node = match Box::pin(start.run()).await {
                Ok(node) => started.get_or_init(|| node),
                Err(error) => return trace::violate(format!("an agent cannot start: {error:#}")),
            };

            let notice = removal::learned(node).await;
            removal::depart(node, &data, notice).await;
            // A real agent lets its open calls end.
            tokio::time::sleep(Duration::from_millis(500)).await;
            departed.cancel();
        });
        Ok(agent)
    }

    fn step(&mut self, disk_stalls_until: Duration) -> anyhow::Result<()> {
        if self.blocked_until <= time::now() {
            self.blocked_until = time::NEVER;
            self.executor.make_blocking_calls();
        }
        if !self.executor.has_crashed() {
            self.executor.run_tasks()?;
        }

        if self.blocked_until == time::NEVER && self.executor.has_blocking_calls() {
            self.blocked_until = time::now().max(disk_stalls_until) + chance::millis(1..=5);
        }
        Ok(())
    }
}

impl Host {
    /// Creates a host whose data directory is prepared for `local`.
    pub fn new(surroundings: Surroundings, local: &LocalNode) -> anyhow::Result<Self> {
        let disk = Disk::mount(&format!("node{}", local.identity.node))?;
        DataDir::new(disk.root()).prepare(local, None)?;

        Ok(Self {
            id: local.identity.node,
            disk,
            clock_error: 0,
            disk_stalls_until: Duration::ZERO,
            power_failure: None,
            surroundings,
            log: Log::default(),
            boot: 1,
            agent: None,
            watchdog: None,
            hangs: false,
            has_had_fault: false,
            is_gone: false,
        })
    }

    /// Returns `None` unless an agent serves calls.
    pub fn node(&self) -> Option<&Arc<Node>> {
        self.agent.as_ref()?.node.get()
    }

    /// Runs a task in the agent, if there is one.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        if let Some(agent) = &self.agent {
            agent.executor.spawn(task);
        }
    }

    /// Starts an agent, unless one runs.
    pub fn start_agent(&mut self) -> anyhow::Result<()> {
        // A real agent refuses to start once it has learned of its removal.
        if matches!(
            DataDir::new(self.disk.root()).load(),
            Err(TrustError::Removed { .. })
        ) {
            self.retire();
        }
        if self.agent.is_some() || self.is_gone {
            return Ok(());
        }
        event!("node{} starts", self.id);
        self.surroundings.network.power_on(self.id);
        // A real agent has reserved space for its start.
        self.disk.make_room()?;
        if self.watchdog.is_none() {
            self.watchdog = Some(Watchdog::start(
                self.disk.root(),
                self.surroundings.processes.clone(),
            )?);
        }

        let start = Start {
            surroundings: self.surroundings.clone(),
            id: self.id,
            data: self.disk.root().to_owned(),
            log: self.log.clone(),
            boot: self.boot,
        };
        self.agent = Some(Agent::start(start)?);
        Ok(())
    }

    /// Kills the agent. Its VMs keep running.
    pub fn kill_agent(&mut self) {
        if let Some(agent) = self.agent.take() {
            agent.executor.kill();
            std::mem::forget(agent.node);
            self.surroundings.network.reset(self.id);
        }
    }

    /// Lets the agent crash at the `count`th failpoint from now, or at none for 0.
    pub fn crash_after(&self, count: u64) {
        if let Some(agent) = &self.agent {
            agent.executor.crash_after(count);
        }
    }

    pub fn crash_at(&self, failpoint: &'static str) {
        if let Some(agent) = &self.agent {
            agent.executor.crash_at(failpoint);
        }
    }

    fn halt(&mut self) {
        self.kill_agent();
        self.watchdog = None;
        self.surroundings.network.lose_power(self.id);
        self.surroundings.processes.lose_power(self.id);
    }

    /// Checks that the last agent of a removed node has left no guest running.
    fn retire(&mut self) {
        self.surroundings.processes.for_each(|_, process| {
            if process.host == self.id && process.executes() {
                trace::violate(format!(
                    "the removed node{} keeps running {}",
                    self.id, process.name
                ));
            }
        });
        self.switch_off();
    }

    /// Does what `fpagent recover --follow` does, while no agent runs.
    pub fn follow(&mut self, incarnation: Ulid) -> anyhow::Result<()> {
        let data = DataDir::new(self.disk.root());
        let mut identity = data.load()?.identity;
        identity.incarnation = incarnation;
        self.log = Log::default();
        Ok(data.save_identity(&identity)?)
    }

    /// Makes this node the only voter of the incarnation that it follows, with `state` after the entry `index`.
    pub fn lead_with(&self, state: &State, index: u64) -> anyhow::Result<()> {
        let data = DataDir::new(self.disk.root());
        let identity = data.load()?.identity;
        let member = raft::log::Identity {
            node_id: self.id,
            cluster_id: identity.incarnation.to_string(),
        };
        let after = offline::Position { term: 1, index };

        let folder = data.raft(&identity);
        std::fs::create_dir_all(&folder)?;
        let state = codec::encode_state(state);
        Ok(offline::begin_on(&folder, &member, after, &state, |_| {
            Ok(self.log.clone())
        })?)
    }

    /// The host never returns.
    pub fn switch_off(&mut self) {
        if !std::mem::replace(&mut self.is_gone, true) {
            event!("node{} is switched off", self.id);
            self.halt();
        }
    }

    /// Ends all processes at once. What was not synced may be lost.
    pub fn lose_power(&mut self) -> anyhow::Result<()> {
        event!("node{} loses its power", self.id);
        self.halt();

        self.log.lose_power();
        self.disk.lose_power()?;
        self.boot += 1;
        self.power_failure = Some(time::now());
        Ok(())
    }

    /// When the host has something to do.
    pub fn due(&self) -> Duration {
        let agent = self.agent.as_ref().filter(|_| !self.hangs);
        let of_agent = agent.map_or(time::NEVER, |agent| {
            agent.executor.due().min(agent.blocked_until)
        });
        of_agent.min(self.watchdog.as_ref().map_or(time::NEVER, Watchdog::due))
    }

    /// Runs the host's processes until all of them wait.
    pub fn step(&mut self) -> anyhow::Result<()> {
        let Some(watchdog) = &mut self.watchdog else {
            return Ok(());
        };
        watchdog.enforce();
        let Some(agent) = self.agent.as_mut().filter(|_| !self.hangs) else {
            return Ok(());
        };

        let _in_host = tracing::error_span!("node", id = self.id).entered();
        time::set_clock_error(self.clock_error);
        agent.step(self.disk_stalls_until)?;
        time::set_clock_error(0);
        if watchdog.serve()? {
            agent.executor.wake();
        }

        if agent.departed.is_cancelled() {
            self.retire();
        } else if agent.executor.has_crashed() {
            self.kill_agent();
            if chance::one_in(3) {
                self.lose_power()?;
            }
        }
        Ok(())
    }
}

impl Drop for Host {
    /// The agent's runtime would wait for a blocking call that never gets its turn, and a failed run would not end.
    fn drop(&mut self) {
        self.kill_agent();
    }
}
