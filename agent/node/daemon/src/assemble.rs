//! Builds the node's parts from the options and the data directory.

use std::{path::Path, sync::Arc, time::SystemTime};

use anyhow::Context as _;
use common::{
    cluster::Cluster,
    host,
    options::{self, RunOptions},
    tasks::TaskTracker,
    turns::Turns,
};
use control::{
    builds::{Builds, files::BuildFiles, workers::Workers},
    node::{Node, Settings},
    operations::{Operations, Services},
    space::{Space, use_times::UseTimes},
};
use helpers::{
    egress_proxy, fence::Fence, lazy_files::Arriving, supervisor::HelperProcess, switch::Switch,
    volume_server,
};
use os::sizing::Sizing;
use storage::{Storage, snapshots::LocalSnapshots, transfer::Transfers};
use tokio::{
    runtime::Handle,
    sync::{Notify, mpsc},
};
use tokio_util::sync::CancellationToken;
use trust::{audit::Audit, identity::DataDir, tls::within::Within};
use vms::{
    Vms,
    attach::Attacher,
    egress::{Egress, EgressDriver},
    guest::{self, ports::Ports},
    hypervisor::Hypervisor,
    launcher::Launcher,
    network::Networks,
    pool::{self, Pool},
    starters::{StarterContext, Starters},
    volumes::{Folders, Servers, SharedFolder, Slots, Volumes},
};

use super::{addresses::listen_ip, users::User};

/// The parts of a node that reach the world outside the agent. The simulation brings its own.
#[derive(Debug)]
pub struct Foundation {
    pub cluster: Arc<Cluster>,
    pub host: Arc<host::Host>,
    pub hypervisor: Arc<dyn Hypervisor>,
    pub egress: egress::control::Settings,
    /// Connects the node to its own API.
    pub own_calls: Within,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
}

/// A node that does not work yet, and what is needed to start it.
pub struct Assembled {
    pub node: Arc<Node>,
    /// Requests of guests.
    pub(super) requests: mpsc::Receiver<guest::GuestRequest>,
    pub(super) egress: EgressDriver,
}

/// Builds all other parts of a node.
pub fn assemble(
    options: &RunOptions,
    data: &DataDir,
    foundation: Foundation,
) -> anyhow::Result<Assembled> {
    let Foundation {
        cluster,
        host,
        hypervisor,
        egress,
        own_calls,
        cancel,
    } = foundation;

    let audit = Audit::open(data.root()).context("cannot open the audit log")?;
    let snapshots = LocalSnapshots::open(&host.engine.layout, &host.engine.host_boot)
        .context("cannot inspect the files of snapshots")?;
    let tasks = TaskTracker::new();
    let volumes = open_volumes(options, &cluster, &host, &cancel, &tasks)
        .context("cannot open the directory of volumes")?;
    let base = Base {
        options,
        cluster,
        host,
        hypervisor,
        volumes,
        wake: Arc::default(),
        cancel,
        tasks,
    };

    let (guest_requests, requests) = mpsc::channel(guest::REQUESTS);
    let services = base.services(snapshots, guest_requests);
    let (egress, egress_driver) = base.egress(&services.vms, egress);
    let builds = base.builds(data, own_calls)?;
    let starters = Arc::new(base.starters(&services)?);

    Ok(Assembled {
        node: Arc::new(base.into_node(services, egress, builds, starters, audit)),
        requests,
        egress: egress_driver,
    })
}

fn open_volumes(
    options: &RunOptions,
    cluster: &Arc<Cluster>,
    host: &host::Host,
    cancel: &CancellationToken,
    tasks: &TaskTracker,
) -> std::io::Result<Arc<Volumes>> {
    let shared = options
        .volumes
        .as_ref()
        .map(|mount| SharedFolder::new(mount, cluster.id()));
    let folders = Folders::open(host.engine.layout.root(), shared.transpose()?)?;
    let helper = HelperProcess::new(
        volume_server::NAME,
        host.engine.clone(),
        cancel.clone(),
        tasks.clone(),
    );
    let servers = Servers::new(
        cluster.clone(),
        folders,
        Slots::new(helper),
        User::Volumes.id(options),
        options.reserve_disk,
    );

    Ok(Arc::new(Volumes {
        servers: Arc::new(servers),
        cancel: cancel.clone(),
        tasks: tasks.clone(),
    }))
}

/// The parts from which all others are built.
struct Base<'a> {
    options: &'a RunOptions,
    cluster: Arc<Cluster>,
    host: Arc<host::Host>,
    hypervisor: Arc<dyn Hypervisor>,
    volumes: Arc<Volumes>,
    /// Wakes the reconciler.
    wake: Arc<Notify>,
    cancel: CancellationToken,
    tasks: TaskTracker,
}

impl Base<'_> {
    fn services(
        &self,
        snapshots: LocalSnapshots,
        requests: mpsc::Sender<guest::GuestRequest>,
    ) -> Services {
        let options = self.options;
        let vms = Arc::new(self.vms(requests));
        let storage = Arc::new(self.storage(snapshots, &vms));
        let launcher = Launcher::new(&self.cluster, &storage, &vms);
        let pool = Pool::new(pool::Bounds {
            automatic: options.ready_forks,
            spare_zygote: options.waiting_processes > 0,
            reserve: options.reserve_memory.saturating_mul(2),
        });

        Services {
            starting_guests: Turns::new(Sizing::here().head_starts, vms::pace::LONGEST_TURN)
                .with_breaks(),
            cluster: self.cluster.clone(),
            host: self.host.clone(),
            networks: Arc::new(self.networks(&vms)),
            storage,
            vms,
            launcher: Arc::new(launcher),
            pool: Arc::new(pool),
            tasks: self.tasks.clone(),
        }
    }

    fn vms(&self, requests: mpsc::Sender<guest::GuestRequest>) -> Vms {
        let fence = Fence::new(
            self.host.engine.clone(),
            self.cluster.here(),
            self.cluster.raft.published(),
            self.cancel.clone(),
            self.tasks.clone(),
        );
        Vms::new(
            self.host.engine.clone(),
            self.hypervisor.clone(),
            Some(self.options.vm_uid_base),
            self.wake.clone(),
            requests,
            Arc::new(fence),
            self.volumes.clone(),
        )
    }

    fn storage(&self, snapshots: LocalSnapshots, vms: &Arc<Vms>) -> Storage {
        let arriving = Arriving::new(
            self.host.engine.clone(),
            self.cancel.clone(),
            self.tasks.clone(),
        );
        Storage::new(
            self.cluster.clone(),
            self.host.clone(),
            Arc::clone(vms) as _,
            (
                snapshots,
                Transfers::new(self.options.transfer_rate, arriving),
            ),
            self.wake.clone(),
            (self.cancel.clone(), self.tasks.clone()),
        )
    }

    fn networks(&self, vms: &Arc<Vms>) -> Networks {
        let user = User::Switch.id(self.options);
        let switch = Switch::new(
            self.host.engine.clone(),
            Some((user, user)),
            self.wake.clone(),
            self.cancel.clone(),
            self.tasks.clone(),
        );
        Networks {
            switch,
            vms: vms.clone(),
            wake: self.wake.clone(),
            cancel: self.cancel.clone(),
            tasks: self.tasks.clone(),
        }
    }

    fn egress(
        &self,
        vms: &Arc<Vms>,
        settings: egress::control::Settings,
    ) -> (Egress, EgressDriver) {
        let (egress, questions) = Egress::new(vms.clone());
        let driver = EgressDriver {
            cluster: self.cluster.clone(),
            process: HelperProcess::new(
                egress_proxy::NAME,
                self.host.engine.clone(),
                self.cancel.clone(),
                self.tasks.clone(),
            )
            .with_variable("GLIBC_TUNABLES", egress_proxy::ALLOCATION),
            uid: User::EgressProxy.id(self.options),
            settings,
            resolv_conf: self.options.resolv_conf.clone(),
            questions,
            cancel: self.cancel.clone(),
            tasks: self.tasks.clone(),
        };
        (egress, driver)
    }

    fn builds(&self, data: &DataDir, own_calls: Within) -> anyhow::Result<Builds> {
        let options = self.options;
        let workers = Workers {
            files: BuildFiles::open(data.root()).context("cannot inspect the files of builds")?,
            cluster: self.cluster.clone(),
            host: self.host.clone(),
            calls: own_calls,
            runtime: Handle::current(),
            guest: options.guest.clone(),
            upstream: options.egress_proxy.clone(),
            mirrors: options.registry_mirror.clone(),
            first_user: User::FirstBuild.id(options),
            can_isolate: self.host.engine.confinement.namespace_problem().is_none()
                && os::privileges::Privilege::NetAdmin.is_held(),
            cancel: self.cancel.clone(),
            slots: Default::default(),
        };

        Ok(Builds {
            cluster: self.cluster.clone(),
            workers,
            cpu_model: options.template_cpu.model().to_owned(),
            running: Default::default(),
        })
    }

    fn starters(&self, services: &Services) -> anyhow::Result<Starters> {
        let context = StarterContext {
            cluster: self.cluster.clone(),
            host: self.host.clone(),
            storage: services.storage.clone(),
            vms: services.vms.clone(),
            wake: self.wake.clone(),
            cancel: self.cancel.clone(),
            tasks: self.tasks.clone(),
        };
        Starters::open(context, self.options.starters == options::Switch::On)
            .context("cannot inspect the starters")
    }

    fn into_node(
        self,
        services: Services,
        egress: Egress,
        builds: Builds,
        starters: Arc<Starters>,
        audit: Audit,
    ) -> Node {
        let Self {
            options,
            cluster,
            host,
            volumes,
            wake,
            cancel,
            tasks,
            ..
        } = self;
        let ports = Ports::new(
            listen_ip(&cluster.identity.listen),
            host.engine.layout.clone(),
            tasks.clone(),
        );
        let attacher = Attacher {
            cluster: cluster.clone(),
            storage: services.storage.clone(),
            vms: services.vms.clone(),
            cancel: cancel.clone(),
            tasks: tasks.clone(),
        };

        Node {
            builds: Arc::new(builds),
            starters: starters.clone(),
            space: Space {
                limit: options.evict_above,
                grace: options.evict_after,
                use_times: UseTimes::open(host.engine.layout.root()),
                evicting: Default::default(),
                measuring: Default::default(),
            },
            cluster,
            host,
            volumes,
            storage: services.storage.clone(),
            vms: services.vms.clone(),
            launcher: services.launcher.clone(),
            pool: services.pool.clone(),
            networks: services.networks.clone(),
            egress: Arc::new(egress),
            attacher,
            operations: Arc::new(Operations::new(
                services,
                starters,
                wake.clone(),
                cancel.clone(),
            )),
            ports: Arc::new(ports),
            audit: Arc::new(audit),
            activity: Default::default(),
            steps: Default::default(),
            cancellations: Default::default(),
            settings: Arc::new(node_settings(options)),
            reporting: Default::default(),
            is_halting: Default::default(),
            wake,
            cancel,
            tasks,
        }
    }
}

fn node_settings(options: &RunOptions) -> Settings {
    Settings {
        guest_program: options.guest_program.clone(),
        guest: options.guest.clone(),
        qemu_img: options.qemu_img.clone(),
        gateway: options.gateway.clone(),
        helper_user: Some(User::Helper.with_shared_group(options)),
        first_start_timeout: options.first_start_timeout,
        lost_after: options.lost_after,
        remove_dead_after: options.remove_dead_after,
        templates_on_all_nodes: options.templates_on_all_nodes,
        offers_nested: options.nested == options::Switch::On,
        has_zygotes: options.zygotes == options::Switch::On,
        joins_by_itself: options.present_token_file().is_some(),
        started_at: SystemTime::now(),
    }
}

/// The settings of the egress proxy that come from options.
pub(super) fn egress_settings(options: &RunOptions) -> anyhow::Result<egress::control::Settings> {
    let authorities = match &options.egress_ca {
        Some(path) => read_authorities(path)
            .with_context(|| format!("cannot use --egress-ca {}", path.display()))?,
        None => String::new(),
    };

    Ok(egress::control::Settings {
        upstream: options.egress_proxy.clone(),
        authorities,
        max_connections: options.egress_connections,
        ..Default::default()
    })
}

/// Reads a PEM file, and checks that it has certificates.
fn read_authorities(path: &Path) -> std::io::Result<String> {
    let pem = std::fs::read_to_string(path)?;
    egress::tls::authorities(&pem)?;
    Ok(pem)
}
