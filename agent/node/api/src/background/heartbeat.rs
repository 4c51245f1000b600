//! The heartbeats that each node sends to the leader, by which it counts as online. This file contains both sides: the
//! task that sends them, and the leader's answer. The call is named `RenewLease`.
//!
//! A heartbeat also carries the node's address, clock and free resources. The answer carries those of the cluster.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use common::{
    cluster::{
        clock,
        duplicates::{AgentRun, REMEDY},
        findings::Topic,
        heartbeats::{HEARTBEAT_INTERVAL, OFFLINE_AFTER},
        link_checks,
        links::{Link, LinkVerdict},
    },
    host::Host,
};
use control::node::Settings;
use domain::{MoveNode, NodeId};
use futures::future::join_all;
use helpers::fence::{self, Answered};
use os::ticks::next_tick;
use proto::peer::{BrokenLink, Finding, Grant, NodeAge, RenewLeaseRequest, RenewLeaseResponse};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Code, Request, Status};
use trust::tls::server::PeerRole;
use vms::Vms;

use crate::{
    calls::{call::role, cluster_access::ClusterAccess},
    convert,
    errors::ApiError,
    parts::from_node,
};

/// Time limit for the leader's answer to a renewal.
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(1);
/// Interval of renewals until the cluster's time is known. Proposals wait for this time.
const FIRST_INTERVAL: Duration = Duration::from_millis(50);

from_node! {
    /// Sends and answers heartbeats.
    Heartbeats {
        cluster: ClusterAccess,
        host: Arc<Host>,
        vms: Arc<Vms>,
        settings: Arc<Settings>,
        cancel: CancellationToken,
    }
}

impl Heartbeats {
    /// Records that the calling node is online, if this node is the leader.
    pub(crate) async fn answer_heartbeat(
        &self,
        request: Request<RenewLeaseRequest>,
    ) -> Result<RenewLeaseResponse, Status> {
        let sender = request.get_ref().node;
        if !matches!(role(&request), Some(PeerRole::Node(caller)) if *caller == sender) {
            let problem = format!("this certificate is not for node {sender}");
            return Err(ApiError::NotAllowed(problem).into());
        }
        let duplicate = self.check_identity(request.get_ref()).await?;
        self.cluster.peers.moved(sender, &request.get_ref().address);

        let leader = self.cluster.raft.status().leader;
        if leader != Some(self.cluster.here()) {
            // The caller and the leader may not find each other before the state has the caller's new address: record
            // it here.
            if leader.is_some() {
                let address = request.into_inner().address;
                self.record_address(sender, address).await;
            }
            return Err(Status::failed_precondition(
                "this node does not lead the cluster",
            ));
        }

        let RenewLeaseRequest {
            node,
            address,
            now_ms,
            room,
            queued,
            needs_grant,
            unreachable,
            mut findings,
            ..
        } = request.into_inner();
        findings.extend(duplicate);
        self.cluster.links.report(node, unreachable);
        self.cluster.queue.reported.lock().insert(node, queued);

        // Read this node's own clock again. It may have been corrected since; an outdated value and the wrong value of
        // another node could form a majority.
        self.cluster.hear_own_clock();
        let voters = self.cluster.raft.status().voters;
        let now_ms = self.cluster.clock.hear(node, now_ms, &voters);

        self.record_address(node, address).await;
        let renewals = self.cluster.heartbeats.renew(node, room.map(convert::room));
        let ages = renewals.into_iter().map(|(node, (age, room))| NodeAge {
            node,
            age_ms: Some(age.as_millis() as u64),
            room: room.map(convert::room_message),
        });

        if needs_grant {
            self.vms.fence().request_grant();
        }

        // Grant this only after the heartbeat was recorded: see `fence`.
        let term = self.cluster.raft.status().term;
        let granted = self.vms.fence().answer(node, term);
        let LinkVerdict { broken, avoided } = self.cluster.links.verdict();
        Ok(RenewLeaseResponse {
            findings: self.cluster.findings.exchange(node, findings),
            broken_links: broken
                .into_iter()
                .map(|Link { from, to }| BrokenLink { from, to })
                .collect(),
            avoided: avoided.into_iter().collect(),
            ages: ages.collect(),
            queued: self.queue_lengths(),
            now_ms,
            grant: granted.map(|granted| Grant {
                age_us: u64::try_from(granted.age.as_micros()).unwrap_or(u64::MAX),
                index: granted.index,
            }),
        })
    }

    /// Refuses an agent that claims a node which still runs at another address. Returns a finding if the caller is
    /// accepted, but has a duplicate.
    async fn check_identity(&self, request: &RenewLeaseRequest) -> Result<Option<Finding>, Status> {
        let RenewLeaseRequest { node, address, .. } = request;
        let cluster = &self.cluster;
        let agent = AgentRun {
            address: address.clone(),
            started_at: request.started_at_ms,
        };
        let rival = cluster.duplicates.note_sender(*node, agent);

        let is_taken = cluster
            .peers
            .address(*node)
            .is_some_and(|known| known != *address)
            && cluster
                .heartbeats
                .unheard_for(*node)
                .is_some_and(|silence| silence < OFFLINE_AFTER)
            && (rival.is_some() || cluster.peers.is_there(*node, HEARTBEAT_TIMEOUT / 2).await);
        if is_taken || request.is_duplicate {
            return Err(Status::already_exists("another agent runs as this node"));
        }

        Ok(rival.map(|rival| Finding {
            text: format!(
                "two agents run as node {}: the cluster uses the one at {address}, and the other advertises {rival}; \
                 {REMEDY}",
                cluster.state().node_name(*node)
            ),
            is_warning: false,
        }))
    }

    /// The lengths of the nodes' queues that are not empty.
    fn queue_lengths(&self) -> BTreeMap<NodeId, u32> {
        let mut lengths = self.cluster.queue.reported.lock().clone();
        lengths.insert(self.cluster.here(), self.cluster.queue.count());
        lengths.retain(|_, length| *length > 0);
        lengths
    }

    /// Records a node's address in the replicated state if it changed. A failure is harmless: the next renewal tries
    /// again.
    async fn record_address(&self, node: NodeId, address: String) {
        let state = self.cluster.state();
        let known = state.nodes.get(&node).map(|node| &node.address);
        if known.is_none_or(|known| *known == address) {
            return;
        }
        let command = MoveNode { node, address }.into();
        let deadline = Instant::now() + HEARTBEAT_TIMEOUT / 2;
        if let Err(error) = self.cluster.propose(None, command, deadline).await {
            tracing::debug!(node, %error, "could not record a node's address yet");
        }
    }

    /// Sends heartbeats to the leader until the node stops.
    pub async fn send_heartbeats(self) {
        loop {
            self.check_clock();
            if self.cluster.raft.status().leader == Some(self.cluster.here()) {
                self.renew_as_leader();
            }
            join_all(
                self.recipients()
                    .into_iter()
                    .map(|other| self.send_to(other)),
            )
            .await;
            self.send_to_moved_nodes().await;
            self.cluster.forget_removed_nodes();

            let pause = if self.cluster.clock.is_known() {
                self.cluster.interval(HEARTBEAT_INTERVAL)
            } else {
                FIRST_INTERVAL
            };
            tokio::select! {
                () = self.cancel.cancelled() => return,
                () = next_tick(pause) => {}
            }
        }
    }

    fn check_clock(&self) {
        let problem = self
            .cluster
            .clock
            .problem_of(&format!("node {}", self.host.name));
        let problem = problem.map(|problem| format!("{problem}: synchronise it (NTP)"));
        self.cluster.findings.set_problem(Topic::Clock, problem);
    }

    /// The other nodes that get this node's next heartbeat.
    fn recipients(&self) -> Vec<NodeId> {
        let status = self.cluster.raft.status();
        let state = self.cluster.state();
        let mut nodes = self.cluster.peers.others(self.cluster.here());
        // Without a known leader, ask all nodes. The leader may not have this node's current address, or this node may
        // have been removed: any node can report that.
        let Some(leader) = status.leader else {
            return nodes;
        };

        // A node that cannot be called does not learn of a new leader, which would take it for dead.
        nodes.retain(|node| {
            let may_lead = state.nodes.get(node).is_none_or(|node| !node.is_ephemeral);
            !status.quorum_ok && may_lead && *node != leader
        });
        nodes.extend((leader != self.cluster.here()).then_some(leader));
        nodes
    }

    /// Records the leader's own heartbeat.
    fn renew_as_leader(&self) {
        let here = self.cluster.here();
        link_checks::judge(&self.cluster);
        let renewals = self.cluster.heartbeats.renew(here, self.host.room());
        self.cluster.heartbeats.learn(renewals);
        let findings = &self.cluster.findings;
        let own = findings.own();
        findings.learn(findings.exchange(here, own.clone()), &own);
        self.cluster.hear_own_clock();

        let sent = fence::boottime();
        let term = self.cluster.raft.status().term;
        if let Some(granted) = self.vms.fence().answer(here, term) {
            self.vms.fence().granted(sent, granted);
        }
    }

    /// Contacts nodes that have moved and whose new address is not in the state yet. They may be unable to reach any
    /// other node. This node then records their address in the state.
    async fn send_to_moved_nodes(&self) {
        let Some(leader) = self.cluster.raft.status().leader else {
            return;
        };
        let moved = self.cluster.peers.unnoted().into_iter();
        let moved = moved.filter(|other| *other != leader && *other != self.cluster.here());
        join_all(moved.map(|other| self.send_to(other))).await;
    }

    /// Sends a renewal to `other`, and applies the answer.
    async fn send_to(&self, other: NodeId) {
        let Ok(mut client) = self.cluster.peers.client(other).await else {
            return;
        };
        let own_findings = self.cluster.findings.own();
        let started_at = self.settings.started_at.duration_since(UNIX_EPOCH);
        let request = RenewLeaseRequest {
            started_at_ms: started_at.map_or(0, units::millis),
            is_duplicate: self.cluster.duplicates.is_duplicate(),
            findings: own_findings.clone(),
            node: self.cluster.here(),
            address: self.cluster.identity.advertise.clone(),
            now_ms: clock::of_host(),
            queued: self.cluster.queue.count(),
            needs_grant: self.vms.fence().needs_grant(),
            unreachable: self.cluster.links.unreachable(),
            room: self.host.room().map(convert::room_message),
        };

        let begun = Instant::now();
        let sent = fence::boottime();
        match timeout(HEARTBEAT_TIMEOUT, client.renew_lease(request)).await {
            Ok(Ok(answer)) => {
                let RenewLeaseResponse {
                    ages,
                    now_ms,
                    grant,
                    queued,
                    broken_links,
                    avoided,
                    findings,
                } = answer.into_inner();
                self.cluster.duplicates.note_accepted();
                self.cluster.findings.learn(findings, &own_findings);
                self.cluster.links.learn(LinkVerdict {
                    broken: broken_links
                        .into_iter()
                        .map(|BrokenLink { from, to }| Link { from, to })
                        .collect(),
                    avoided: avoided.into_iter().collect(),
                });
                *self.cluster.queue.reported.lock() = queued;
                if let Some(Grant { age_us, index }) = grant {
                    let age = Duration::from_micros(age_us);
                    self.vms.fence().granted(sent, Answered { age, index });
                }
                if let Some(now) = now_ms {
                    self.cluster.clock.learn(now, begun.elapsed());
                }
                let renewals = ages.into_iter().filter_map(|renewal| {
                    let age = Duration::from_millis(renewal.age_ms?);
                    Some((renewal.node, (age, renewal.room.map(convert::room))))
                });
                self.cluster.heartbeats.learn(renewals.collect());
            }
            Ok(Err(status)) if status.code() == Code::AlreadyExists => {
                self.cluster.duplicates.note_refused()
            }
            Ok(Err(status)) => {
                self.cluster.peers.note_refusal(other, &status);
                tracing::debug!(%status, other, "the heartbeat was not answered");
            }
            Err(_) => {
                // After an outage, TCP's back-off can keep a connection silent for seconds, which the leader would take
                // for a broken link.
                self.cluster.peers.redial_calls(other);
                tracing::debug!(other, "the heartbeat was not answered in time");
            }
        }
    }
}
