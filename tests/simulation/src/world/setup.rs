//! Founds the cluster, and adds hosts and images to it.

use std::{
    collections::BTreeMap,
    fs::{self, File},
    path::Path,
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, anyhow};
use control::node::Node;
use domain::{
    BUILD_MARK, BUILD_PREFIX, Blob, Command, CreateToken, DiskBlob, GuestAgent, ImageId,
    ImportImage, Join, NodeId, OperationId, Published, RecordSteps, Step, TokenId, Vm, features,
    version::NEWEST,
};
use qemu::{confinement::Confinement, layout::Layout};
use sha2::{Digest as _, Sha256};
use storage::blobs::hex;
use tokio::{sync::oneshot, time::Instant};
use trust::{
    authority::Authority,
    identity::{Identity, LocalNode, Member},
};
use ulid::Ulid;

use super::{Size, World};
use crate::{
    host::Host,
    model::{network::Network, processes::Processes, store::Store},
    node::Surroundings,
    oracle::Oracle,
    runtime::{chance, executor::Executor, isolation, time},
};

/// The name of the first image.
pub const IMAGE: &str = "tiny";

/// Time limit for each step of the cluster's setup.
const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
const HOUR_MS: u64 = 3_600_000;
/// Stands for the token with which all ephemeral nodes join.
const EPHEMERAL_KEY: [u8; 32] = [1; 32];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Membership {
    Permanent,
    Ephemeral,
}

impl World {
    /// Founds a cluster of permanent `nodes`, and imports an image. `options` are those of all agents.
    pub fn found(nodes: u64, size: Size, options: Vec<String>) -> anyhow::Result<Self> {
        let mut world = Self::empty(size, options)?;
        let founder = member(1);
        world.start_host(&founder, vec![founder.clone()])?;
        world.wait_for_start(founder.id)?;

        for _ in 1..nodes {
            world.add_host(Membership::Permanent)?;
        }
        world.run_until("all features and voters", SETUP_TIMEOUT, |world| {
            Ok(world.state().features == *features::supported()
                && (nodes < 3 || world.voters().len() >= 3))
        })?;

        world.propose(world.token(EPHEMERAL_KEY))?;
        world.import_image(IMAGE)?;
        Ok(world)
    }

    fn empty(size: Size, options: Vec<String>) -> anyhow::Result<Self> {
        let unused = Layout::create(&Path::new(isolation::ROOT).join("unused"), None)?;
        let surroundings = Surroundings {
            network: Network::default(),
            processes: Processes::default(),
            confinement: Arc::new(Confinement::new(&unused, Vec::new())?),
            has_short_log: size != Size::Large,
            options,
        };

        Ok(Self {
            size,
            hosts: BTreeMap::new(),
            network: surroundings.network.clone(),
            processes: surroundings.processes.clone(),
            store: Store::mount()?,
            clients: Executor::new()?,
            oracle: Oracle::new(surroundings.processes.clone()),
            latest: Published {
                index: 0,
                view: Arc::default(),
            },
            surroundings,
            authority: Authority::create(Ulid::generate())?,
            indexes: BTreeMap::new(),
            is_restoring: false,
            has_lost_permanent_node: false,
            replicas: Default::default(),
            next_file_check: Duration::ZERO,
        })
    }

    /// Lets a host join, and runs until its agent has reported.
    pub fn add_host(&mut self, membership: Membership) -> anyhow::Result<NodeId> {
        let id = self.state().next_node;
        self.begin_join(self.first_agent()?.0.id, membership);
        self.wait_for_start(id)?;
        Ok(id)
    }

    fn wait_for_start(&mut self, id: NodeId) -> anyhow::Result<()> {
        self.run_until("a new node's report", SETUP_TIMEOUT, |world| {
            Ok(world
                .state()
                .nodes
                .get(&id)
                .is_some_and(|node| node.has_started()))
        })
    }

    /// Asks the node `through` to admit a host. That host starts if it appears in the state.
    pub fn begin_join(&self, through: NodeId, membership: Membership) {
        let mut commands = Vec::<Command>::new();
        let mut key_hash = EPHEMERAL_KEY;
        if membership == Membership::Permanent {
            chance::fill(&mut key_hash);
            commands.push(self.token(key_hash).into());
        }

        let newcomer = member(self.state().next_node);
        let join = Join {
            key_hash,
            name: newcomer.name,
            address: newcomer.address,
            newest_version: NEWEST,
            start_by: in_an_hour(),
            features: features::supported().clone(),
        };
        commands.push(join.into());

        let host = &self.hosts[&through];
        let Some(node) = host.node().cloned() else {
            return;
        };
        host.spawn(async move {
            for command in commands {
                let _may_fail = node
                    .cluster
                    .propose(None, command, Instant::now() + JOIN_TIMEOUT)
                    .await;
            }
        });
    }

    fn token(&self, key_hash: [u8; 32]) -> CreateToken {
        CreateToken {
            id: TokenId(Ulid::generate().0),
            key_hash,
            expires_at: in_an_hour(),
            authority: self.authority.fingerprint(),
            is_ephemeral: key_hash == EPHEMERAL_KEY,
        }
    }

    pub(super) fn start_newcomers(&mut self) -> anyhow::Result<()> {
        let state = self.state();
        let as_member = |node: &Arc<domain::Node>| Member {
            id: node.id,
            name: node.name.clone(),
            address: node.address.clone(),
        };

        for node in state.nodes.values() {
            if !self.hosts.contains_key(&node.id) {
                self.start_host(
                    &as_member(node),
                    state.nodes.values().map(as_member).collect(),
                )?;
            }
        }
        Ok(())
    }

    /// Writes what `fpagent init` or `fpagent join` writes, and starts the agent.
    fn start_host(&mut self, own: &Member, members: Vec<Member>) -> anyhow::Result<()> {
        let authority = &self.authority;
        let cluster = authority.cluster();
        let local = LocalNode {
            authority: Authority::from_der(cluster, authority.certificate(), &authority.key_der())?,
            credentials: authority.issue_node(own.id, &own.name)?,
            replacement: None,
            identity: Identity {
                cluster,
                incarnation: self
                    .first_agent()
                    .map_or(cluster, |(_, node)| node.cluster.identity.incarnation),
                node: own.id,
                name: own.name.clone(),
                listen: own.address.clone(),
                advertise: own.address.clone(),
                members,
            },
        };

        let mut host = Host::new(self.surroundings.clone(), &local)?;
        host.start_agent()?;
        self.hosts.insert(own.id, host);
        Ok(())
    }

    fn first_agent(&self) -> anyhow::Result<(&Host, Arc<Node>)> {
        let mut hosts = self.hosts.values();
        hosts
            .find_map(|host| Some((host, Arc::clone(host.node()?))))
            .context("no agent runs")
    }

    /// Puts the files of an image on the first node. Nothing ever looks into them.
    pub fn import_image(&mut self, name: &str) -> anyhow::Result<()> {
        let (host, node) = self.first_agent()?;
        let folder = host.disk.root().join("images");
        let pin = node.storage.pins.pin();
        let blob = |kind: &str| {
            let content = &format!("{kind} of {name}");
            let sha256: [u8; 32] = Sha256::digest(content).into();
            pin.add_blob(sha256);

            let path = folder.join(hex(&sha256));
            fs::write(&path, content)?;
            File::open(path)?.sync_all()?;
            anyhow::Ok(Blob {
                sha256,
                size_bytes: content.len() as u64,
            })
        };

        let image = ImportImage {
            id: ImageId(Ulid::generate().0),
            name: name.to_owned(),
            kernel: Some(blob("kernel")?),
            initrd: None,
            disk: Some(DiskBlob {
                blob: blob("disk")?,
                virtual_bytes: 64 << 20,
                lower: Vec::new(),
            }),
            cmdline: if name.starts_with(BUILD_PREFIX) {
                BUILD_MARK
            } else {
                ""
            }
            .to_owned(),
            ready_line: None,
            boot_timeout_ms: 60_000,
            guest_agent: GuestAgent::None,
            firmware: None,
            is_layer: false,
            hardware: Default::default(),
            node: host.id,
        };
        self.propose(image)
    }

    /// Lets a VM's node record a step, as after a command in the guest. Simulated guests have no agent that could run one.
    pub fn end_step(&self, vm: &Vm) {
        let host = &self.hosts[&vm.node];
        let Some(node) = host.node().cloned() else {
            return;
        };
        let step = RecordSteps {
            operation: OperationId::from_ulid(Ulid::generate().0),
            vm: vm.id,
            boot: vm.boot,
            steps: vec![Step::new(
                "work",
                Some(0),
                time::wall_clock().as_millis() as u64,
            )],
            ends: Vec::new(),
            obstacle: None,
            expires_at: in_an_hour(),
        };
        host.spawn(async move { drop(node.cluster.report(step.into()).await) });
    }

    /// Proposes a command on the first node, and runs until it is applied.
    pub fn propose(&mut self, command: impl Into<Command>) -> anyhow::Result<()> {
        let command = command.into();
        let (host, node) = self.first_agent()?;
        let (done, mut outcome) = oneshot::channel();
        host.spawn(async move { drop(done.send(node.cluster.report(command).await)) });

        self.run_until("a command", SETUP_TIMEOUT, |_| match outcome.try_recv() {
            Ok(Some(Ok(()))) => Ok(true),
            Ok(other) => Err(anyhow!("a command of the setup has failed: {other:?}")),
            Err(_) => Ok(false),
        })
    }
}

fn in_an_hour() -> u64 {
    time::wall_clock().as_millis() as u64 + HOUR_MS
}

fn member(id: NodeId) -> Member {
    Member {
        id,
        name: format!("node{id}"),
        address: format!("10.0.{}.{}:7700", id / 250, id % 250 + 1),
    }
}
