//! All hosts and clients of a run, which advance together.

mod setup;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use domain::{NodeId, Published, State};
use trust::authority::Authority;

pub use self::setup::{IMAGE, Membership};
use crate::{
    host::{Host, Hosts},
    invariants,
    model::{
        network::{CLIENTS, Network},
        processes::Processes,
        store::Store,
    },
    node::Surroundings,
    oracle::Oracle,
    runtime::{
        executor::Executor,
        meters, time,
        trace::{self, event},
    },
    sender::Sender,
};

/// Interval between two checks of files. A missing file stays missing for longer.
const FILE_CHECKS: Duration = Duration::from_millis(200);
/// Replicas are compared at the multiples of this index. A comparison reads both states whole, and a difference lasts.
const REPLICA_CHECKS: u32 = 8;
/// A growing cluster has its costly checks this many times less often.
const SAMPLING: u32 = 8;
/// How long the cluster may take to come to rest. The longest regular wait is a minute, for the next search for files.
pub const REST_TIMEOUT: Duration = Duration::from_secs(300);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// The invariants are checked after each step, and the log is short, so that short runs transfer whole states.
    Small,
    /// Replicas and files are checked less often.
    Growing,
    /// The invariants are checked on request, the log is as long as in production, and the hosts' work is measured.
    Large,
}

pub struct World {
    size: Size,
    /// Also those that are gone.
    pub hosts: Hosts,
    pub network: Network,
    pub processes: Processes,
    pub store: Store,
    pub clients: Executor,
    pub oracle: Oracle,
    /// The newest state that any node has applied.
    pub latest: Published,
    surroundings: Surroundings,
    authority: Authority,
    /// The index of each node's state after its last step.
    indexes: BTreeMap<NodeId, u64>,
    births: invariants::Births,
    replicas: invariants::Replicas,
    next_file_check: Duration,
}

impl World {
    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.latest.view)
    }

    pub fn host_mut(&mut self, id: NodeId) -> anyhow::Result<&mut Host> {
        self.hosts
            .get_mut(&id)
            .with_context(|| format!("node{id} has no host"))
    }

    pub fn sender(&self) -> Sender {
        Sender::new(self.network.port(CLIENTS), self.oracle.clone())
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.hosts
            .values()
            .find_map(Host::node)?
            .cluster
            .raft
            .status()
            .leader
    }

    pub fn voters(&self) -> BTreeSet<NodeId> {
        let leader = self.leader().and_then(|id| self.hosts[&id].node());
        leader
            .into_iter()
            .flat_map(|node| node.cluster.raft.status().voters)
            .collect()
    }

    /// Jumps to the next event, but not beyond `limit`. Runs what is due, and checks the invariants.
    pub fn step(&mut self, limit: Duration) -> anyhow::Result<()> {
        let next = limit.min(self.network.due()).min(self.clients.due());
        time::advance_to(self.hosts.values().map(Host::due).fold(next, Duration::min));

        let now = time::now();
        self.network.step();
        if self.clients.due() <= now {
            self.clients.run_tasks()?;
        }
        let due = self.hosts.values().filter(|host| host.due() <= now);
        for id in Vec::from_iter(due.map(|host| host.id)) {
            self.step_host(id)?;
        }

        if self.size != Size::Large {
            self.check_hosts();
        }
        match trace::violation() {
            Some(violation) => bail!(violation),
            None => Ok(()),
        }
    }

    fn step_host(&mut self, id: NodeId) -> anyhow::Result<()> {
        let size = self.size;
        let host = self.host_mut(id)?;
        // An agent may apply an entry and answer a client in the step in which it ends.
        let published = host.node().map(|node| node.cluster.raft.published());
        match size {
            Size::Large => meters::time(id, || host.step())?,
            _ => host.step()?,
        }

        let Some(published) = published.map(|published| published.borrow().clone()) else {
            return Ok(());
        };
        let is_changed = self.indexes.insert(id, published.index) != Some(published.index);
        if is_changed
            && size != Size::Large
            && published
                .index
                .is_multiple_of((REPLICA_CHECKS * self.sampling()).into())
        {
            self.replicas.compare(id, &published);
        }
        if published.index > self.latest.index {
            self.follow(published)?;
        }
        Ok(())
    }

    fn sampling(&self) -> u32 {
        if self.size == Size::Growing {
            SAMPLING
        } else {
            1
        }
    }

    fn follow(&mut self, newest: Published) -> anyhow::Result<()> {
        event!("entry {} is applied", newest.index);
        let before = std::mem::replace(&mut self.latest, newest).view;
        let state = self.state();

        self.start_newcomers()?;
        self.switch_off_abandoned();
        self.oracle
            .observe(&state, |node| self.hosts[&node].is_doomed);
        if self.size != Size::Large {
            invariants::check_state(&state);
            invariants::check_losses(&before, &state, &self.hosts, &mut self.births);
        }
        Ok(())
    }

    /// Whoever removes a node by force answers for the end of its guests.
    fn switch_off_abandoned(&mut self) {
        for host in self.hosts.values_mut() {
            if host.is_doomed && !host.is_gone && self.latest.view.was_removed(host.id) {
                let mut has_guests = false;
                self.processes.for_each(|_, process| {
                    has_guests |= process.host == host.id && process.is_running
                });
                if has_guests {
                    host.switch_off();
                }
            }
        }
    }

    fn check_hosts(&mut self) {
        invariants::check_places(&self.latest.view, &self.processes);
        if self.next_file_check <= time::now() {
            self.next_file_check = time::now() + FILE_CHECKS * self.sampling();
            invariants::check_files(
                &self.latest.view,
                &self.hosts,
                &self.processes,
                &self.births,
            );
        }
    }

    pub fn check_invariants(&mut self) -> anyhow::Result<()> {
        invariants::check_state(&self.latest.view);
        self.next_file_check = Duration::ZERO;
        self.check_hosts();
        self.run_for(time::TICK)
    }

    pub fn run_for(&mut self, span: Duration) -> anyhow::Result<()> {
        let end = time::now() + span;
        while time::now() < end {
            self.step(end)?;
        }
        Ok(())
    }

    /// Runs until `is_reached`, which is asked ten times a second. Fails after `timeout`.
    pub fn run_until(
        &mut self,
        goal: &str,
        timeout: Duration,
        mut is_reached: impl FnMut(&Self) -> anyhow::Result<bool>,
    ) -> anyhow::Result<()> {
        let deadline = time::now() + timeout;
        while !is_reached(self)? {
            if time::now() > deadline {
                bail!("waited {timeout:?} for {goal}");
            }
            self.run_for(Duration::from_millis(100))?;
        }
        Ok(())
    }

    /// Runs until a client has done `work`.
    pub fn run_client<T: Send + 'static>(
        &mut self,
        work: impl Future<Output = T> + Send + 'static,
    ) -> anyhow::Result<T> {
        let (done, mut result) = tokio::sync::oneshot::channel();
        self.clients
            .spawn(async move { drop(done.send(work.await)) });

        loop {
            self.step(time::NEVER)?;
            if let Ok(result) = result.try_recv() {
                return Ok(result);
            }
        }
    }

    pub fn wait_for_rest(&mut self) -> anyhow::Result<()> {
        self.wait_until_none(|world| {
            Ok(invariants::unfinished_work(
                &world.state(),
                &world.processes,
            ))
        })
    }

    /// Runs until `problem` finds none.
    pub fn wait_until_none(
        &mut self,
        problem: impl Fn(&Self) -> anyhow::Result<Option<String>>,
    ) -> anyhow::Result<()> {
        let deadline = time::now() + REST_TIMEOUT;
        while let Some(problem) = problem(self)? {
            if time::now() > deadline {
                bail!("after {REST_TIMEOUT:?} without faults, {problem}");
            }
            self.run_for(Duration::from_millis(200))?;
        }
        Ok(())
    }
}
