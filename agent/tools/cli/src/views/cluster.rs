//! The state of the cluster, host checks, join tokens and certificates.

use proto::v1;
use serde::Serialize;

use super::{
    TimeView, age, authority::short, memory::HostMemoryView, node::NodeView, time, time_text,
};
use crate::output::{Column, Row, column};

/// The state of the cluster and of the answering node, as it is printed.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct StatusView {
    pub cluster_id: String,
    pub incarnation: String,
    pub node: Option<NodeView>,
    pub leader: String,
    pub quorum: bool,
    pub term: u64,
    pub applied_index: u64,
    pub nodes: Vec<NodeView>,
    pub vms: u32,
    pub snapshots: u32,
    pub queued_requests: u32,
    pub queue_limit: u32,
    pub images: u32,
    pub problems: Vec<String>,
    pub warnings: Vec<String>,
    pub started_at: Option<TimeView>,
    pub state_digest: String,
    pub memory: Option<HostMemoryView>,
    pub version: u32,
    pub features: Vec<String>,
}

impl From<v1::GetStatusResponse> for StatusView {
    fn from(status: v1::GetStatusResponse) -> Self {
        Self {
            cluster_id: status.cluster_id,
            incarnation: status.incarnation,
            node: status.node.map(NodeView::from),
            leader: status.leader,
            quorum: status.quorum,
            term: status.term,
            applied_index: status.applied_index,
            nodes: status.nodes.into_iter().map(NodeView::from).collect(),
            vms: status.vms,
            snapshots: status.snapshots,
            queued_requests: status.queued_requests,
            queue_limit: status.queue_limit,
            images: status.images,
            problems: status.problems,
            warnings: status.warnings,
            started_at: time(status.started_at),
            state_digest: status.state_digest,
            memory: status.memory.map(HostMemoryView::from),
            version: status.version,
            features: status.features,
        }
    }
}

impl StatusView {
    /// Returns the lines for table format: a name and a value each.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let node = self.node.as_ref().map_or_else(String::new, |node| {
            let leads = if node.leader { ", leads" } else { "" };
            format!(
                "{} ({}, {}{leads}) at {}",
                node.name, node.state, node.role, node.address
            )
        });
        let online = self
            .nodes
            .iter()
            .filter(|node| node.state == "online")
            .count();
        let leader = if self.leader.is_empty() {
            "none"
        } else {
            &self.leader
        };
        let quorum = if self.quorum {
            "yes"
        } else {
            "no: nothing can be changed"
        };

        let mut lines = vec![
            ("cluster", self.cluster_id.clone()),
            ("node", node),
            ("up", age(self.started_at)),
            (
                "leader",
                format!(
                    "{leader} (term {}, applied {})",
                    self.term, self.applied_index
                ),
            ),
            ("quorum", quorum.to_owned()),
            ("nodes", format!("{online} of {} online", self.nodes.len())),
            ("version", self.version.to_string()),
            (
                "holds",
                format!(
                    "{} VMs, {} snapshots, {} images",
                    self.vms, self.snapshots, self.images
                ),
            ),
        ];

        if self.queued_requests > 0 {
            lines.push((
                "queue",
                format!(
                    "{} waiting for capacity (at most {} on each node)",
                    self.queued_requests, self.queue_limit
                ),
            ));
        }
        if let Some(memory) = &self.memory {
            lines.extend(memory.lines());
        }

        if self.problems.is_empty() {
            lines.push(("problems", "none".to_owned()));
        }
        lines.extend(
            self.problems
                .iter()
                .map(|problem| ("problem", problem.clone())),
        );
        lines.extend(
            self.warnings
                .iter()
                .map(|warning| ("warning", warning.clone())),
        );
        lines
    }
}

impl Row for v1::HostCheck {
    const COLUMNS: &'static [Column<Self>] = &[
        column("CHECK", |check| check.name.clone()),
        column("RESULT", |check| check.result().word().to_owned()),
        column("FOUND", |check| check.found.clone()),
        column("HINT", |check| check.hint.clone()),
    ];
}

impl Row for v1::Token {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |token| token.id.clone()),
        column("AGE", |token| age(token.created_at)),
        column("EXPIRES", |token| time_text(token.expires_at)),
        column("HOSTS", |token| {
            if token.ephemeral { "any" } else { "one" }.to_owned()
        }),
    ];
}

/// A user's certificate.
#[derive(Debug, Clone, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CertificateView {
    pub id: String,
    pub name: String,
    pub owner: String,
    pub role: &'static str,
    pub created_at: Option<TimeView>,
    pub expires_at: Option<TimeView>,
    pub revoked_at: Option<TimeView>,
    pub authority: String,
}

impl From<v1::Certificate> for CertificateView {
    fn from(certificate: v1::Certificate) -> Self {
        let role = certificate.role().word();
        Self {
            id: certificate.id,
            name: certificate.name,
            owner: certificate.owner,
            role,
            created_at: time(certificate.created_at),
            expires_at: time(certificate.expires_at),
            revoked_at: time(certificate.revoked_at),
            authority: certificate.authority,
        }
    }
}

impl Row for CertificateView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("ID", |certificate| certificate.id.clone()),
        column("NAME", |certificate| certificate.name.clone()),
        column("OWNER", |certificate| certificate.owner.clone()),
        column("ROLE", |certificate| certificate.role.to_owned()),
        column("AGE", |certificate| age(certificate.created_at)),
        column("EXPIRES", |certificate| time_text(certificate.expires_at)),
        column("REVOKED", |certificate| time_text(certificate.revoked_at)),
        column("AUTHORITY", |certificate| {
            short(&certificate.authority).to_owned()
        }),
    ];
    const MINOR: &'static [&'static str] = &["AUTHORITY", "AGE"];
}
