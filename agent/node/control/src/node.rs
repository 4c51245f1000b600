//! One node as a whole: the parts that the API, the reconciler and the leader's tasks share. The parts know only those
//! that they need.

use std::{
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, SystemTime},
};

use common::{cluster::Cluster, host::Host, tasks::TaskTracker};
use domain::Candidate;
use storage::Storage;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use trust::audit::Audit;
use vms::steps::StepQueues;
use vms::{
    Vms, activity::Activity, attach::Attacher, egress::Egress, guest::ports::Ports,
    launcher::Launcher, network::Networks, pool::Pool, starters::Starters, volumes::Volumes,
};

use crate::{builds::Builds, cancellations::Cancellations, operations::Operations, space::Space};

/// The parts of a running agent.
#[derive(Debug)]
pub struct Node {
    /// The membership in the cluster.
    pub cluster: Arc<Cluster>,
    /// The machine that this agent runs on.
    pub host: Arc<Host>,
    /// The files of images and snapshots.
    pub storage: Arc<Storage>,
    /// The limit of the disk, and the order of evictions.
    pub space: Space,
    /// The servers of volumes here, and the routes to all others.
    pub volumes: Arc<Volumes>,
    pub vms: Arc<Vms>,
    /// Starts and loads processes for children.
    pub launcher: Arc<Launcher>,
    /// Ready forks.
    pub pool: Arc<Pool>,
    /// What VMs of container images load instead of booting.
    pub starters: Arc<Starters>,
    /// The networks of groups.
    pub networks: Arc<Networks>,
    /// The connections of guests to the outside.
    pub egress: Arc<Egress>,
    /// Attaches layers and devices to running VMs.
    pub attacher: Attacher,
    /// The operations that run here.
    pub operations: Arc<Operations>,
    /// The builds of templates that run here.
    pub builds: Arc<Builds>,
    /// The published ports of this node's VMs.
    pub ports: Arc<Ports>,
    /// The VMs that calls are using.
    pub activity: Arc<Activity>,
    /// The steps that wait for their checkpoints.
    pub steps: Arc<StepQueues>,
    /// The calls of MCP that were cancelled.
    pub cancellations: Arc<Cancellations>,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// What the agent was started with.
    pub settings: Arc<Settings>,
    /// True while a report to the cluster is being sent.
    pub reporting: AtomicBool,
    /// True once the guests are being shut down with their host. The reconciler then carries out nothing more.
    pub is_halting: AtomicBool,
    /// Wakes the reconciler.
    pub wake: Arc<Notify>,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
    /// All tasks of the agent.
    pub tasks: TaskTracker,
}

/// What the agent was started with.
#[derive(Debug)]
pub struct Settings {
    /// Path of `fpguest`, which is installed in guests that boot from their disk.
    pub guest_program: PathBuf,
    /// Folder with the tiny image, whose kernel installs `fpguest` on disks without cloud-init.
    pub guest: PathBuf,
    /// Path of `qemu-img`.
    pub qemu_img: PathBuf,
    pub gateway: gateway::Options,
    /// User and group id for programs that read files from users.
    pub helper_user: Option<(u32, u32)>,
    /// Time within which a new node's agent must start after the join.
    pub first_start_timeout: Duration,
    /// Time of silence after which the requests that need another node fail.
    pub lost_after: Duration,
    /// Time of silence after which an ephemeral node is removed.
    pub remove_dead_after: Duration,
    /// Whether the builds that are requested through this node put their templates on all nodes.
    pub templates_on_all_nodes: bool,
    /// Whether new VMs get nested virtualization and a PMU without asking.
    pub offers_nested: bool,
    /// Whether QEMU processes can be copies of a zygote.
    pub has_zygotes: bool,
    /// Whether the agent has a token with which it joins again after its node has left.
    pub joins_by_itself: bool,
    /// Start time of the agent.
    pub started_at: SystemTime,
}

impl Node {
    /// The nodes that can be given work: those that are online. For this node, the free resources are current.
    pub fn candidates(&self) -> Vec<Candidate> {
        self.cluster.candidates(self.host.room())
    }

    /// Starts a report. `false` while another report is being sent.
    pub fn begin_report(&self) -> bool {
        !self.reporting.swap(true, Ordering::AcqRel)
    }

    /// Ends the report, and wakes the reconciler.
    pub fn end_report(&self) {
        self.reporting.store(false, Ordering::Release);
        self.wake.notify_one();
    }
}
