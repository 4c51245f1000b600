//! All hosts and clients of a run, which advance together.

use std::{fs, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, anyhow, bail};
use domain::{
    Blob, Command, CreateToken, DiskBlob, GuestAgent, ImageId, ImportImage, Join, NodeId,
    Published, State, TokenId, features, version::NEWEST,
};
use parking_lot::Mutex;
use qemu::{confinement::Confinement, layout::Layout};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::sync::oneshot;
use trust::{
    authority::Authority,
    identity::{Identity, LocalNode, Member},
};
use ulid::Ulid;

use crate::{
    host::Host,
    invariants,
    model::{network::Network, processes::Processes, store::Store},
    node::Surroundings,
    runtime::{
        executor::Executor,
        isolation, time,
        trace::{self, event},
    },
};

/// The name of the image of all VMs.
pub const IMAGE: &str = "tiny";

/// Time limit for each step of the cluster's setup.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const HOUR_MS: u64 = 3_600_000;

/// The newest state that any node has applied. Clients choose from it what to ask for.
pub type Latest = Arc<Mutex<Published>>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Size {
    /// The invariants are checked after each step, and the log is short, so that short runs transfer whole states.
    Small,
    /// The invariants are checked on request, and the log is as long as in production.
    Large,
}

pub struct World {
    size: Size,
    /// In the order of their numbers, which begin with 1.
    pub hosts: Vec<Host>,
    pub network: Network,
    pub processes: Processes,
    pub store: Store,
    pub clients: Executor,
    pub latest: Latest,
    births: invariants::Births,
}

impl World {
    /// Founds a cluster of `nodes`, and imports an image. `options` are those of all agents.
    pub fn found(nodes: u64, size: Size, options: Vec<String>) -> anyhow::Result<Self> {
        let mut world = Self {
            size,
            hosts: Vec::new(),
            births: invariants::Births::default(),
            network: Network::default(),
            processes: Processes::default(),
            store: Store::mount()?,
            clients: Executor::new()?,
            latest: Arc::new(Mutex::new(Published {
                index: 0,
                view: Arc::default(),
            })),
        };

        let unused = Layout::create(&Path::new(isolation::ROOT).join("unused"), None)?;
        let surroundings = Surroundings {
            network: world.network.clone(),
            processes: world.processes.clone(),
            confinement: Arc::new(Confinement::new(&unused, Vec::new())?),
            has_short_log: size == Size::Small,
            options,
        };
        let authority = Authority::create(Ulid::new())?;
        for id in 1..=nodes {
            world.add_host(&surroundings, &authority, id)?;
        }

        world.run_until("all features", SETUP_TIMEOUT, |world| {
            Ok(world.state().features == *features::supported())
        })?;
        world.import_image()?;
        Ok(world)
    }

    pub fn state(&self) -> Arc<State> {
        Arc::clone(&self.latest.lock().view)
    }

    pub fn host_mut(&mut self, id: NodeId) -> &mut Host {
        &mut self.hosts[id as usize - 1]
    }

    /// Advances everything by a tick, and checks the invariants.
    pub fn step(&mut self) -> anyhow::Result<()> {
        time::advance();
        self.network.step();
        self.clients.step();
        for host in &self.hosts {
            host.step();
        }

        let before = self.state();
        let is_new = self.follow_state();
        if self.size == Size::Small {
            if is_new {
                invariants::check_state(&self.state());
                invariants::check_losses(&before, &self.state(), &self.hosts, &mut self.births);
            }
            invariants::check_hosts(&self.state(), &self.hosts, &self.processes);
        }
        match trace::violation() {
            Some(violation) => bail!(violation),
            None => Ok(()),
        }
    }

    /// The next step fails if an invariant is violated.
    pub fn check_invariants(&self) {
        let state = self.state();
        invariants::check_state(&state);
        invariants::check_places(&state, &self.processes);
        invariants::check_files(&state, &self.hosts, &self.processes);
    }

    pub fn leader(&self) -> Option<NodeId> {
        self.hosts.first()?.node()?.cluster.raft.status().leader
    }

    /// Returns whether any node has a newer state than before.
    fn follow_state(&self) -> bool {
        let nodes = self.hosts.iter().filter_map(Host::node);
        let states = nodes.map(|node| node.cluster.raft.published().borrow().clone());
        let mut latest = self.latest.lock();
        match states.max_by_key(|state| state.index) {
            Some(newest) if newest.index > latest.index => {
                event!("entry {} is applied", newest.index);
                *latest = newest;
                true
            }
            _ => false,
        }
    }

    pub fn run_for(&mut self, span: Duration) -> anyhow::Result<()> {
        let end = time::now() + span;
        while time::now() < end {
            self.step()?;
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

    /// Does what `fpagent init` or `fpagent join` does, and starts the agent.
    fn add_host(
        &mut self,
        surroundings: &Surroundings,
        authority: &Authority,
        id: NodeId,
    ) -> anyhow::Result<()> {
        let own = member(id);
        if id > 1 {
            self.admit(&own, authority)?;
        }

        let cluster = authority.cluster();
        let local = LocalNode {
            authority: Authority::from_der(cluster, authority.certificate(), &authority.key_der())?,
            credentials: authority.issue_node(id, &own.name)?,
            replacement: None,
            identity: Identity {
                cluster,
                incarnation: cluster,
                node: id,
                name: own.name,
                listen: own.address.clone(),
                advertise: own.address,
                members: (1..=id).map(member).collect(),
            },
        };
        let mut host = Host::new(surroundings.clone(), &local)?;
        host.start_agent()?;
        self.hosts.push(host);

        self.run_until("a new node's report", SETUP_TIMEOUT, |world| {
            let state = world.state();
            Ok(state.nodes.get(&id).is_some_and(|node| node.has_started()))
        })
    }

    fn admit(&mut self, newcomer: &Member, authority: &Authority) -> anyhow::Result<()> {
        let key_hash = Sha256::digest(&newcomer.name).into();
        let in_an_hour = time::wall_clock().as_millis() as u64 + HOUR_MS;

        self.propose(CreateToken {
            id: TokenId(Ulid::new().0),
            key_hash,
            expires_at: in_an_hour,
            authority: authority.fingerprint(),
            is_ephemeral: false,
        })?;
        self.propose(Join {
            key_hash,
            name: newcomer.name.clone(),
            address: newcomer.address.clone(),
            newest_version: NEWEST,
            start_by: in_an_hour,
            features: features::supported().clone(),
        })
    }

    /// Puts the files of an image on the first node. Nothing ever looks into them.
    fn import_image(&mut self) -> anyhow::Result<()> {
        let folder = self.hosts[0].disk.root().join("images");
        let node = self.hosts[0].node().context("no agent")?;
        let pin = node.storage.pins.pin();
        let blob = |content: &str| {
            let sha256: [u8; 32] = Sha256::digest(content).into();
            pin.add_blob(sha256);
            fs::write(folder.join(hex(&sha256)), content)?;
            anyhow::Ok(Blob {
                sha256,
                size_bytes: content.len() as u64,
            })
        };

        let image = ImportImage {
            id: ImageId(Ulid::new().0),
            name: IMAGE.to_owned(),
            kernel: Some(blob("kernel")?),
            initrd: None,
            disk: Some(DiskBlob {
                blob: blob("disk")?,
                virtual_bytes: 64 << 20,
                lower: Vec::new(),
            }),
            cmdline: String::new(),
            ready_line: None,
            boot_timeout_ms: 60_000,
            guest_agent: GuestAgent::None,
            firmware: None,
            is_layer: false,
            hardware: Default::default(),
            node: 1,
        };
        self.propose(image)
    }

    /// Proposes a command on the first node, and runs until it is applied.
    fn propose(&mut self, command: impl Into<Command>) -> anyhow::Result<()> {
        let command = command.into();
        let node = Arc::clone(self.hosts[0].node().context("no agent")?);
        let (done, mut outcome) = oneshot::channel();
        self.hosts[0].spawn(async move { drop(done.send(node.cluster.report(command).await)) });

        self.run_until("a command", SETUP_TIMEOUT, |_| match outcome.try_recv() {
            Ok(Some(Ok(()))) => Ok(true),
            Ok(other) => Err(anyhow!("a command of the setup has failed: {other:?}")),
            Err(_) => Ok(false),
        })
    }
}

fn member(id: NodeId) -> Member {
    Member {
        id,
        name: format!("node{id}"),
        address: format!("10.0.{}.{}:7700", id / 250, id % 250 + 1),
    }
}
