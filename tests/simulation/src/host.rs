//! A host with its disk, its log and its clock. Its agent can be killed and started again.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use control::node::Node;
use domain::NodeId;
use trust::identity::{DataDir, LocalNode};

use crate::{
    model::{disk::Disk, log::Log},
    node::{Start, Surroundings},
    runtime::{
        chance,
        executor::Executor,
        meters, time,
        trace::{self, event},
    },
};

pub struct Host {
    pub id: NodeId,
    pub disk: Disk,
    /// How far its wall clock is ahead, in milliseconds.
    pub clock_error: i64,
    /// Until then, the agent's blocking calls do not return.
    pub disk_stalls_until: Duration,
    /// When it last lost its power.
    pub power_failure: Option<Duration>,
    surroundings: Surroundings,
    log: Log,
    boot: u64,
    agent: Option<Agent>,
}

struct Agent {
    executor: Executor,
    /// Set once the agent serves calls.
    node: Arc<OnceLock<Arc<Node>>>,
}

impl Host {
    /// Creates a host whose data directory is prepared for `local`.
    pub fn new(surroundings: Surroundings, local: &LocalNode) -> anyhow::Result<Self> {
        let disk = Disk::mount(&local.identity.name)?;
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
        if self.agent.is_some() {
            return Ok(());
        }
        event!("node{} starts", self.id);
        self.surroundings.network.power_on(self.id);
        // A real agent has reserved space for its start.
        self.disk.make_room()?;

        let start = Start {
            surroundings: self.surroundings.clone(),
            id: self.id,
            data: self.disk.root().to_owned(),
            log: self.log.clone(),
            boot: self.boot,
        };
        let node = Arc::<OnceLock<_>>::default();
        let started = Arc::clone(&node);
        let executor = Executor::new()?;
        executor.spawn(async move {
            match Box::pin(start.run()).await {
                Ok(node) => drop(started.set(node)),
                Err(error) => trace::violate(format!("an agent cannot start: {error:#}")),
            }
        });

        self.agent = Some(Agent { executor, node });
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

    /// Ends all processes at once. What was not synced may be lost.
    pub fn lose_power(&mut self) -> anyhow::Result<()> {
        self.kill_agent();
        self.surroundings.network.lose_power(self.id);
        self.surroundings.processes.lose_power(self.id);

        self.log.lose_power();
        self.disk.lose_power()?;
        self.boot += 1;
        self.power_failure = Some(time::now());
        Ok(())
    }

    /// Runs the agent for a tick.
    pub fn step(&self) {
        let Some(Agent { executor, .. }) = &self.agent else {
            return;
        };
        let _in_host = tracing::error_span!("node", id = self.id).entered();
        time::set_clock_error(self.clock_error);

        meters::time(self.id, || {
            executor.step();
            let has_stalled = time::now() < self.disk_stalls_until;
            if executor.has_blocking_calls() && !has_stalled && !chance::one_in(3) {
                executor.make_blocking_calls();
            }
        });
        time::set_clock_error(0);
    }
}

impl Drop for Host {
    /// The agent's runtime would wait for a blocking call that never gets its turn, and a failed run would not end.
    fn drop(&mut self) {
        self.kill_agent();
    }
}
