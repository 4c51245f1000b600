//! Builds the node's parts from the options and the data directory.

use std::{path::PathBuf, sync::Arc, time::SystemTime};

use anyhow::Context as _;
use domain::{ClusterId, Published};
use os::memory_limit::MemoryLimits;
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc, watch},
};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use trust::{
    audit::Audit,
    authority::Credentials,
    identity::{DataDir, Identity, LocalNode},
    renewal,
    tls::{
        client,
        own::OwnCertificate,
        server::{ServerTls, TokenLookup},
        within::Within,
    },
};

use super::options::Accel;
use super::{
    addresses::{apply_peer_addresses, listen_ip},
    host::{Host as HostSetup, inspect_host},
    options::RunOptions,
};
use crate::{
    builds::{Builds, store::BuildStore, workers::Workers},
    cluster::{Cluster, clock::Clock, peers::Peers},
    helpers::{
        egress_proxy, fence::Fence, lazy_files::Arriving, supervisor::HelperProcess, switch::Switch,
    },
    host::{
        self, Reserves,
        density::{self, Density},
        fitness::HostFitness,
    },
    node::{Node, Settings},
    operations::{Operations, Services, Turns},
    storage::{Storage, lineages, snapshots::Store, transfer::Transfers},
    vms::{
        Vms,
        attach::Attacher,
        egress::{Egress, EgressDriver},
        guest::{self, ports::Ports},
        launcher::Launcher,
        network::Networks,
        pool::{self, Pool},
    },
};

/// A node that does not work yet, and what is needed to start it.
pub(super) struct Assembled {
    pub(super) node: Arc<Node>,
    pub(super) tls: ServerTls,
    /// The node's certificate and its key.
    pub(super) credentials: Credentials,
    /// Requests of guests.
    pub(super) requests: mpsc::Receiver<guest::GuestRequest>,
    pub(super) egress: EgressDriver,
}

/// Builds a node, and starts its consensus on `calls`.
pub(super) async fn assemble(
    options: &RunOptions,
    data: &DataDir,
    mut local: LocalNode,
    calls: &Handle,
    own_calls: Within,
) -> anyhow::Result<Assembled> {
    let egress_settings = egress_settings(options)?;
    let HostSetup {
        write_tracking,
        can_merge,
        engine,
    } = inspect_host(options).await?;
    renewal::renew_before_start(data, &mut local).context("cannot renew the node's certificate")?;
    let shown = OwnCertificate::new(&local)?;
    let credentials = local.credentials.clone();
    let clock = Arc::<Clock>::default();
    let peers = Arc::new(Peers::new(
        client::for_node(Arc::clone(&shown), Arc::clone(&clock) as _)?,
        &local.identity,
    ));
    let raft = open_state(options, data, &local.identity, &peers, calls).await?;
    peers.follow(raft.published());
    apply_peer_addresses(&peers, &raft.published().borrow().view, &options.peer)?;
    // The current time is later than the creation of all members, even if the host's clock is behind.
    let state = Arc::clone(&raft.published().borrow().view);
    clock.is_past(state.nodes.values().map(|node| node.created_at).max());
    let tls = ServerTls::new(
        &local,
        Arc::clone(&shown),
        Arc::new(StoredTokens {
            published: raft.published(),
            clock: Arc::clone(&clock),
        }),
        Arc::clone(&clock) as _,
    )?;

    let audit = Audit::open(data.root()).context("cannot open the audit log")?;
    let wake = Arc::new(Notify::new());
    let (guest_requests, requests) = mpsc::channel(guest::REQUESTS);
    let store = Store::open(&engine.layout, &engine.host_boot)
        .context("cannot inspect the files of snapshots")?;
    let can_isolate = engine.jail.is_some();
    let engine = Arc::new(engine);
    let helper = (
        options.vm_uid_base + lineages::USERS + 1,
        options.vm_uid_base,
    );
    let processor = os::processor::describe().context("cannot identify the processor")?;
    let fitness = HostFitness::new(
        Arc::clone(&engine),
        helper,
        processor,
        options.accel != Accel::Tcg,
    )
    .await;
    if options.accel == Accel::Kvm {
        fitness
            .now()
            .kvm
            .context("--accel kvm cannot be met; --accel auto falls back to software emulation")?;
    }

    let (tasks, cancel) = (TaskTracker::new(), CancellationToken::new());
    let arriving = Arriving::new(Arc::clone(&engine), cancel.clone(), tasks.clone());
    let fence = Arc::new(Fence::new(
        Arc::clone(&engine),
        local.identity.node,
        raft.published(),
        cancel.clone(),
        tasks.clone(),
    ));
    let switch_user = helper.0 + 1;
    let switch = Switch::new(
        Arc::clone(&engine),
        Some((switch_user, switch_user)),
        Arc::clone(&wake),
        cancel.clone(),
        tasks.clone(),
    );
    let ports = Ports::new(
        listen_ip(&local.identity.listen),
        engine.layout.clone(),
        tasks.clone(),
    );
    let host = Arc::new(host::Host {
        name: local.identity.name.clone(),
        engine: Arc::clone(&engine),
        density: Density::new(
            options.merge_memory,
            can_merge,
            density::Bounds {
                some: options.pressure_some.into(),
                high: options.pressure_high.into(),
            },
        ),
        memory_limits: MemoryLimits::find(engine.cgroups.path())
            .context("cannot find the agent's control groups")?,
        reserves: Reserves {
            memory: options.reserve_memory,
            disk: options.reserve_disk,
        },
        fitness,
        write_tracking,
    });
    let cluster = Arc::new(Cluster::new(
        local.identity,
        raft,
        clock,
        peers,
        shown,
        local.authority,
        cancel.clone(),
    ));
    let vms = Arc::new(Vms::new(
        engine,
        Some(options.vm_uid_base),
        Arc::clone(&wake),
        guest_requests,
        fence,
    ));
    let storage = Arc::new(Storage::new(
        Arc::clone(&cluster),
        Arc::clone(&host),
        Arc::clone(&vms) as _,
        (store, Transfers::new(options.transfer_rate, arriving)),
        Arc::clone(&wake),
        (cancel.clone(), tasks.clone()),
    ));
    let launcher = Arc::new(Launcher::new(
        &cluster,
        &host,
        &storage,
        &vms,
        options.waiting_processes,
    ));
    let pool = Arc::new(Pool::new(pool::Bounds {
        unasked: options.ready_forks,
        reserve: options.reserve_memory.saturating_mul(2),
    }));
    let networks = Arc::new(Networks {
        switch,
        vms: vms.clone(),
        wake: wake.clone(),
        cancel: cancel.clone(),
        tasks: tasks.clone(),
    });
    let (egress, questions) = Egress::new(vms.clone());
    let egress_driver = EgressDriver {
        cluster: cluster.clone(),
        process: HelperProcess::new(
            egress_proxy::NAME,
            vms.engine().clone(),
            cancel.clone(),
            tasks.clone(),
        ),
        ids: (switch_user + 1, options.vm_uid_base),
        settings: egress_settings,
        resolv_conf: options.resolv_conf.clone(),
        questions,
        cancel: cancel.clone(),
        tasks: tasks.clone(),
    };
    let attacher = Attacher {
        cluster: cluster.clone(),
        storage: storage.clone(),
        vms: vms.clone(),
        cancel: cancel.clone(),
        tasks: tasks.clone(),
    };
    let services = Services {
        turns: Turns::for_this_host(),
        starting_guests: Turns::for_this_host(),
        cluster: cluster.clone(),
        host: host.clone(),
        storage: storage.clone(),
        vms: vms.clone(),
        launcher: launcher.clone(),
        pool: pool.clone(),
        networks: networks.clone(),
        tasks: tasks.clone(),
    };
    let builds = Arc::new(Builds {
        cluster: cluster.clone(),
        workers: Workers {
            store: BuildStore::open(data.root()).context("cannot inspect the files of builds")?,
            cluster: cluster.clone(),
            host: host.clone(),
            calls: own_calls,
            runtime: Handle::current(),
            guest: options.guest.clone(),

            upstream: options.egress_proxy.clone(),
            first_user: switch_user + 2,
            can_isolate,
            cancel: cancel.clone(),
            slots: Default::default(),
        },
        mirrors: options.registry_mirror.clone(),
        cpu_model: options.template_cpu.model().to_owned(),
        running: Default::default(),
    });
    let node = Arc::new(Node {
        builds,
        cluster,
        host,
        storage,
        vms,
        launcher,
        pool,
        networks,
        egress: Arc::new(egress),
        attacher,
        operations: Arc::new(Operations::new(services, wake.clone(), cancel.clone())),
        ports: Arc::new(ports),
        audit: Arc::new(audit),
        activity: Default::default(),
        settings: Arc::new(Settings {
            guest_program: options.guest_program.clone(),
            guest: options.guest.clone(),
            qemu_img: options.qemu_img.clone(),
            gateway: options.gateway.clone(),
            helper_user: Some(helper),
            first_start_timeout: options.first_start_timeout,
            lost_after: options.lost_after,
            started_at: SystemTime::now(),
        }),
        reporting: Default::default(),
        wake,
        cancel,
        tasks,
    });
    Ok(Assembled {
        node,
        tls,
        credentials,
        requests,
        egress: egress_driver,
    })
}

/// The settings of the egress proxy that come from options.
fn egress_settings(options: &RunOptions) -> anyhow::Result<egress::control::Settings> {
    let read = |path: &PathBuf| {
        let pem = std::fs::read_to_string(path)
            .and_then(|pem| egress::tls::authorities(&pem).map(|_| pem));
        pem.with_context(|| format!("cannot use --egress-ca {}", path.display()))
    };
    Ok(egress::control::Settings {
        upstream: options.egress_proxy.clone(),
        authorities: options
            .egress_ca
            .as_ref()
            .map(read)
            .transpose()?
            .unwrap_or_default(),
        max_connections: options.egress_connections,
        ..Default::default()
    })
}

/// Looks up join tokens in the replicated state.
#[derive(Debug)]
struct StoredTokens {
    published: watch::Receiver<Published>,
    clock: Arc<Clock>,
}

impl TokenLookup for StoredTokens {
    fn is_valid(&self, key_hash: &[u8; 32]) -> bool {
        let now = self.clock.now();
        let state = &self.published.borrow().view;
        state
            .tokens
            .values()
            .any(|token| token.key_hash == *key_hash && token.expires_at > now)
    }
}

/// Opens the replicated state, and starts the consensus.
async fn open_state(
    options: &RunOptions,
    data: &DataDir,
    identity: &Identity,
    peers: &Arc<Peers>,
    calls: &Handle,
) -> anyhow::Result<raft::node::Handle> {
    // If a log existed once, it must still exist: a node that lost its log has also lost its votes.
    let (marker, log) = (data.started(identity), data.raft(identity));
    let create = !marker.exists() && !log.exists();
    let cluster = ClusterId(identity.incarnation.0);
    let config = raft::node::Config {
        away: options.voter_away,
        ..raft::node::config(identity.node, cluster, log, create)
    };
    let dialer = Arc::clone(peers) as Arc<dyn raft::node::Dialer>;
    let raft = calls
        .spawn(raft::node::start(config, dialer))
        .await?
        .context("cannot open the replicated state")?;
    std::fs::write(&marker, b"").context("cannot write to the data directory")?;
    Ok(raft)
}
