//! The requests of clients, and how they reach the cluster.

use std::time::Duration;

use domain::NodeId;
use proto::v1::{
    self, node_service_client::NodeServiceClient, operation_service_client::OperationServiceClient,
    snapshot_service_client::SnapshotServiceClient, space_service_client::SpaceServiceClient,
    store_service_client::StoreServiceClient, vm_service_client::VmServiceClient,
};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status, transport::Channel};
use trust::tls::connect::WINDOWS;

use crate::{
    model::network::Port,
    runtime::{
        chance,
        trace::{self, event},
    },
};

/// How long a client waits for an answer. Giving up is a fault like any other.
const TIMEOUT: Duration = Duration::from_secs(10);
/// How often a request is sent while nodes are unavailable.
const ATTEMPTS: u32 = 3;
const RETRY_PAUSE: Duration = Duration::from_millis(300);

/// Declares [`Request`] with one variant for each call: its name, its message, and the client's method.
macro_rules! requests {
    ($($name:ident($message:ident) => $client:ident::$method:ident,)*) => {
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
            fn name(&self) -> &'static str {
                match self {
                    $(Self::$name(_) => stringify!($method),)*
                }
            }

            async fn send(self, channel: Channel) -> Result<(), Status> {
                match self {
                    $(Self::$name(message) => $client::new(channel).$method(*message).await.map(drop),)*
                }
            }
        }
    };
}

requests! {
    Create(CreateVmRequest) => VmServiceClient::create_vm,
    Fork(ForkRequest) => VmServiceClient::fork,
    Power(SetVmPowerRequest) => VmServiceClient::set_vm_power,
    Suspend(SuspendVmRequest) => VmServiceClient::suspend_vm,
    Reset(ResetVmRequest) => VmServiceClient::reset_vm,
    Move(MoveVmRequest) => VmServiceClient::move_vm,
    Resize(ResizeVmRequest) => VmServiceClient::resize_vm,
    Delete(DeleteVmRequest) => VmServiceClient::delete_vm,
    Snapshot(CreateSnapshotRequest) => SnapshotServiceClient::create_snapshot,
    Replicate(ReplicateSnapshotRequest) => SnapshotServiceClient::replicate_snapshot,
    DeleteSnapshot(DeleteSnapshotRequest) => SnapshotServiceClient::delete_snapshot,
    Cancel(CancelOperationRequest) => OperationServiceClient::cancel_operation,
    Drain(DrainNodeRequest) => NodeServiceClient::drain_node,
    Cordon(CordonNodeRequest) => NodeServiceClient::cordon_node,
    Prune(PruneRequest) => SpaceServiceClient::prune,
    SetStore(SetStoreRequest) => StoreServiceClient::set_store,
    SetCopies(SetSecondCopiesRequest) => StoreServiceClient::set_second_copies,
}

/// Sends requests to random nodes.
#[derive(Clone)]
pub struct Sender {
    pub port: Port,
    pub nodes: NodeId,
}

impl Sender {
    /// Repeats the request through other nodes while they are unavailable, as the real client does.
    pub async fn send(&self, request: Request) -> Result<(), Status> {
        let name = request.name();
        let mut attempts = 0;
        loop {
            attempts += 1;
            let node = chance::number(1..=self.nodes);
            event!("through node{node}: {}", summary(&request));

            let call = request.clone().send(self.port.channel_to(node, WINDOWS));
            let answer = timeout(TIMEOUT, Box::pin(call)).await;
            let Err(status) = answer.unwrap_or(Err(Status::cancelled("the client gave up"))) else {
                event!("{name} through node{node} has succeeded");
                trace::count(name);
                return Ok(());
            };

            let code = status.code();
            event!("{name} through node{node}: {code:?}: {}", status.message());
            if attempts == ATTEMPTS || !matches!(code, Code::Unavailable | Code::Unknown) {
                trace::count("failed requests");
                return Err(status);
            }
            sleep(RETRY_PAUSE).await;
        }
    }
}

/// Shows a request without the fields that have their default values.
fn summary(request: &Request) -> String {
    let text = format!("{request:?}");
    let defaults = [": \"\"", ": 0", ": false", ": None", ": []", ": {}"];
    let fields = text.trim_end_matches(" })").split(", ");
    let set = fields.filter(|field| !defaults.iter().any(|default| field.ends_with(default)));
    format!("{} }})", Vec::from_iter(set).join(", "))
}
