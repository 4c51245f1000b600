//! The requests of clients, and their answers.

use std::collections::BTreeSet;

use proto::v1::{
    self, history_service_client::HistoryServiceClient, image_service_client::ImageServiceClient,
    lease_service_client::LeaseServiceClient, node_service_client::NodeServiceClient,
    operation_service_client::OperationServiceClient, owner_service_client::OwnerServiceClient,
    snapshot_service_client::SnapshotServiceClient, space_service_client::SpaceServiceClient,
    store_service_client::StoreServiceClient, vm_service_client::VmServiceClient,
};
use tonic::{Status, Streaming, transport::Channel};

/// What the oracle needs of a response.
#[derive(Debug)]
pub enum Answer {
    Done,
    /// The id of the new VM or snapshot, or of a lease.
    Created(String),
    Forked(Box<v1::ForkResponse>),
    /// The node that has left.
    Removed(domain::NodeId),
    /// The ids of all VMs.
    Listed(BTreeSet<String>),
}

/// Declares [`Request`] with one variant for each call: its name, its message, the client's method, and how to
/// read the response.
macro_rules! requests {
    ($($name:ident($message:ident) => $client:ident::$method:ident, $read:expr;)*) => {
        #[derive(Debug, Clone)]
        pub enum Request {
            $($name(Box<v1::$message>),)*
        }

        $(impl From<v1::$message> for Request {
            fn from(message: v1::$message) -> Self {
                Self::$name(Box::new(message))
            }
        })*

        impl Request {
            pub fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => stringify!($method),)*
                }
            }

            pub async fn send(self, channel: Channel) -> Result<Answer, Status> {
                match self {
                    $(Self::$name(message) => {
                        let response = $client::new(channel).$method(*message).await?;
                        $read(response.into_inner()).await
                    })*
                }
            }
        }
    };
}

requests! {
    Create(CreateVmRequest) => VmServiceClient::create_vm, created_vm;
    Fork(ForkRequest) => VmServiceClient::fork, forked;
    Power(SetVmPowerRequest) => VmServiceClient::set_vm_power, done;
    Suspend(SuspendVmRequest) => VmServiceClient::suspend_vm, done;
    Reset(ResetVmRequest) => VmServiceClient::reset_vm, done;
    Move(MoveVmRequest) => VmServiceClient::move_vm, done;
    Resize(ResizeVmRequest) => VmServiceClient::resize_vm, done;
    Delete(DeleteVmRequest) => VmServiceClient::delete_vm, done;
    Snapshot(CreateSnapshotRequest) => SnapshotServiceClient::create_snapshot, created_snapshot;
    Replicate(ReplicateSnapshotRequest) => SnapshotServiceClient::replicate_snapshot, done;
    DeleteSnapshot(DeleteSnapshotRequest) => SnapshotServiceClient::delete_snapshot, done;
    DeleteImage(DeleteImageRequest) => ImageServiceClient::delete_image, done;
    Cancel(CancelOperationRequest) => OperationServiceClient::cancel_operation, done;
    Drain(DrainNodeRequest) => NodeServiceClient::drain_node, done;
    Cordon(CordonNodeRequest) => NodeServiceClient::cordon_node, done;
    Leave(LeaveNodeRequest) => NodeServiceClient::leave_node, left;
    Remove(DeleteNodeRequest) => NodeServiceClient::delete_node, done;
    Protect(ProtectVmRequest) => VmServiceClient::protect_vm, done;
    List(ListVmsRequest) => VmServiceClient::list_vms, listed;
    Prune(PruneRequest) => SpaceServiceClient::prune, done;
    SetStore(SetStoreRequest) => StoreServiceClient::set_store, done;
    SetCopies(SetSecondCopiesRequest) => StoreServiceClient::set_second_copies, done;
    SetQuota(SetQuotaRequest) => OwnerServiceClient::set_quota, done;
    DeleteQuota(DeleteQuotaRequest) => OwnerServiceClient::delete_quota, done;
    Keep(SetKeepRequest) => LeaseServiceClient::set_keep, done;
    Lease(CreateLeaseRequest) => LeaseServiceClient::create_lease, leased;
    Renew(RenewLeaseRequest) => LeaseServiceClient::renew_lease, leased;
    EndLease(EndLeaseRequest) => LeaseServiceClient::end_lease, done;
    Checkpoints(SetCheckpointsRequest) => HistoryServiceClient::set_checkpoints, done;
    Undo(UndoRequest) => HistoryServiceClient::undo, done;
}

async fn leased(lease: v1::Lease) -> Result<Answer, Status> {
    Ok(Answer::Created(lease.id))
}

async fn left(response: v1::LeaveNodeResponse) -> Result<Answer, Status> {
    let removed = response
        .removed
        .ok_or_else(|| Status::internal("no node has left"))?;
    Ok(Answer::Removed(removed.id))
}

async fn done<T>(_: T) -> Result<Answer, Status> {
    Ok(Answer::Done)
}

async fn created_vm(vm: v1::Vm) -> Result<Answer, Status> {
    Ok(Answer::Created(vm.id))
}

async fn created_snapshot(snapshot: v1::Snapshot) -> Result<Answer, Status> {
    Ok(Answer::Created(snapshot.id))
}

async fn forked(response: v1::ForkResponse) -> Result<Answer, Status> {
    Ok(Answer::Forked(Box::new(response)))
}

async fn listed(mut pages: Streaming<v1::ListVmsResponse>) -> Result<Answer, Status> {
    let mut ids = BTreeSet::new();
    while let Some(page) = pages.message().await? {
        ids.extend(page.vms.into_iter().map(|vm| vm.id));
    }
    Ok(Answer::Listed(ids))
}

/// Shows a request without the fields that have their default values.
pub fn summary(request: &Request) -> String {
    let text = format!("{request:?}");
    let defaults = [": \"\"", ": 0", ": false", ": None", ": []", ": {}"];
    let fields = text.trim_end_matches(" })").split(", ");
    let set = fields.filter(|field| {
        text.starts_with(field) || !defaults.iter().any(|default| field.ends_with(default))
    });
    format!("{} }})", Vec::from_iter(set).join(", "))
}
