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

use metrics_exporter_prometheus::PrometheusHandle;
use raft::state::Candidate;
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use trust::audit::Audit;

use crate::{
    cluster::Cluster,
    host::Host,
    storage::Storage,
    vms::{Vms, activity::Activity, guest::ports::Ports, hypervisor::Hypervisor},
};

/// The parts of a running agent.
#[derive(Debug)]
pub struct Node {
    /// The membership in the cluster.
    pub cluster: Arc<Cluster>,
    /// The machine that this agent runs on.
    pub host: Arc<Host>,
    /// The files of images and snapshots.
    pub storage: Arc<Storage>,
    /// The VMs of this node.
    pub vms: Arc<Vms>,
    /// Carries out operations on the VMs.
    pub hypervisor: Arc<Hypervisor>,
    /// The published ports of this node's VMs.
    pub ports: Ports,
    /// The VMs that calls are using.
    pub activity: Activity,
    /// The audit log.
    pub audit: Arc<Audit>,
    /// The collected metrics.
    pub metrics: PrometheusHandle,
    /// Path of `fpguest`, which is installed in guests that boot from their disk.
    pub guest_program: PathBuf,
    /// Folder with the tiny image, whose kernel installs `fpguest` on disks without cloud-init.
    pub guest: PathBuf,
    /// Path of `qemu-img`.
    pub qemu_img: PathBuf,
    /// User and group id for programs that read files from users.
    pub helper_user: Option<(u32, u32)>,
    /// True while a report to the cluster is being sent.
    pub reporting: AtomicBool,
    /// Wakes the reconciler.
    pub wake: Arc<Notify>,
    /// Cancelled when the agent ends.
    pub cancel: CancellationToken,
    /// All tasks of the agent.
    pub tasks: TaskTracker,
    /// Time within which a new node's agent must start after the join.
    pub newcomer_patience: Duration,
    /// Time of silence after which forks and captures continue without another node.
    pub lost_after: Duration,
    /// Start time of the agent.
    pub started_at: SystemTime,
}

impl Node {
    /// The nodes that can be given work: those with a valid lease. For this node, the free resources are current.
    pub fn candidates(&self) -> Vec<Candidate> {
        let mut all = self.cluster.leases.candidates().unwrap_or_default();
        let here = self.cluster.here();
        if let Some(own) = all.iter_mut().find(|one| one.node == here) {
            own.room = self.host.room();
        }
        all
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
