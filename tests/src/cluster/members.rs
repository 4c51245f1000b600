//! Adds nodes to a [`Cluster`], with join tokens as a user does.

use std::{
    net::TcpListener,
    os::{
        linux::net::SocketAddrExt as _,
        unix::net::{SocketAddr, UnixDatagram},
    },
    process,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicU32, Ordering},
    },
};

use anyhow::Context as _;

use super::{Agent, Cluster};
use crate::{
    fpagent::{self, Answer},
    network::{Namespace, address},
};

/// Port of agents on separate hosts.
const PORT: u16 = 7841;

impl Cluster {
    /// Creates an agent that is not a member of the cluster yet. Its data directory does not exist.
    pub fn newcomer(&self, name: &str) -> anyhow::Result<Agent> {
        Ok(self.agent(name, format!("127.0.0.1:{}", free_port()?), None))
    }

    fn agent(&self, name: &str, listen: String, host: Option<Arc<Namespace>>) -> Agent {
        Agent::new(name, self.folder.path().join(name), listen, host)
    }

    /// Runs `fpagent join` for an agent with this join token.
    pub fn join(agent: &Agent, token: &str) -> anyhow::Result<Answer> {
        let data = agent.data.display().to_string();
        let args = [
            "join",
            "--data-dir",
            &data,
            "--name",
            &agent.name,
            "--listen",
            &agent.listen,
            "--token",
            token,
        ];
        fpagent::run_on(agent.host.as_deref(), None, &args)
    }

    /// Creates the node with this number, and starts its agent. The first node creates the cluster; the others join it.
    pub(super) fn add_numbered(
        &mut self,
        number: usize,
        program: Option<&str>,
    ) -> anyhow::Result<()> {
        let name = format!("node{number}");
        let mut agent = match &self.network {
            Some(network) => {
                let host = Arc::clone(network.host(number));
                self.agent(&name, format!("{}:{PORT}", address(number)), Some(host))
            }
            None => self.newcomer(&name)?,
        };
        if let Some(program) = program {
            agent.set_program(program);
        }
        if number > 1 {
            return self.join_and_start(1, agent).map(drop);
        }
        let data = agent.data.display().to_string();
        let args = [
            "init",
            "--data-dir",
            &data,
            "--name",
            &agent.name,
            "--listen",
            &agent.listen,
        ];
        fpagent::run(None, &args)?.success()?;
        self.start_joined(agent).map(drop)
    }

    /// Creates a join token through the node `through`. `ttl` is its lifetime, such as `5m`.
    pub fn token(&self, through: usize, ttl: &str) -> anyhow::Result<String> {
        let created = self
            .node(through)
            .json(&["token", "create", "--ttl", ttl])?;
        Ok(created["token"].as_str().context("no token")?.to_owned())
    }

    /// Adds a node `name` to the cluster with a token from the node `through`, and starts its agent. Returns the new
    /// node's number.
    pub fn add_node(&mut self, through: usize, name: &str) -> anyhow::Result<usize> {
        let agent = self.newcomer(name)?;
        self.join_and_start(through, agent)
    }

    fn join_and_start(&mut self, through: usize, agent: Agent) -> anyhow::Result<usize> {
        Self::join(&agent, &self.token(through, "5m")?)?.success()?;
        self.start_joined(agent)
    }

    /// Starts an agent that has already joined, and adds it to [`Cluster::agents`]. Returns its number.
    pub fn start_joined(&mut self, mut agent: Agent) -> anyhow::Result<usize> {
        agent.start()?;
        agent.wait_answers()?;
        self.agents.push(agent);
        Ok(self.agents.len())
    }
}

/// Returns a free port of this host. No other test gets it while this process runs, even if nothing listens on it.
///
/// The port is below the range from which the kernel assigns ports to connections, because tests that run at the same
/// time may use thousands of ports from that range. Each test process starts its search at a different port.
pub fn free_port() -> anyhow::Result<u16> {
    const FIRST: u32 = 10_000;
    const PORTS: u32 = 20_000;
    const PER_PROCESS: u32 = 32;
    static NEXT: AtomicU32 = AtomicU32::new(0);
    static RESERVED: Mutex<Vec<UnixDatagram>> = Mutex::new(Vec::new());
    for _ in 0..PORTS {
        let next = NEXT.fetch_add(1, Ordering::Relaxed);
        let offset = process::id().wrapping_mul(PER_PROCESS).wrapping_add(next) % PORTS;
        let port = u16::try_from(FIRST + offset)?;
        // Only one socket can have an abstract name, and the kernel frees the name when the process ends.
        let name = SocketAddr::from_abstract_name(format!("fp-tests-port-{port}"))?;
        if let Ok(reservation) = UnixDatagram::bind_addr(&name)
            && TcpListener::bind(("127.0.0.1", port)).is_ok()
        {
            let mut reserved = RESERVED.lock().unwrap_or_else(PoisonError::into_inner);
            reserved.push(reservation);
            return Ok(port);
        }
    }
    anyhow::bail!("no port is free")
}
