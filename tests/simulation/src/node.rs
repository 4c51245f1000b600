//! Starts the real code of an agent on the models of a host.

use std::{path::PathBuf, sync::Arc};

use agent::{
    assemble::{Foundation, assemble},
    tasks::Background,
};
use api::access::Access;
use clap::Parser;
use common::{
    cluster::{Cluster, clock::Clock, peers::Peers},
    host::{
        Host, NoTracking, Reserves,
        density::{Bounds, Density, MergeMemory},
        fitness::HostFitness,
    },
    options::RunOptions,
};
use control::node::Node;
use domain::{ClusterId, NodeId};
use futures::StreamExt as _;
use os::cgroups::{Cgroups, NoCgroup};
use qemu::{
    bases::Bases, confinement::Confinement, disk::Overlays, layout::Layout, machine::Engine,
    program::Qemu, record::VmRecord, working_sets::WorkingSets,
};
use tokio::runtime::Handle;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{body::Body, codegen::http::Request, transport::Server};
use tower::util::MapRequestLayer;
use trust::{
    identity::{DataDir, LocalNode},
    tls::{own::OwnCertificate, within::within},
};

use crate::{
    model::{
        log::Log, machine::VERSION, network::Network, processes::Processes,
        task::SimulatedHypervisor,
    },
    runtime::{meters, time, trace},
};

/// The devices of the simulated QEMU.
const DEVICES: [&str; 7] = [
    "pvpanic",
    "virtio-balloon-device",
    "virtio-blk-device",
    "virtio-net-device",
    "virtio-rng-device",
    "virtio-serial-device",
    "virtserialport",
];

/// The entries between two snapshots of the state, and those kept after one, in a short log.
const SNAPSHOT_EVERY: u64 = 200;
const KEPT_ENTRIES: u64 = 20;

#[derive(Parser)]
struct CommandLine {
    #[command(flatten)]
    options: RunOptions,
}

/// What all hosts have in common.
#[derive(Clone)]
pub struct Surroundings {
    pub network: Network,
    pub processes: Processes,
    /// Unused, because no QEMU starts. Creating one takes long.
    pub confinement: Arc<Confinement>,
    pub has_short_log: bool,
    /// Further options of `fpagent run`.
    pub options: Vec<String>,
}

/// What an agent finds on its host.
pub struct Start {
    pub surroundings: Surroundings,
    pub id: NodeId,
    pub data: PathBuf,
    pub log: Log,
    /// The number of the host's boot.
    pub boot: u64,
}

impl Start {
    /// Returns once the node serves calls.
    pub async fn run(self) -> anyhow::Result<Arc<Node>> {
        let options = self.options()?;
        let data = DataDir::new(&self.data);
        let local = data.load()?;
        let credentials = local.credentials.clone();

        let cancel = CancellationToken::new();
        let host = self.open_host(&options, &local.identity.name).await?;
        let foundation = Foundation {
            cluster: self.open_cluster(&data, local, &cancel).await?,
            host,
            hypervisor: Arc::new(SimulatedHypervisor {
                host: self.id,
                processes: self.surroundings.processes.clone(),
            }),
            egress: Default::default(),
            own_calls: within().0,
            cancel,
        };
        let node = assemble(&options, &data, foundation)?.node;

        node.vms.adopt().await?;
        node.storage.resume_arriving().await?;
        self.end_strays(&node.host.engine.layout);

        self.serve(&node)?;
        Background::default().start_control(&node, &Handle::current(), &data, credentials);
        tokio::spawn(watch_consensus(Arc::clone(&node)));
        Ok(node)
    }

    fn options(&self) -> anyhow::Result<RunOptions> {
        let data = self.data.to_string_lossy();
        let fixed = ["run", "--data-dir", &data, "--starters", "off"];
        let further = self.surroundings.options.iter().map(String::as_str);
        Ok(CommandLine::try_parse_from(fixed.into_iter().chain(further))?.options)
    }

    async fn open_host(&self, options: &RunOptions, name: &str) -> anyhow::Result<Arc<Host>> {
        let layout = Layout::create(&self.data, Some(options.vm_uid_base))?;
        let engine = Arc::new(Engine {
            bases: Bases::open(layout.clone())?,
            working_sets: WorkingSets::new(layout.clone()),
            layer_use: Default::default(),
            tmpfs: None,
            overlays: Overlays::new(layout.clone(), options.qemu_img.clone()),
            qemu: Qemu::simulated(VERSION, &DEVICES),
            zygotes: None,
            fork_servers: Default::default(),
            tracking: None,
            merge_memory: false,
            aslr: true,
            cgroups: Cgroups::none(NoCgroup::NotMounted),
            confinement: Arc::clone(&self.surroundings.confinement),
            verifies_seals: false,
            search: Default::default(),
            priorities: Arc::default(),
            numa: Arc::default(),
            early_bases: None,
            host_boot: self.boot.to_string(),
            naming: Default::default(),
            layout,
        });

        let user = (options.vm_uid_base, options.vm_uid_base);
        let processor = "simulated".to_owned();
        let pressure = Bounds {
            some: options.pressure_some.into(),
            high: options.pressure_high.into(),
        };
        Ok(Arc::new(Host {
            name: name.to_owned(),
            fitness: HostFitness::new(Arc::clone(&engine), user, processor, None, false).await,
            engine,
            density: Density::new(MergeMemory::Off, Ok(()), pressure),
            reserves: Reserves {
                memory: options.reserve_memory,
                disk: options.reserve_disk,
            },
            memory_limits: Default::default(),
            write_tracking: Err(NoTracking::Off),
        }))
    }

    async fn open_cluster(
        &self,
        data: &DataDir,
        local: LocalNode,
        cancel: &CancellationToken,
    ) -> anyhow::Result<Arc<Cluster>> {
        let identity = &local.identity;
        let port = Box::new(self.surroundings.network.port(self.id));
        let peers = Arc::new(Peers::new(port, identity, Handle::current()));

        let folder = data.raft(identity);
        let is_new = !folder.exists();
        std::fs::create_dir_all(&folder)?;
        let mut config =
            raft::node::config(self.id, ClusterId(identity.incarnation.0), folder, is_new);
        if self.surroundings.has_short_log {
            config.snapshot_every = SNAPSHOT_EVERY;
            config.keep_entries = KEPT_ENTRIES;
        }
        let raft = raft::node::start_on(config, peers.clone(), self.log.clone()).await?;
        peers.follow(raft.published());

        let clock = Arc::new(Clock::new(time::now));
        clock.is_past(
            raft.state()
                .nodes
                .values()
                .map(|node| node.created_at)
                .max(),
        );
        let certificate = OwnCertificate::new(&local)?;
        Ok(Arc::new(Cluster::new(
            local.identity,
            raft,
            clock,
            peers,
            certificate,
            local.authority,
            cancel.clone(),
        )))
    }

    fn end_strays(&self, layout: &Layout) {
        self.surroundings.processes.end_strays(self.id, |pid, vm| {
            let record = VmRecord::load(&layout.vm(vm)).ok().flatten();
            let recorded = record.and_then(|record| record.process);
            recorded.is_some_and(|process| process.pid == pid)
        });
    }

    fn serve(&self, node: &Arc<Node>) -> anyhow::Result<()> {
        let accepted = self.surroundings.network.listen(self.id);
        let connections = UnboundedReceiverStream::new(accepted).map(std::io::Result::Ok);
        let server = Server::builder()
            .layer(MapRequestLayer::new(count_call))
            .layer(Access::new(node))
            .add_routes(api::routes(node, node.cluster.raft.service())?)
            .serve_with_incoming(connections);

        tokio::spawn(async move {
            if let Err(error) = server.await {
                trace::violate(format!("a server has ended: {error}"));
            }
        });
        Ok(())
    }
}

fn count_call(request: Request<Body>) -> Request<Body> {
    meters::note_call(request.uri().path());
    request
}

async fn watch_consensus(node: Arc<Node>) {
    let reason = node.cluster.raft.failed().await;
    let id = node.cluster.here();
    trace::violate(format!("the consensus of node{id} has failed: {reason}"));
}
