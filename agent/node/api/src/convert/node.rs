//! Converts nodes, certificates and roles.

use std::{collections::BTreeSet, sync::Arc};

use common::cluster::clock::timestamp;
use domain::{
    self, Actor, CertificateId, DrainCopies, Holding, Node, NodeId, Owned, State, Vm, Volume,
};
use proto::v1;
use raft::node::Status;
use storage::blobs::hex;

use super::spec::accelerator_name;

/// Converts a user's role. `None` if the request names no role.
pub fn role(role: v1::Role) -> Option<domain::Role> {
    match role {
        v1::Role::Unspecified => None,
        v1::Role::Viewer => Some(domain::Role::Viewer),
        v1::Role::Operator => Some(domain::Role::Operator),
        v1::Role::Admin => Some(domain::Role::Admin),
    }
}

pub(super) fn role_message(role: domain::Role) -> v1::Role {
    match role {
        domain::Role::Viewer => v1::Role::Viewer,
        domain::Role::Operator => v1::Role::Operator,
        domain::Role::Admin => v1::Role::Admin,
    }
}

/// Converts a user's certificate to a message.
pub fn certificate(id: CertificateId, certificate: &domain::Certificate) -> v1::Certificate {
    v1::Certificate {
        id: id.to_string(),
        name: certificate.name.clone(),
        owner: certificate.owner.clone(),
        role: role_message(certificate.role).into(),
        created_at: Some(timestamp(certificate.created_at)),
        expires_at: Some(timestamp(certificate.expires_at)),
        revoked_at: certificate.revoked_at.map(timestamp),
        authority: hex(&certificate.authority),
    }
}

/// Converts an authority's certificate to a message.
pub fn authority_certificate(
    certificate: &domain::AuthorityCertificate,
) -> v1::AuthorityCertificate {
    v1::AuthorityCertificate {
        fingerprint: hex(&certificate.fingerprint),
        expires_at: Some(timestamp(certificate.expires_at)),
        der: certificate.der.clone().into(),
    }
}

/// Converts a node to a message. `by` is the user who will see the message. `online` lists the nodes that are online,
/// if known.
pub fn node(
    state: &State,
    by: &Actor,
    node: &Node,
    online: Option<&BTreeSet<NodeId>>,
    status: &Status,
) -> v1::Node {
    let role = if status.voters.contains(&node.id) {
        v1::NodeRole::Voter
    } else if status.learners.contains(&node.id) {
        v1::NodeRole::Learner
    } else {
        v1::NodeRole::Unspecified
    };

    v1::Node {
        id: node.id,
        name: node.name.clone(),
        address: node.address.clone(),
        state: node_state(state, node, online).into(),
        schedulable: node.schedulable,
        role: role.into(),
        leader: status.leader == Some(node.id),
        labels: node.labels.clone(),
        created_at: Some(timestamp(node.created_at)),
        capacity: node.capacity.as_ref().map(|capacity| v1::NodeCapacity {
            cpus: capacity.cpus,
            memory_bytes: capacity.memory_bytes,
            qemu_version: capacity.qemu_version.clone(),
            accelerators: capacity
                .accelerators
                .iter()
                .map(|accelerator| accelerator_name(*accelerator).to_owned())
                .collect(),
            agent_version: capacity.agent_version.clone(),
            newest_version: capacity.newest_version,
            processor: capacity.processor.clone(),
            problems: capacity.problems.clone(),
            features: capacity.features.iter().cloned().collect(),
        }),
        vms: if by.is_admin {
            state.vms.count_of(node.id) as u32
        } else {
            let vms = state.vms.of(node.id);
            vms.filter(|vm| vm.ownership.is_seen_by(by)).count() as u32
        },
        room: None,
        queued_requests: 0,
        ephemeral: node.is_ephemeral,
        drain: node
            .drain
            .as_ref()
            .map(|of| drain(state, by, node, of, online)),
    }
}

fn node_state(state: &State, node: &Node, online: Option<&BTreeSet<NodeId>>) -> v1::NodeState {
    match (online, &node.drain) {
        (None, _) => v1::NodeState::Unspecified,
        (Some(online), _) if !online.contains(&node.id) => v1::NodeState::Offline,
        // Placement needs the node's first report, and scripts wait for `online` before they create VMs.
        _ if node.capacity.is_none() => v1::NodeState::Offline,
        (_, None) => v1::NodeState::Online,
        (_, Some(_)) if !state.is_drained(node) => v1::NodeState::Draining,
        (_, Some(_)) => v1::NodeState::Drained,
    }
}

/// True if a drain should move or suspend a VM of its node. Suspended VMs stay on a node that suspends.
fn is_affected(drain: &domain::Drain, vm: &Vm) -> bool {
    drain.how == domain::DrainHow::Move || vm.may_run()
}

/// True if a drain still works on a VM of its node.
fn is_pending(drain: &domain::Drain, vm: &Vm) -> bool {
    !drain.stays.contains_key(&vm.id) && is_affected(drain, vm)
}

/// Reports the progress of a drain, with the VMs, snapshots, images and volumes that `by` may see.
pub(super) fn drain(
    state: &State,
    by: &Actor,
    node: &Node,
    drain: &domain::Drain,
    online: Option<&BTreeSet<NodeId>>,
) -> v1::NodeDrain {
    let visible: Vec<_> = state
        .vms
        .of(node.id)
        .filter(|vm| vm.ownership.is_seen_by(by))
        .collect();
    let moving = visible.iter().filter(|vm| is_pending(drain, vm));
    let stays = visible.iter().filter_map(|vm| {
        Some(v1::StayingVm {
            vm: vm.name_for(by),
            reason: drain.stays.get(&vm.id)?.clone(),
        })
    });

    let is_online = |id| online.is_none_or(|online| online.contains(&id));
    let mut stranded = Vec::from_iter(state.holdings_of(node.id));
    stranded.retain(|object| {
        state.is_stranded(*object, |other| {
            other != node.id && is_online(other) && !state.nodes[&other].is_leaving()
        })
    });
    let copy_problem = match &drain.copies {
        DrainCopies::Failing(reason) if by.is_admin => reason,
        // The reason may name objects of other owners.
        DrainCopies::Failing(_) => "an administrator can see the reason",
        DrainCopies::Pending if !is_online(node.id) && !stranded.is_empty() => {
            "the node is offline"
        }
        DrainCopies::Pending | DrainCopies::Complete => "",
    };
    let is_copying = drain.copies == DrainCopies::Pending && is_online(node.id);

    let (host_volumes, volumes): (Vec<_>, Vec<_>) = if node.is_leaving() {
        state
            .volumes_on(node.id)
            .partition(|volume| volume.is_host_folder())
    } else {
        Default::default()
    };
    let volume_problem = match &drain.volumes_stay {
        _ if volumes.is_empty() => "",
        Some(reason) if by.is_admin => reason,
        Some(_) => "an administrator can see the reason",
        None if !is_online(node.id) => "the node is offline",
        None => "",
    };
    let is_moving_volumes = !volumes.is_empty() && volume_problem.is_empty();

    let mut message = v1::NodeDrain {
        since: Some(timestamp(drain.since)),
        moving: moving.map(|vm| vm.name_for(by)).collect(),
        stays: stays.collect(),
        done: !is_copying
            && !is_moving_volumes
            && !state.vms.of(node.id).any(|vm| is_pending(drain, vm)),
        suspends: drain.how != domain::DrainHow::Move,
        copy_problem: copy_problem.to_owned(),
        volumes: visible_volumes(&volumes, by),
        volume_problem: volume_problem.to_owned(),
        host_volumes: visible_volumes(&host_volumes, by),
        ..Default::default()
    };
    for object in stranded {
        match object {
            Holding::Image(id) => message.images.extend(visible_name(&*state.images[&id], by)),
            Holding::Snapshot(id) => message
                .snapshots
                .extend(visible_name(&*state.snapshots[&id], by)),
        }
    }
    message
}

fn visible_volumes(volumes: &[&Arc<Volume>], by: &Actor) -> Vec<String> {
    volumes
        .iter()
        .filter_map(|volume| visible_name(&***volume, by))
        .collect()
}

fn visible_name(object: &impl Owned, by: &Actor) -> Option<String> {
    object
        .ownership()
        .is_seen_by(by)
        .then(|| object.name_for(by))
}
