//! Derives events from a command's effect by comparing the state before and after it. No command can forget to report
//! its changes, and events describe only real changes. `apply` calls this for each accepted command.
//!
//! Some changes cause no events: renewals of leases, the deletion of old records (operations, tombstones, requests),
//! flags set by operations, nodes' reports about volumes, and results of maps, which have their own query.

mod maps;
mod objects;
mod vm;
mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use super::{Audience, Event, EventKind, Subject};
use crate::{
    authority::{Replacement, ReplacementPhase},
    features::FeatureSet,
    ids::{
        CertificateId, ClusterId, ImageId, LeaseId, MapId, NodeId, OperationId, SnapshotId,
        TokenId, VmId, VolumeId,
    },
    model::{DrainHow, Image, Map, Millis, Node, Operation, Snapshot, State, Vm, Volume},
    owners::Ownership,
    quotas::Quota,
    shared_map::SharedMap,
    version::SECOND,
};

/// Maximum length of an event's details, in bytes. The full text is in the object; events must stay small because there
/// are many.
const MAX_DETAIL: usize = 300;

/// The parts of the state before a command that events are derived from. Creating one costs at most as much as copying
/// the state.
pub struct Before {
    cluster: Option<ClusterId>,
    version: u32,
    features: FeatureSet,
    replacement: Option<Arc<Replacement>>,
    nodes: BTreeMap<NodeId, Arc<Node>>,
    /// Nodes whose drain is complete.
    drained: BTreeSet<NodeId>,
    tokens: BTreeMap<TokenId, Option<NodeId>>,
    /// Whether each certificate is revoked.
    certificates: BTreeMap<CertificateId, bool>,
    quotas: BTreeMap<String, Quota>,
    /// The leases' owners.
    leases: BTreeMap<LeaseId, String>,
    images: SharedMap<ImageId, Arc<Image>>,
    vms: SharedMap<VmId, Arc<Vm>>,
    snapshots: SharedMap<SnapshotId, Arc<Snapshot>>,
    operations: SharedMap<OperationId, Arc<Operation>>,
    maps: SharedMap<MapId, Arc<Map>>,
    volumes: SharedMap<VolumeId, Arc<Volume>>,
}

impl Before {
    /// Records the state before a command.
    pub fn of(state: &State) -> Self {
        let leases = state.leases.iter();
        let certificates = state.certificates.iter();
        let is_revoked = certificates.map(|(id, one)| (*id, one.revoked_at.is_some()));
        Self {
            cluster: state.cluster,
            version: state.version,
            features: state.features.clone(),
            replacement: state.replacement.clone(),
            nodes: state.nodes.clone(),
            drained: drained(state),
            tokens: state
                .tokens
                .iter()
                .map(|(id, one)| (*id, one.node))
                .collect(),
            certificates: is_revoked.collect(),
            quotas: state.quotas.clone(),
            leases: leases
                .map(|(id, lease)| (*id, lease.owner.clone()))
                .collect(),
            images: (*state.images).clone(),
            vms: state.vms.all().clone(),
            snapshots: SharedMap::clone(&state.snapshots),
            operations: state.operations.clone(),
            maps: (*state.maps).clone(),
            volumes: (*state.volumes).clone(),
        }
    }

    /// Appends events to `state` for all changes since `self` was recorded. `at` is their time.
    pub fn tell(self, state: &mut State, at: Millis) {
        let mut teller = EventWriter {
            before: &self,
            after: state,
            at,
            events: Vec::new(),
        };
        teller.all();
        for event in teller.events {
            state.events.push(event);
        }
    }
}

fn drained(state: &State) -> BTreeSet<NodeId> {
    let nodes = state.nodes.values();
    nodes
        .filter(|node| state.is_drained(node))
        .map(|node| node.id)
        .collect()
}

struct EventWriter<'a> {
    before: &'a Before,
    after: &'a State,
    at: Millis,
    events: Vec<Event>,
}

impl EventWriter<'_> {
    /// Orders events so that causes precede effects. The start of an operation comes first, its end last.
    fn all(&mut self) {
        self.cluster();
        self.trust();
        self.nodes();
        self.quotas();
        self.leases_made();
        self.images();
        self.volumes();
        self.maps_started();
        self.operations_begun();
        self.snapshots();
        self.vms();
        self.drained();
        self.operations_changed();
        self.maps_changed();
        self.leases_ended();
    }

    fn event(&self, kind: EventKind, subject: Subject, audience: Audience) -> Event {
        Event {
            at: self.at,
            kind,
            subject,
            name: String::new(),
            node: String::new(),
            detail: String::new(),
            audience,
            vm: None,
        }
    }

    fn tell(&mut self, mut event: Event) {
        let detail = &mut event.detail;
        detail.truncate(detail.floor_char_boundary(MAX_DETAIL));
        self.events.push(event);
    }

    /// The name of a node, including nodes that this command removed.
    fn node_name(&self, id: NodeId) -> String {
        let node = self
            .after
            .nodes
            .get(&id)
            .or_else(|| self.before.nodes.get(&id));
        node.map_or_else(|| id.to_string(), |node| node.name.clone())
    }

    fn cluster(&mut self) {
        let Self { before, after, .. } = *self;
        let mut events = Vec::new();
        if before.cluster != after.cluster {
            events.push((EventKind::ClusterFounded, String::new()));
        } else if before.version != after.version || before.features != after.features {
            if before.version != after.version {
                let detail = format!("version {}", after.version);
                events.push((EventKind::ClusterUpgraded, detail));
            }
            for feature in after.features.difference(&before.features) {
                events.push((EventKind::ClusterUpgraded, format!("feature {feature}")));
            }
        }

        if let Some(now) = &after.replacement {
            let then = before.replacement.as_ref();
            if then.is_none_or(|then| (then.number, then.phase) != (now.number, now.phase)) {
                let kind = match now.phase {
                    ReplacementPhase::Spreading => EventKind::AuthoritySpreading,
                    ReplacementPhase::Renewing => EventKind::AuthorityRenewing,
                    ReplacementPhase::Finished => EventKind::AuthorityFinished,
                };
                events.push((kind, format!("replacement {}", now.number)));
            }
            if now.is_compromised && !then.is_some_and(|then| then.is_compromised) {
                events.push((EventKind::AuthorityCompromised, String::new()));
            }
        }

        for (kind, detail) in events {
            let event = self.event(kind, Subject::Cluster, Audience::Everybody);
            self.tell(Event { detail, ..event });
        }
    }

    /// Tokens and certificates. Events must not contain anything that grants access.
    fn trust(&mut self) {
        self.tokens();
        self.certificates();
    }

    fn tokens(&mut self) {
        let Self { before, after, .. } = *self;
        for (id, token) in &after.tokens {
            let (kind, node) = match (before.tokens.get(id), token.node) {
                (None, None) => (EventKind::TokenCreated, None),
                (then, Some(node)) if then != Some(&Some(node)) => {
                    (EventKind::TokenUsed, Some(node))
                }
                _ => continue,
            };
            let event = self.event(kind, Subject::Token(*id), Audience::Administrators);
            let node = node.map(|node| self.node_name(node)).unwrap_or_default();
            self.tell(Event { node, ..event });
        }

        for id in before.tokens.keys() {
            if !after.tokens.contains_key(id) {
                let event = self.event(
                    EventKind::TokenEnded,
                    Subject::Token(*id),
                    Audience::Administrators,
                );
                self.tell(event);
            }
        }
    }

    fn certificates(&mut self) {
        let Self { before, after, .. } = *self;
        for (id, certificate) in &after.certificates {
            let is_revoked = certificate.revoked_at.is_some();
            let kind = match before.certificates.get(id) {
                None => EventKind::CertificateIssued,
                Some(false) if is_revoked => EventKind::CertificateRevoked,
                Some(_) => continue,
            };
            let event = self.event(kind, Subject::Certificate(*id), Audience::Administrators);
            self.tell(Event {
                name: certificate.name.clone(),
                detail: format!("owner {}, {:?}", certificate.owner, certificate.role)
                    .to_lowercase(),
                ..event
            });
        }

        for id in before.certificates.keys() {
            if !after.certificates.contains_key(id) {
                let subject = Subject::Certificate(*id);
                let event = self.event(
                    EventKind::CertificateEnded,
                    subject,
                    Audience::Administrators,
                );
                self.tell(event);
            }
        }
    }

    fn quotas(&mut self) {
        let Self { before, after, .. } = *self;
        let set = after.quotas.iter();
        let set = set.filter(|(owner, quota)| before.quotas.get(*owner) != Some(quota));
        let gone = before.quotas.keys();
        let gone = gone.filter(|owner| !after.quotas.contains_key(*owner));
        let all = set.map(|(owner, _)| (EventKind::QuotaSet, owner));
        for (kind, owner) in all.chain(gone.map(|owner| (EventKind::QuotaDeleted, owner))) {
            self.of_owner(kind, Subject::Quota, owner, owner.clone());
        }
    }

    fn leases_made(&mut self) {
        for (id, lease) in &self.after.leases {
            if !self.before.leases.contains_key(id) {
                let subject = Subject::Lease(*id);
                self.of_owner(
                    EventKind::LeaseCreated,
                    subject,
                    &lease.owner,
                    String::new(),
                );
            }
        }
    }

    fn leases_ended(&mut self) {
        for (id, owner) in &self.before.leases {
            if !self.after.leases.contains_key(id) {
                self.of_owner(
                    EventKind::LeaseEnded,
                    Subject::Lease(*id),
                    owner,
                    String::new(),
                );
            }
        }
    }

    /// Adds an event that only `owner` and administrators may see.
    fn of_owner(&mut self, kind: EventKind, subject: Subject, owner: &str, name: String) {
        let audience = Audience::Of(Ownership::of(owner));
        let event = self.event(kind, subject, audience);
        self.tell(Event { name, ..event });
    }

    fn nodes(&mut self) {
        let Self { before, after, .. } = *self;
        for (id, now) in &after.nodes {
            match before.nodes.get(id) {
                Some(then) if then == now => {}
                Some(then) => self.node(then, now),
                None => self.node_event(EventKind::NodeJoined, now, now.address.clone()),
            }
        }
        for (id, then) in &before.nodes {
            if !after.nodes.contains_key(id) {
                self.node_event(EventKind::NodeRemoved, then, String::new());
            }
        }
    }

    fn node_event(&mut self, kind: EventKind, node: &Node, detail: String) {
        let event = self.event(kind, Subject::Node(node.id), Audience::Everybody);
        self.tell(Event {
            name: node.name.clone(),
            node: node.name.clone(),
            detail,
            ..event
        });
    }

    fn node(&mut self, then: &Node, now: &Node) {
        let has_started = then.capacity.is_none() && now.capacity.is_some();
        if then.address != now.address {
            self.node_event(EventKind::NodeMoved, now, now.address.clone());
        }
        if has_started {
            self.node_event(EventKind::NodeStarted, now, String::new());
        }
        if then.labels != now.labels {
            let keys: BTreeSet<&String> = then.labels.keys().chain(now.labels.keys()).collect();
            let changed = keys
                .into_iter()
                .filter(|key| then.labels.get(*key) != now.labels.get(*key));
            let changed: Vec<&str> = changed.map(String::as_str).collect();
            self.node_event(EventKind::NodeLabelled, now, changed.join(","));
        }
        self.node_scheduling(then, now);
        if !has_started && then.capacity != now.capacity {
            self.node_event(EventKind::NodeChanged, now, "what it has".to_owned());
        }
        if then.shared_folder != now.shared_folder {
            self.node_event(
                EventKind::NodeChanged,
                now,
                "its folder for volumes".to_owned(),
            );
        }
        if then.trust != now.trust {
            self.node_event(EventKind::NodeChanged, now, "its certificate".to_owned());
        }

        for (vm, reason) in now.drain.iter().flat_map(|drain| &drain.stays) {
            let earlier_reason = then.drain.as_ref().and_then(|drain| drain.stays.get(vm));
            if earlier_reason != Some(reason)
                && let Some(vm) = self.after.vms.get(vm)
            {
                self.vm_event(EventKind::VmStays, vm, reason.clone());
            }
        }
    }

    /// Reports that a node is drained, cordoned or uncordoned.
    fn node_scheduling(&mut self, then: &Node, now: &Node) {
        if self.is_new_drain(then, now) {
            let rests = now
                .drain
                .as_ref()
                .is_some_and(|drain| drain.how != DrainHow::Move);
            let how = if rests { "its VMs are suspended" } else { "" };
            self.node_event(EventKind::NodeDraining, now, how.to_owned());
        } else if now.schedulable && (!then.schedulable || then.drain.is_some()) {
            self.node_event(EventKind::NodeUncordoned, now, String::new());
        } else if then.schedulable && !now.schedulable {
            self.node_event(EventKind::NodeCordoned, now, String::new());
        } else if then.drain.is_some() && now.drain.is_none() {
            // The node accepts no new VMs but keeps its current ones.
            self.node_event(
                EventKind::NodeCordoned,
                now,
                "not drained any more".to_owned(),
            );
        }
    }

    fn is_new_drain(&self, then: &Node, now: &Node) -> bool {
        let Some(drain) = &now.drain else {
            return false;
        };
        // Version 1 misses a change of the kind of drain within one millisecond. All members must tell the same events.
        let sees_kind = self.after.version >= SECOND;
        then.drain.as_ref().is_none_or(|earlier| {
            earlier.since != drain.since || (sees_kind && earlier.how != drain.how)
        })
    }

    fn drained(&mut self) {
        for id in drained(self.after).difference(&self.before.drained) {
            if let Some(node) = self.after.nodes.get(id) {
                self.node_event(EventKind::NodeDrained, node, String::new());
            }
        }
    }
}
