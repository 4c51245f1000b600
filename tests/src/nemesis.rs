//! Causes random faults in a cluster whose agents run on separate hosts, and ends them again. Links and processes fail.
//! The faults are the same for the same seed.

use std::{
    collections::BTreeSet,
    fmt,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use rustix::process::Signal;

use crate::{
    cluster::{Cluster, signal},
    random::Random,
};

/// Time for which an agent is stopped (`SIGSTOP`).
const STOPPED: Duration = Duration::from_secs(5);
/// Number of times that a flapping link goes down and up again.
const FLAPS: u64 = 8;

/// A fault. Nodes are numbered from 1.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Fault {
    /// A node's link is down. Neither nodes nor clients can reach the node.
    Unplugged(usize),
    /// Packets from a node to the other nodes are lost.
    Mute(usize),
    /// Packets from the other nodes to a node are lost.
    Deaf(usize),
    /// The nodes are divided into two groups that cannot reach each other. The set contains one of the groups. Clients
    /// can reach all nodes.
    Split(BTreeSet<usize>),
    /// Two nodes cannot reach each other. All other connections work.
    Apart(usize, usize),
    /// A node's link goes down and up several times.
    Flapping(usize),
    /// An agent is stopped with `SIGSTOP` and then continues.
    Stopped(usize),
    /// Agents are killed at the same time and then restarted.
    Killed(BTreeSet<usize>),
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Unplugged(node) => write!(f, "the link of node{node} is down"),
            Self::Mute(node) => write!(f, "packets from node{node} to other nodes are lost"),
            Self::Deaf(node) => write!(f, "packets from other nodes to node{node} are lost"),
            Self::Split(side) => write!(f, "nodes {side:?} are separated from the others"),
            Self::Apart(one, other) => {
                write!(f, "node{one} and node{other} cannot reach each other")
            }
            Self::Flapping(node) => write!(f, "the link of node{node} goes down and up"),
            Self::Stopped(node) => write!(f, "the agent of node{node} is stopped"),
            Self::Killed(nodes) => write!(f, "the agents of nodes {nodes:?} are killed"),
        }
    }
}

/// Chooses faults at random and causes them.
#[derive(Debug)]
pub struct Nemesis {
    random: Random,
    begun: Instant,
    /// Divisions into two groups that were not used yet. Every division is used before one is repeated.
    splits: Vec<BTreeSet<usize>>,
    /// Number of faults so far, by kind.
    kinds: [u32; KINDS],
}

const KINDS: usize = 8;

impl Nemesis {
    /// Creates a sequence of faults that depends only on the seed and the number of nodes, except that half of the
    /// faults hit the node that leads at that time.
    pub fn new(seed: u64) -> Self {
        Self {
            random: Random::new(seed),
            begun: Instant::now(),
            splits: Vec::new(),
            kinds: [0; KINDS],
        }
    }

    /// Causes a random fault, ends it, and waits for up to 2.5 seconds. Returns the fault. Fails if an agent has ended
    /// by itself.
    pub fn strike(&mut self, cluster: &mut Cluster) -> anyhow::Result<Fault> {
        none_ended(cluster)?;
        let fault = self.choose(cluster);
        let hold = self.random.millis(300, 4_000);
        self.inflict(cluster, &fault, hold)?;
        // The next fault sometimes comes before the cluster has recovered.
        let calm = self.random.millis(0, 2_500);
        sleep(calm);
        Ok(fault)
    }

    /// Causes a fault and ends it after `hold`. Flapping links and stopped agents have durations of their own.
    pub fn inflict(
        &mut self,
        cluster: &mut Cluster,
        fault: &Fault,
        hold: Duration,
    ) -> anyhow::Result<()> {
        let at = self.begun.elapsed();
        eprintln!("{:8.3} s: {fault}, for {hold:?}", at.as_secs_f64());
        match fault {
            Fault::Flapping(node) => {
                for _ in 0..FLAPS {
                    cluster.network()?.unplug(*node)?;
                    sleep(self.random.millis(20, 400));
                    cluster.network()?.plug(*node)?;
                    sleep(self.random.millis(20, 400));
                }
                Ok(())
            }
            Fault::Stopped(node) => {
                let pid = cluster
                    .node(*node)
                    .pid()
                    .context("the agent does not run")?;
                signal(pid, Signal::STOP)?;
                sleep(STOPPED);
                signal(pid, Signal::CONT)
            }
            Fault::Killed(nodes) => {
                for node in nodes {
                    let pid = cluster
                        .node(*node)
                        .pid()
                        .context("the agent does not run")?;
                    signal(pid, Signal::KILL)?;
                }
                for node in nodes {
                    cluster.node_mut(*node).kill()?;
                }
                sleep(hold / 2);
                for node in nodes {
                    cluster.node_mut(*node).start()?;
                }
                Ok(())
            }
            Fault::Unplugged(node) => {
                cluster.network()?.unplug(*node)?;
                sleep(hold);
                cluster.network()?.plug(*node)
            }
            Fault::Mute(_) | Fault::Deaf(_) | Fault::Split(_) | Fault::Apart(..) => {
                let ways = lost_directions(fault, cluster.agents.len());
                for (from, to) in &ways {
                    cluster.network()?.cut(*from, *to)?;
                }
                sleep(hold);
                for (from, to) in &ways {
                    cluster.network()?.join(*from, *to)?;
                }
                Ok(())
            }
        }
    }

    fn choose(&mut self, cluster: &Cluster) -> Fault {
        let nodes = cluster.agents.len();
        // Kinds of faults that occurred less often come first, so that all kinds occur about equally often.
        let least = self.kinds.iter().min().copied().unwrap_or_default();
        let mut open: Vec<usize> = (0..KINDS)
            .filter(|kind| self.kinds[*kind] <= least + 1)
            .collect();
        let kind = self.random.pick(&mut open);
        self.kinds[kind] += 1;
        // Half of the faults hit the leader, if an agent knows one.
        let leader = match leader_now(cluster) {
            Some(leader) if self.random.percent(50) => Some(leader),
            _ => None,
        };
        let node = leader.unwrap_or_else(|| self.node(nodes));
        match kind {
            0 => Fault::Unplugged(node),
            1 => Fault::Mute(node),
            2 => Fault::Deaf(node),
            3 => Fault::Split(self.split(nodes)),
            4 => Fault::Apart(node, node % nodes + 1),
            5 => Fault::Flapping(node),
            6 => Fault::Stopped(node),
            _ => Fault::Killed(match self.random.below(3) {
                0 => (1..=nodes).collect(),
                1 => [node, node % nodes + 1].into(),
                _ => [node].into(),
            }),
        }
    }

    fn node(&mut self, nodes: usize) -> usize {
        self.random.below(nodes as u64) as usize + 1
    }

    fn split(&mut self, nodes: usize) -> BTreeSet<usize> {
        if self.splits.is_empty() {
            self.splits = splits(nodes);
        }
        self.random.pick(&mut self.splits)
    }
}

/// Returns every way to divide the nodes into two groups. Each is represented by the group without the last node.
pub fn splits(nodes: usize) -> Vec<BTreeSet<usize>> {
    (1..1 << (nodes - 1))
        .map(|side: usize| {
            (1..nodes)
                .filter(|node| side & (1 << (node - 1)) != 0)
                .collect()
        })
        .collect()
}

/// Returns the pairs of nodes, as (from, to), between which packets are lost.
fn lost_directions(fault: &Fault, nodes: usize) -> Vec<(usize, usize)> {
    let lost = |from: usize, to: usize| match fault {
        Fault::Mute(node) => from == *node,
        Fault::Deaf(node) => to == *node,
        Fault::Split(side) => side.contains(&from) != side.contains(&to),
        Fault::Apart(one, other) => (from, to) == (*one, *other) || (to, from) == (*one, *other),
        _ => false,
    };
    (1..=nodes)
        .flat_map(|from| (1..=nodes).map(move |to| (from, to)))
        .filter(|(from, to)| from != to && lost(*from, *to))
        .collect()
}

/// Returns the number of the leader according to the first agent that knows one. Does not wait for an election.
fn leader_now(cluster: &Cluster) -> Option<usize> {
    cluster.agents.iter().find_map(|agent| {
        let status = agent.json(&["status", "--timeout", "1s"]).ok()?;
        let leader = status["leader"].as_str()?;
        let at = cluster.agents.iter().position(|one| one.name == leader)?;
        Some(at + 1)
    })
}

/// Fails if an agent has ended by itself.
pub fn none_ended(cluster: &mut Cluster) -> anyhow::Result<()> {
    for agent in &mut cluster.agents {
        anyhow::ensure!(
            !agent.has_ended()?,
            "{} has ended by itself:\n{}",
            agent.name,
            agent.log_tail()
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_division_is_returned_once() {
        assert_eq!(splits(3).len(), 3);
        let five = splits(5);
        assert_eq!(five.len(), 15);
        let different: BTreeSet<_> = five.iter().collect();
        assert_eq!(different.len(), 15);
        assert!(five.iter().all(|side| !side.is_empty() && side.len() < 5));
    }

    #[test]
    fn each_fault_interrupts_the_right_directions() {
        assert_eq!(lost_directions(&Fault::Mute(2), 3), [(2, 1), (2, 3)]);
        assert_eq!(lost_directions(&Fault::Deaf(2), 3), [(1, 2), (3, 2)]);
        assert_eq!(lost_directions(&Fault::Apart(1, 3), 3), [(1, 3), (3, 1)]);
        let split = lost_directions(&Fault::Split([1, 2].into()), 3);
        assert_eq!(split, [(1, 3), (2, 3), (3, 1), (3, 2)]);
    }
}
