//! Starts a cluster of agent processes on this machine. Dropping the [`Cluster`] kills the agents and their guests.

mod agent;
mod members;
mod rebuild;
mod settling;
mod vms;

use std::{fs, os::unix::fs::PermissionsExt as _, path::Path, time::Duration};

use anyhow::Context as _;
use os::{cgroups::Cgroups, failpoint};
use rustix::process::Signal;
use serde_json::Value;

use self::agent::link;
use crate::{network::Network, panics, processes, wait_for};

pub use self::{agent::Agent, members::free_port};
pub use crate::{
    processes::{is_alive, signal},
    timeouts::TIMEOUT,
};

/// Time limit for the kernel to free the memory of killed processes.
const TEARDOWN: Duration = Duration::from_secs(10);

/// A cluster of agents.
#[derive(Debug)]
pub struct Cluster {
    /// The agents, named node1, node2, …
    pub agents: Vec<Agent>,
    folder: tempfile::TempDir,
    /// `None` if all agents run on this host.
    network: Option<Network>,
    /// True if dropping the cluster prints the agents' logs.
    pub prints_logs: bool,
}

impl Cluster {
    /// Starts a cluster of `nodes` agents and waits until all are online and the voters are chosen. The agents run on
    /// this host, or on separate hosts if `FP_LINK` is set.
    pub fn start(nodes: usize) -> anyhow::Result<Self> {
        Self::start_in(nodes, folder()?)
    }

    /// Does the same as [`Cluster::start`], in the given folder.
    pub fn start_in(nodes: usize, folder: tempfile::TempDir) -> anyhow::Result<Self> {
        let network = link().map(|_| Network::of(nodes)).transpose()?;
        Self::start_on(nodes, folder, network, None)
    }

    /// Does the same as [`Cluster::start`], with each agent on a host of its own.
    pub fn start_apart(nodes: usize) -> anyhow::Result<Self> {
        Self::start_on(nodes, folder()?, Some(Network::of(nodes)?), None)
    }

    /// Does the same as [`Cluster::start`], with agents that run `program`, such as a released version.
    pub fn start_running(nodes: usize, program: &str) -> anyhow::Result<Self> {
        Self::start_on(nodes, folder()?, None, Some(program))
    }

    fn start_on(
        nodes: usize,
        folder: tempfile::TempDir,
        network: Option<Network>,
        program: Option<&str>,
    ) -> anyhow::Result<Self> {
        panics::keep();
        let mut cluster = Self {
            prints_logs: true,
            agents: Vec::new(),
            folder,
            network,
        };
        // Leases do not end until the test disturbs an agent. Tests with separate hosts cut links instead.
        if cluster.network.is_none() {
            fs::write(cluster.folder().join(failpoint::UNDISTURBED), "")?;
        }
        for number in 1..=nodes {
            cluster.add_numbered(number, program)?;
        }
        // Each node learns from the others' lease renewals that they are online, and uses this to answer requests.
        cluster.wait_online(nodes)?;
        cluster.wait_all_voters()?;
        cluster.check_accelerator()?;
        Ok(cluster)
    }

    /// Limits second copies to sandboxes, for a test of transfers or of last copies, which must know which nodes have an
    /// image or a snapshot. Call it before the first import.
    pub fn with_single_copies(self) -> anyhow::Result<Self> {
        self.node(1)
            .fp(&["store", "copies", "sandboxes"])?
            .success()?;
        Ok(self)
    }

    /// Checks that all nodes offer the accelerator in `FP_TEST_ACCELERATOR`, if that is set. Without this, a run for KVM
    /// would also pass in emulation.
    fn check_accelerator(&self) -> anyhow::Result<()> {
        let (Ok(accelerator), Some(agent)) =
            (std::env::var("FP_TEST_ACCELERATOR"), self.agents.first())
        else {
            return Ok(());
        };

        wait_for(
            &format!("all nodes to offer {accelerator}"),
            TIMEOUT,
            || {
                let list = agent.json(&["node", "ls"])?;
                let nodes = list["items"].as_array().context("no items")?;
                let mut offers = nodes
                    .iter()
                    .map(|node| node["capacity"]["accelerators"].to_string());
                Ok(offers
                    .all(|offer| offer.contains(&accelerator))
                    .then_some(()))
            },
        )
    }

    /// Starts a cluster and imports the tiny image as `tiny`.
    pub fn with_image(nodes: usize) -> anyhow::Result<Self> {
        let cluster = Self::start(nodes)?;
        cluster.import("tiny", "")?;
        Ok(cluster)
    }

    /// Starts a cluster and calls [`Cluster::import_minimal`], for guests that only run.
    pub fn with_minimal(nodes: usize) -> anyhow::Result<Self> {
        let cluster = Self::start(nodes)?;
        cluster.import_minimal("")?;
        Ok(cluster)
    }

    /// Starts a cluster and imports the image of [`crate::image::Image::of_guests`] as `guest`.
    pub fn with_guests(nodes: usize) -> anyhow::Result<Self> {
        let cluster = Self::start(nodes)?;
        cluster.import_guest()?;
        Ok(cluster)
    }

    /// Returns an agent. Numbers start at 1.
    pub fn node(&self, number: usize) -> &Agent {
        &self.agents[number - 1]
    }

    /// Returns an agent to be changed. Numbers start at 1.
    pub fn node_mut(&mut self, number: usize) -> &mut Agent {
        &mut self.agents[number - 1]
    }

    /// The folder with all files of the cluster.
    pub fn folder(&self) -> &Path {
        self.folder.path()
    }

    /// The network between the agents. Fails if all agents run on this host.
    pub fn network(&self) -> anyhow::Result<&Network> {
        self.network.as_ref().context("all agents are on one host")
    }

    /// Waits until all agents that answer report that at least `nodes` nodes are online and that there is a leader. An
    /// agent that has just started does not know all nodes yet.
    pub fn wait_online(&self, nodes: usize) -> anyhow::Result<()> {
        wait_for(&format!("{nodes} nodes online"), TIMEOUT, || {
            let mut reports = Vec::new();
            for agent in &self.agents {
                reports.extend(reports_online(agent, nodes)?);
            }
            let is_online = !reports.is_empty() && reports.into_iter().all(|online| online);
            Ok(is_online.then_some(()))
        })
    }

    /// True if the first agent that answers reports that at least `nodes` nodes are online and that there is a leader.
    pub fn is_online(&self, nodes: usize) -> anyhow::Result<bool> {
        for agent in &self.agents {
            if let Some(is_online) = reports_online(agent, nodes)? {
                return Ok(is_online);
            }
        }
        Ok(false)
    }

    /// Returns the leader's number. Waits until there is a leader.
    pub fn leader(&self) -> anyhow::Result<usize> {
        wait_for("a leader", TIMEOUT, || {
            for agent in &self.agents {
                let Ok(list) = agent.json(&["node", "ls"]) else {
                    continue;
                };
                let leader = list["items"]
                    .as_array()
                    .and_then(|all| all.iter().position(|node| node["leader"] == true));
                if let Some(place) = leader {
                    let name = list["items"][place]["name"]
                        .as_str()
                        .unwrap_or_default()
                        .to_owned();
                    return Ok(self
                        .agents
                        .iter()
                        .position(|agent| agent.name == name)
                        .map(|index| index + 1));
                }
            }
            Ok(None)
        })
    }

    /// Returns the data directory of a node. `node` is the node's name, from the output of a command.
    pub fn data_of(&self, node: &Value) -> anyhow::Result<&Path> {
        let name = node.as_str().context("no node")?;
        let agent = self
            .agents
            .iter()
            .find(|agent| agent.name == name)
            .context("no such node")?;
        Ok(&agent.data)
    }

    /// Process ids of all QEMU processes of the cluster, sorted.
    pub fn processes(&self) -> anyhow::Result<Vec<u32>> {
        let mut all = Vec::new();
        for agent in &self.agents {
            all.extend(qemu::host::processes_of(&agent.data)?);
        }
        all.sort_unstable();
        Ok(all)
    }

    /// The last lines of all agents' logs.
    pub fn logs(&self) -> String {
        self.agents
            .iter()
            .map(|agent| format!("--- {}\n{}\n", agent.name, agent.log_tail()))
            .collect()
    }
}

/// True if the agent reports that at least `nodes` nodes are online and have a role, and that there is a leader; `None`
/// if it does not answer.
fn reports_online(agent: &Agent, nodes: usize) -> anyhow::Result<Option<bool>> {
    let answer = agent.fp(&["node", "ls", "-o", "json"])?;
    if answer.code != 0 {
        return Ok(None);
    }
    let list = answer.json()?;
    let all = list["items"].as_array().context("no items")?;
    let online = all.iter().filter(|node| node["state"] == "online").count();
    let leader = all.iter().any(|node| node["leader"] == true);
    let with_role = all
        .iter()
        .filter(|node| node["role"] != Value::Null && node["role"] != "")
        .count();
    Ok(Some(online >= nodes && leader && with_role >= nodes))
}

/// Creates a folder for a cluster, outside the repository: guests run as other users and must be able to pass through,
/// and the paths of sockets are limited to 107 bytes. Like a real data directory, the folder is on a disk.
pub(crate) fn folder() -> anyhow::Result<tempfile::TempDir> {
    let usual = std::env::temp_dir().canonicalize()?;
    let is_in_memory = rustix::fs::statfs(&usual)?.f_type == libc::TMPFS_MAGIC;
    let folder = match is_in_memory {
        true => tempfile::tempdir_in("/var/tmp")?,
        false => tempfile::tempdir_in(usual)?,
    };
    fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o711))?;
    Ok(folder)
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if self.prints_logs {
            // The test runner shows this output only if the test fails.
            eprintln!("{}", self.logs());
            panics::say_again();
        }
        for agent in &mut self.agents {
            if let Err(error) = agent.kill() {
                eprintln!("{}: {error}", agent.name);
            }
        }
        // Processes may use files below the cluster's folder until they have ended.
        let ended = wait_for("all processes of the cluster to end", TIMEOUT, || {
            let left = processes::of_folder(self.folder.path())?;
            for pid in &left {
                // The process may have ended by itself.
                let _ended = signal(*pid, Signal::KILL);
            }
            Ok(left.is_empty().then_some(()))
        });
        if let Err(error) = ended {
            eprintln!("{error}");
        }
        let entries = fs::read_dir(self.folder.path()).into_iter().flatten();
        for path in entries.flatten().map(|entry| entry.path()) {
            let cleaned = if path.is_dir() {
                let detached = helpers::lazy_files::detach(&path);
                remove_groups(&path).and(detached.map_err(Into::into))
            } else if path.extension().is_some_and(|ending| ending == "log") {
                // The log remains if a test has deleted the agent's data directory.
                remove_groups(&path.with_extension(""))
            } else {
                Ok(())
            };
            if let Err(error) = cleaned {
                eprintln!("{}: {error}", path.display());
            }
        }
    }
}

/// Removes the control groups that the killed agent of a data directory has left. A killed process stays in its group
/// until its memory is freed, which is after [`processes::of_folder`] has stopped finding it.
fn remove_groups(data: &Path) -> anyhow::Result<()> {
    let groups = Cgroups::open(None, &common::host::group_name(data));
    wait_for("the control groups to be empty", TEARDOWN, || {
        Ok(groups.close().then_some(()))
    })
}
