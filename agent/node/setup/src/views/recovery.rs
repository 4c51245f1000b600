//! The stored state of a stopped node, and the contents of a backup.

use common::backup::Backup;
use domain::{Millis, State};
use raft::node::StoredMember;
use serde::Serialize;
use trust::identity::Identity;
use ulid::Ulid;

use cli::views::{TimeView, time, time_text};

/// The cluster's state, as a stopped node has it.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HeldView {
    pub cluster_id: String,
    /// Incarnation of the cluster that the node belongs to.
    pub incarnation: String,
    /// Number of the node.
    pub node_id: u64,
    /// Name of the node.
    pub name: String,
    /// Term of the last log entry.
    pub term: u64,
    /// Index of the last log entry.
    pub index: u64,
    /// Highest index that the node knows to be committed.
    pub committed: u64,
    /// Newest time in the state.
    pub newest: Option<TimeView>,
    /// Nodes in the state.
    pub nodes: Vec<MemberView>,
    /// Number of VMs in the state.
    pub vms: usize,
    /// Number of snapshots in the state.
    pub snapshots: usize,
    /// Number of images in the state.
    pub images: usize,
}

/// A node in the stored state.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct MemberView {
    /// Number of the node.
    pub id: u64,
    /// Name of the node.
    pub name: String,
    /// Last known address of the node.
    pub address: String,
    /// `voter`, `learner`, or empty.
    pub role: &'static str,
    /// Number of VMs on the node.
    pub vms: usize,
}

fn when(millis: Millis) -> Option<TimeView> {
    time((millis > 0).then(|| common::cluster::clock::timestamp(millis)))
}

fn members(state: &State, role: impl Fn(u64) -> &'static str) -> Vec<MemberView> {
    state
        .nodes
        .values()
        .map(|node| MemberView {
            id: node.id,
            name: node.name.clone(),
            address: node.address.clone(),
            role: role(node.id),
            vms: state.vms.values().filter(|vm| vm.node == node.id).count(),
        })
        .collect()
}

impl HeldView {
    /// Describes a stopped node.
    pub fn new(identity: &Identity, stored: &StoredMember) -> Self {
        let state = &stored.app;
        Self {
            cluster_id: identity.cluster.to_string(),
            incarnation: identity.incarnation.to_string(),
            node_id: identity.node,
            name: identity.name.clone(),
            term: stored.last.term,
            index: stored.last.index,
            committed: stored.committed,
            newest: when(state.newest()),
            nodes: members(state, |id| {
                if stored.voters.contains(&id) {
                    "voter"
                } else if stored.learners.contains(&id) {
                    "learner"
                } else {
                    ""
                }
            }),
            vms: state.vms.len(),
            snapshots: state.snapshots.len(),
            images: state.images.len(),
        }
    }

    /// Returns the lines for table format: a name and a value each.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let mut lines = vec![
            ("cluster", self.cluster_id.clone()),
            ("node", format!("{} ({})", self.name, self.node_id)),
            (
                "log",
                format!(
                    "ends at term {}, index {}; known to be committed up to {}",
                    self.term, self.index, self.committed
                ),
            ),
            ("newest", time_text(self.newest)),
            (
                "holds",
                format!(
                    "{} VMs, {} snapshots, {} images",
                    self.vms, self.snapshots, self.images
                ),
            ),
        ];
        lines.extend(self.nodes.iter().map(|node| ("member", node.line())));
        lines
    }
}

impl MemberView {
    fn line(&self) -> String {
        let role = match self.role {
            "" => String::new(),
            role => format!("{role}, "),
        };
        format!("{} ({role}{} VMs) at {}", self.name, self.vms, self.address)
    }
}

/// The contents of a backup.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupView {
    pub cluster_id: String,
    /// Incarnation of the cluster.
    pub incarnation: String,
    /// Name of the node that wrote the backup.
    pub node: String,
    pub taken_at: Option<TimeView>,
    /// Term of the log at that time.
    pub term: u64,
    /// Index of the last log entry in the backup.
    pub index: u64,
    /// Version of the agent that wrote the backup.
    pub agent_version: String,
    /// True if the backup has the private key of the authority.
    pub with_authority: bool,
    pub nodes: Vec<MemberView>,
    /// Number of VMs in the backup.
    pub vms: usize,
    /// Number of snapshots in the backup.
    pub snapshots: usize,
    /// Number of images in the backup.
    pub images: usize,
    /// Number of certificates in the backup.
    pub certificates: usize,
    /// Size of the file in bytes.
    pub size_bytes: usize,
}

impl BackupView {
    /// Describes a backup of `size_bytes` bytes.
    pub fn new(backup: &Backup, size_bytes: usize) -> Self {
        let about = &backup.about;
        let state = &backup.state;
        Self {
            cluster_id: Ulid(about.cluster).to_string(),
            incarnation: Ulid(about.incarnation).to_string(),
            node: about.node.clone(),
            taken_at: when(about.taken_at),
            term: about.term,
            index: about.index,
            agent_version: about.agent_version.clone(),
            with_authority: backup.authority_key.is_some(),
            nodes: members(state, |_| ""),
            vms: state.vms.len(),
            snapshots: state.snapshots.len(),
            images: state.images.len(),
            certificates: state.certificates.len(),
            size_bytes,
        }
    }

    /// Returns the lines for table format: a name and a value each.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let key = if self.with_authority {
            "in it: with this file, anyone can create valid certificates"
        } else {
            "not in it"
        };
        let mut lines = vec![
            ("cluster", self.cluster_id.clone()),
            (
                "taken",
                format!(
                    "{} by {} (term {}, index {}, fpagent {})",
                    time_text(self.taken_at),
                    self.node,
                    self.term,
                    self.index,
                    self.agent_version
                ),
            ),
            (
                "holds",
                format!(
                    "{} VMs, {} snapshots, {} images, {} certificates",
                    self.vms, self.snapshots, self.images, self.certificates
                ),
            ),
            ("authority", format!("its private key is {key}")),
        ];
        lines.extend(self.nodes.iter().map(|node| ("node", node.line())));
        lines
    }
}
