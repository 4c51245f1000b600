//! The gRPC services of a node. [`access`] decides who may call which method.

pub mod access;
mod asker;
pub mod authority;
mod carry;
mod certificate;
mod cluster;
mod completion;
mod console;
mod console_log;
mod device;
mod event;
mod first_boot;
mod follow;
mod fork;
mod gateway;
mod group;
mod guest;
mod image;
mod join;
mod layer;
mod lease;
mod lists;
mod map;
pub mod metrics;
mod moving;
mod node;
mod node_lease;
mod observe;
mod operation;
mod owner;
mod peer;
mod peer_client;
mod replicate;
mod reset;
mod secrets;
mod snapshot;
mod vm;
mod wait;
mod wake;

pub use guest::answer_guests;
pub use node_lease::renew_leases;

use std::sync::Arc;

use prost::Message;
use proto::{
    peer::peer_service_server::PeerServiceServer,
    v1::{
        cluster_service_server::ClusterServiceServer, device_service_server::DeviceServiceServer,
        event_service_server::EventServiceServer, gateway_service_server::GatewayServiceServer,
        guest_service_server::GuestServiceServer, image_service_server::ImageServiceServer,
        join_service_server::JoinServiceServer, layer_service_server::LayerServiceServer,
        lease_service_server::LeaseServiceServer, map_service_server::MapServiceServer,
        node_service_server::NodeServiceServer, operation_service_server::OperationServiceServer,
        owner_service_server::OwnerServiceServer, snapshot_service_server::SnapshotServiceServer,
        vm_service_server::VmServiceServer,
    },
};
use raft::node::held_back_by;
use raft::state::{
    Actor, CancelMap, CancelOperation, Command, CordonNode, CreateKey, CreateLease, CreateSnapshot,
    CreateToken, CreateVm, DeleteGroup, DeleteImage, DeleteMap, DeleteNode, DeleteQuota,
    DeleteSnapshot, DeleteVm, DrainNode, EndLease, Fork, ForkGroup, ForkSource, ImportImage,
    IssueCertificate, Join, LOCAL_OWNER, LabelNode, MoveVm, ObjectName, ProtectVm, ReclaimDevice,
    ReleaseDevice, RenewLease, ReplaceAuthority, ReplicateSnapshot, RequestKey, ResetVm, ResizeVm,
    Response, RevokeCertificate, RevokeToken, SetBootTimeout, SetLayers, SetLife, SetPower,
    SetQuota, SetServing, Share, StartMap, State, SuspendVm, TagSnapshot, WarmSnapshot,
};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;
use tonic::{Request, service::Routes};
use trust::{
    audit,
    authority::unit_of,
    tls::{accept::Peer, server::PeerRole},
};
use ulid::Ulid;

use crate::{errors::ApiError, node::Node};

/// Deadline of a call without `grpc-timeout`.
const DEFAULT_PATIENCE: std::time::Duration = std::time::Duration::from_secs(60);
/// Longest deadline that a caller can set with `grpc-timeout`.
const LONGEST_PATIENCE: std::time::Duration = std::time::Duration::from_secs(3600);

/// The implementation of all gRPC services. Clones share one node.
#[derive(Debug, Clone)]
pub struct Api {
    node: Arc<Node>,
}

/// Builds the routes of all services. Wrap them in [`access::Access`], which checks permissions. `raft` is the gRPC
/// service of the Raft node.
pub fn routes(
    node: &Arc<Node>,
    raft: raft::node::Service,
) -> Result<Routes, tonic_reflection::server::Error> {
    let api = Api {
        node: Arc::clone(node),
    };
    let reflection = tonic_reflection::server::Builder::configure()
        .register_encoded_file_descriptor_set(proto::FILE_DESCRIPTOR_SET)
        .build_v1()?;
    let (health, health_service) = tonic_health::server::health_reporter();
    // A running agent counts as healthy. `GetStatus` lists all other problems.
    node.tasks.spawn(async move {
        health
            .set_service_status("", tonic_health::ServingStatus::Serving)
            .await
    });

    Ok(Routes::new(ClusterServiceServer::new(api.clone()))
        .add_service(NodeServiceServer::new(api.clone()))
        .add_service(ImageServiceServer::new(api.clone()))
        .add_service(VmServiceServer::new(api.clone()))
        .add_service(SnapshotServiceServer::new(api.clone()))
        .add_service(GuestServiceServer::new(api.clone()))
        .add_service(OperationServiceServer::new(api.clone()))
        .add_service(OwnerServiceServer::new(api.clone()))
        .add_service(LeaseServiceServer::new(api.clone()))
        .add_service(EventServiceServer::new(api.clone()))
        .add_service(MapServiceServer::new(api.clone()))
        .add_service(LayerServiceServer::new(api.clone()))
        .add_service(DeviceServiceServer::new(api.clone()))
        .add_service(GatewayServiceServer::new(api.clone()))
        .add_service(reflection)
        .add_service(health_service)
        .add_service(JoinServiceServer::new(api.clone()))
        .add_service(PeerServiceServer::new(api))
        .add_service(raft))
}

fn role<T>(request: &Request<T>) -> Option<&PeerRole> {
    request.extensions().get::<Peer>().map(|peer| &peer.role)
}

/// Returns the time at which the call must be answered. This is 5 % earlier than `grpc-timeout`, so that the answer
/// arrives in time.
fn deadline<T>(request: &Request<T>) -> Instant {
    deadline_within(request, LONGEST_PATIENCE)
}

/// Like [`deadline`], but with `longest` as the limit.
fn deadline_within<T>(request: &Request<T>, longest: std::time::Duration) -> Instant {
    let header = request
        .metadata()
        .get("grpc-timeout")
        .and_then(|value| value.to_str().ok());
    let patience = header
        .and_then(timeout_header)
        .unwrap_or(DEFAULT_PATIENCE)
        .min(longest);
    Instant::now() + patience.mul_f64(0.95)
}

/// Parses `grpc-timeout` as defined by gRPC over HTTP/2: up to eight digits and a unit.
fn timeout_header(text: &str) -> Option<std::time::Duration> {
    use std::time::Duration;
    let (digits, unit) = text.split_at_checked(text.len().checked_sub(1)?)?;
    let count: u64 = digits.parse().ok()?;
    match unit {
        "H" => Some(Duration::from_secs(count.checked_mul(3600)?)),
        "M" => Some(Duration::from_secs(count.checked_mul(60)?)),
        "S" => Some(Duration::from_secs(count)),
        "m" => Some(Duration::from_millis(count)),
        "u" => Some(Duration::from_micros(count)),
        "n" => Some(Duration::from_nanos(count)),
        _ => None,
    }
}

/// Builds the key that identifies a repeated request: the request's id (or a new one if it is empty) and a hash of all
/// other fields. `id` returns the id's field in `body`; the hash leaves this field out.
fn request_key<M: Message + Clone>(body: &M, id: impl FnOnce(&mut M) -> &mut String) -> RequestKey {
    let mut body = body.clone();
    let id = std::mem::take(id(&mut body));
    let id = if id.is_empty() {
        Ulid::new().to_string()
    } else {
        id
    };
    let name = std::any::type_name::<M>();
    let digest = Sha256::new()
        .chain_update(name)
        .chain_update([0])
        .chain_update(body.encode_to_vec())
        .finalize();
    RequestKey {
        id,
        body: digest.into(),
    }
}

impl Api {
    /// Proposes `command` on behalf of `by`, and waits until it is applied. A repeated request with the same key
    /// returns the first answer.
    async fn change(
        &self,
        by: &Actor,
        key: RequestKey,
        command: Command,
        deadline: Instant,
    ) -> Result<Response, ApiError> {
        audit::about(|| subject(by, &command));
        let outcome = self
            .node
            .cluster
            .propose_for(by, Some(key), command, deadline);
        Ok(outcome.await??)
    }

    /// Returns true if this node knows that the request was already carried out. Then there is nothing to prepare.
    fn was_carried_out(&self, by: &Actor, key: &RequestKey) -> bool {
        let state = self.node.cluster.state();
        state.requests.get(&by.owner, &key.id).is_some()
    }

    /// Returns a state that is at least as new as the start of this call.
    async fn read(&self, deadline: Instant) -> Result<Arc<State>, ApiError> {
        self.node.cluster.raft.read_barrier(deadline).await?;
        Ok(self.node.cluster.state())
    }

    /// Waits until the cluster uses at least the version `needed` of its records. Fails if an agent holds it back. `what`
    /// says what is not possible until then.
    async fn require_version(
        &self,
        needed: u32,
        deadline: Instant,
        what: &str,
    ) -> Result<(), ApiError> {
        // A new cluster starts with an older version, and raises it within moments.
        let is_known = |state: &Arc<State>| {
            let is_held_back = state.common_version().is_some_and(|all| all < needed);
            (state.version >= needed || is_held_back).then_some(())
        };
        self.node.cluster.wait_for(deadline, is_known).await;
        let state = self.node.cluster.state();
        if state.version >= needed {
            return Ok(());
        }
        let nodes = state.nodes.values();
        let older = nodes.filter(|node| node.newest_version().is_none_or(|newest| newest < needed));
        let older: Vec<String> = older.map(|node| node.name.clone()).collect();
        Err(ApiError::Unsupported(format!(
            "{what} before all agents of the cluster are upgraded: {}",
            held_back_by(&older)
        )))
    }

    /// Returns an error if the disk has less free space than is reserved for the Raft log.
    fn has_room(&self) -> Result<(), ApiError> {
        let free = self
            .node
            .host
            .free_bytes()
            .map_err(|error| ApiError::Internal(error.to_string()))?;
        if free < self.node.host.reserves.disk {
            return Err(ApiError::DiskFull(format!(
                "node {} has {} MiB left on its disk, but {} MiB are reserved for its log",
                self.node.cluster.identity.name,
                free >> 20,
                self.node.host.reserves.disk >> 20
            )));
        }
        Ok(())
    }
}

/// Describes the object of a change for the audit log.
fn subject(by: &Actor, command: &Command) -> String {
    match command {
        Command::RevokeToken(RevokeToken { id }) => format!("token {id}"),
        Command::IssueCertificate(IssueCertificate { id,
            name,
            owner,
            role,
            .. }) => {
            let role = unit_of(*role);
            match owner == name {
                true => format!("certificate {id} of {name}, {role}"),
                false => format!("certificate {id} of {name}, {role}, owner {owner}"),
            }
        }
        Command::CreateKey(CreateKey { id, record, .. }) => {
            let (name, role, owner) = (&record.name, unit_of(record.role), &record.owner);
            format!("key {id} of {name}, {role}, owner {owner}")
        }
        Command::SetServing(SetServing { vm, change }) => format!("VM {vm}, {change:?}"),
        Command::RevokeCertificate(RevokeCertificate { certificate }) => format!("certificate {certificate}"),
        Command::ReplaceAuthority(ReplaceAuthority { is_compromised, .. }) => match is_compromised {
            true => "authority, compromised".to_owned(),
            false => "authority".to_owned(),
        },
        Command::Join(Join { name, address, .. }) => format!("node {name} at {address}"),
        Command::LabelNode(LabelNode { node, .. })
        | Command::CordonNode(CordonNode { node, .. })
        | Command::DrainNode(DrainNode { node, .. })
        | Command::DeleteNode(DeleteNode { node, .. }) => {
            format!("node {node}")
        }
        Command::ReleaseDevice(ReleaseDevice { node, address, .. })
        | Command::ReclaimDevice(ReclaimDevice { node, address }) => {
            format!("device {address} of node {node}")
        }
        Command::ImportImage(ImportImage { name, .. }) => made(by, format!("image {name}")),
        Command::DeleteImage(DeleteImage { image }) | Command::SetBootTimeout(SetBootTimeout { image, .. }) => {
            format!("image {image}")
        }
        Command::CreateVm(CreateVm { name, .. }) => made(by, format!("VM {name}")),
        Command::SetPower(SetPower { vm, action }) => format!("VM {vm}, {action:?}"),
        Command::DeleteVm(DeleteVm { vm, .. })
        | Command::ResetVm(ResetVm { vm, .. })
        | Command::ResizeVm(ResizeVm { vm, .. })
        | Command::SetLayers(SetLayers { vm, .. })
        | Command::ProtectVm(ProtectVm { vm, .. })
        | Command::SuspendVm(SuspendVm { vm, .. }) => format!("VM {vm}"),
        Command::MoveVm(MoveVm { vm, node, .. }) => match node {
            Some(node) => format!("VM {vm}, to node {node}"),
            None => format!("VM {vm}"),
        },
        Command::CreateSnapshot(CreateSnapshot { vm, .. }) => made(by, format!("VM {vm}")),
        Command::Fork(Fork { source, .. }) => forked(by, source),
        Command::ForkGroup(ForkGroup { group, .. }) => made(by, format!("group {group}")),
        Command::DeleteGroup(DeleteGroup { group, .. }) => format!("group {group}"),
        Command::CancelOperation(CancelOperation { operation }) => format!("operation {operation}"),
        Command::TagSnapshot(TagSnapshot { snapshot, .. })
        | Command::WarmSnapshot(WarmSnapshot { snapshot, .. })
        | Command::ReplicateSnapshot(ReplicateSnapshot { snapshot, .. })
        | Command::DeleteSnapshot(DeleteSnapshot { snapshot }) => format!("snapshot {snapshot}"),
        Command::Share(Share { object, with, stop }) => {
            let what = called(object);
            let with = with.as_deref().unwrap_or("everyone");
            let shared = if *stop { "not shared" } else { "shared" };
            format!("{what}, {shared} with {with}")
        }
        Command::CreateLease(CreateLease { id, .. }) => made(by, format!("lease {id}")),
        Command::RenewLease(RenewLease { lease }) | Command::EndLease(EndLease { lease }) => format!("lease {lease}"),
        Command::StartMap(StartMap { id, source, .. }) => format!("map {id} of {}", forked(by, source)),
        Command::CancelMap(CancelMap { map }) | Command::DeleteMap(DeleteMap { map, .. }) => format!("map {map}"),
        Command::SetLife(SetLife { object, .. }) => called(object),
        Command::SetQuota(SetQuota { owner, .. }) | Command::DeleteQuota(DeleteQuota { owner }) => {
            format!("quota of {owner}")
        }
        // A token has an id but no name. The commands below come from nodes, not from users: they have no description.
        Command::CreateToken(CreateToken { id, .. }) => format!("token {id}"),
        Command::Found(_)
        | Command::WithdrawJoin(_)
        | Command::ForgetNewcomers(_)
        | Command::MoveNode(_)
        // `authority::finish` describes this command itself.
        | Command::FinishAuthority(_)
        | Command::SignWithNewAuthority(_)
        | Command::ReportTrust(_)
        | Command::ReportNode(_)
        | Command::RaiseVersion(_)
        | Command::EnableFeatures(_)
        | Command::ReportImage(_)
        | Command::ReportPorts(_)
        | Command::ReportLayers(_)
        | Command::ReportDevices(_)
        | Command::ReportVms(_)
        | Command::ReportSteps(_)
        | Command::SnapshotReady(_)
        | Command::GroupCaptured(_)
        | Command::ReportGroup(_)
        | Command::Arrive(_)
        | Command::StayOnNode(_)
        | Command::ReportChildren(_)
        | Command::FailOperation(_)
        | Command::CloseParts(_)
        | Command::PlaceMap(_)
        | Command::TakeMap(_)
        | Command::ReportMap(_)
        | Command::EndMap(_)
        | Command::Expire(_)
        | Command::LostSnapshot(_)
        | Command::HoldSnapshot(_)
        | Command::PlaceCopies(_)
        | Command::TakeScheduled(_)
        | Command::WakeNode(_)
        | Command::GuardVms(_)
        | Command::RestoreVms(_)
        | Command::SecureSnapshot(_)
        | Command::Purged(_) => String::new(),
    }
}

/// Describes an object by the name in the request.
fn called(object: &ObjectName) -> String {
    match object {
        ObjectName::Image(name) => format!("image {name}"),
        ObjectName::Vm(name) => format!("VM {name}"),
        ObjectName::Snapshot(name) => format!("snapshot {name}"),
    }
}

/// Describes the source of a fork.
fn forked(by: &Actor, source: &ForkSource) -> String {
    let source = match source {
        ForkSource::Vm(vm) => format!("VM {vm}"),
        ForkSource::Snapshot { snapshot, vm } => {
            format!("snapshot {}@{snapshot}", vm.as_deref().unwrap_or_default())
        }
    };
    made(by, source)
}

/// Adds the owner to `subject` if an administrator creates an object for somebody else.
fn made(by: &Actor, subject: String) -> String {
    match by.is_admin && by.owner != LOCAL_OWNER {
        true => format!("{subject}, owner {}", by.owner),
        false => subject,
    }
}

/// Returns an error for a response that does not match the command.
fn unexpected(response: Response) -> ApiError {
    ApiError::Internal(format!("unexpected response of the state: {response:?}"))
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn timeouts_are_read_as_grpc_writes_them() {
        assert_eq!(timeout_header("1500m"), Some(Duration::from_millis(1500)));
        assert_eq!(timeout_header("2S"), Some(Duration::from_secs(2)));
        assert_eq!(timeout_header("x"), None);
        assert_eq!(timeout_header(""), None);
        assert_eq!(timeout_header("ß"), None);
    }

    #[test]
    fn the_id_does_not_count_for_the_body() {
        use proto::v1::DeleteVmRequest;
        let request = |vm: &str, id: &str| DeleteVmRequest {
            vm: vm.into(),
            force: false,
            request_id: id.into(),
        };
        let key = |request| request_key(&request, |r: &mut DeleteVmRequest| &mut r.request_id);
        assert_eq!(key(request("a", "1")).body, key(request("a", "2")).body);
        assert_ne!(key(request("a", "1")).body, key(request("b", "1")).body);
        assert!(!key(request("a", "")).id.is_empty());
    }

    #[test]
    fn maps_count_for_the_body_in_one_order() {
        use proto::v1::ForkRequest;
        let key = |labels: &[(&str, &str)]| {
            let labels = labels.iter().map(|(k, v)| ((*k).into(), (*v).into()));
            let request = ForkRequest {
                labels: labels.collect(),
                ..Default::default()
            };
            request_key(&request, |r: &mut ForkRequest| &mut r.request_id).body
        };
        let labels: Vec<(String, String)> =
            (0..20).map(|n| (n.to_string(), n.to_string())).collect();
        let mut labels: Vec<_> = labels
            .iter()
            .map(|(k, v)| (k.as_str(), v.as_str()))
            .collect();
        let first = key(&labels);
        labels.reverse();
        assert_eq!(key(&labels), first);
        labels.pop();
        assert_ne!(key(&labels), first);
    }
}
