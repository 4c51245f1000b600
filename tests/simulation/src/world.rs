//! All hosts and clients of a run, which advance together.

mod setup;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, bail};
use common::cluster::heartbeats::OFFLINE_AFTER;
use domain::{NodeId, Published, State};
use trust::authority::Authority;

pub use self::setup::{IMAGE, Membership};
use crate::{
    coverage::{self, Mark},
    host::{Host, Hosts},
    invariants,
    model::{
        network::{CLIENTS, Network},
        processes::Processes,
        store::Store,
    },
    node::Surroundings,
    oracle::Oracle,
    requests::Request,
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
    /// True while the cluster runs on a backup that is older than the hosts.
    pub is_restoring: bool,
    /// True once a fault has begun to take a node away that can vote.
    pub has_lost_permanent_node: bool,
    surroundings: Surroundings,
    authority: Authority,
    /// The index of each node's state after its last step.
    indexes: BTreeMap<NodeId, u64>,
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
            self.check_guests();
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
        if self.size != Size::Large {
            invariants::check_state(&state);
        }
        if self.is_restoring {
            return Ok(());
        }

        self.oracle.observe(&state, &self.hosts);
        coverage::count_events(&before, &state);
        if self.size == Size::Small {
            self.oracle.try_requests();
        }
        if self.size != Size::Large {
            let changed = state.snapshots.differences(&before.snapshots);
            for snapshot in changed.filter_map(|(_, _, now)| now) {
                invariants::check_durability(snapshot, &self.hosts);
            }
        }
        Ok(())
    }

    fn check_guests(&self) {
        for event in self.processes.take_events() {
            self.oracle.observe_guest(event, self.is_restoring);
        }
    }

    /// During a restore, the oracle keeps the state from before it. No guest may move, and no named file may vanish.
    fn check_hosts(&mut self) {
        let state = self.oracle.state();
        invariants::check_places(&state, &self.processes);
        if self.next_file_check <= time::now() {
            self.next_file_check = time::now() + FILE_CHECKS * self.sampling();
            invariants::check_files(&state, &self.hosts, &self.processes);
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
        })?;

        Mark::Rest.count();
        self.collect_garbage();
        for snapshot in self.state().snapshots.values() {
            invariants::check_durability(snapshot, &self.hosts);
        }
        self.run_for(time::TICK)
    }

    /// Lets all nodes look for unused files now. That is safe at any moment, but most runs end before the regular search.
    pub fn collect_garbage(&self) {
        for host in self.hosts.values() {
            if let Some(node) = host.node().cloned() {
                host.spawn(async move { node.storage.left_over.notify_one() });
            }
        }
    }

    /// Sends a request that must succeed. Returns the id of what it has created.
    pub fn demand(&mut self, request: impl Into<Request>) -> anyhow::Result<String> {
        self.run_client(self.patient_sender().demand(request.into()))
    }

    /// A client that outlasts elections.
    pub fn patient_sender(&self) -> Sender {
        let mut sender = self.sender();
        sender.timeout = REST_TIMEOUT;
        sender.attempts = u32::MAX;
        sender
    }

    /// Runs until only members have agents, and each is up to date and knows that all are online.
    pub fn wait_for_health(&mut self) -> anyhow::Result<()> {
        self.run_until("all nodes", REST_TIMEOUT, |world| Ok(world.is_healthy()))?;
        // Heartbeats spread how much room each node has.
        self.run_for(OFFLINE_AFTER)?;
        for host in self.hosts.values_mut() {
            host.has_had_fault = false;
        }
        Ok(())
    }

    fn is_healthy(&self) -> bool {
        let members = BTreeSet::from_iter(self.state().nodes.keys().copied());
        let mut hosts = self.hosts.values().filter(|host| !host.is_gone);
        self.voters().is_subset(&members)
            && hosts.all(|host| {
                host.node().is_some_and(|node| {
                    node.cluster.raft.published().borrow().index == self.latest.index
                        && node.cluster.heartbeats.online().as_ref() == Some(&members)
                })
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
