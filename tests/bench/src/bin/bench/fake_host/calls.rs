//! Calls between a simulated host and the other nodes. The host renews its lease, and answers calls about its VMs.

use std::{pin::Pin, sync::Arc};

use common::cluster::{
    clock,
    heartbeats::{HEARTBEAT_INTERVAL, HeartbeatLog},
    peers::Peers,
};
use domain::NodeId;
use futures::Stream;
use proto::{
    peer::{peer_service_server::PeerService, *},
    v1::{
        Build, ConsoleRequest, ConsoleResponse, CopyInRequest, CopyInResponse, CopyOutRequest,
        CopyOutResponse, ExecRequest, ExecResponse, ForwardRequest, ForwardResponse,
        ReadBuildRequest, ReadBuildResponse, StartBuildRequest, UploadArchiveRequest,
        UploadArchiveResponse, VmState,
    },
};
use raft::node::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

/// Answers the calls of other nodes.
#[derive(Clone)]
pub(super) struct Calls {
    id: NodeId,
    address: String,
    raft: Handle,
    heartbeats: Arc<HeartbeatLog>,
}

impl Calls {
    /// Answers calls for the node `id`. `address` is the node's address for other nodes.
    pub(super) fn new(id: NodeId, address: String, raft: Handle) -> Self {
        Self {
            id,
            address,
            raft,
            heartbeats: Arc::default(),
        }
    }

    fn is_leader(&self) -> bool {
        self.raft.status().leader == Some(self.id)
    }
}

/// Renews the node's lease as an agent does, so that the cluster considers the node online.
pub(super) async fn send_heartbeats(calls: Calls, peers: Arc<Peers>, stop: CancellationToken) {
    loop {
        let request = RenewLeaseRequest {
            queued: 0,
            node: calls.id,
            address: calls.address.clone(),
            now_ms: clock::of_host(),
            room: None,
        };
        if let Some(leader) = calls.raft.status().leader {
            if calls.is_leader() {
                calls.heartbeats.renew(calls.id, None);
            } else if let Ok(mut client) = peers.client(leader).await
                && let Err(status) = client.renew_lease(request).await
            {
                eprintln!("the lease of the simulated host was not renewed: {status}");
            }
        }
        tokio::select! {
            () = stop.cancelled() => return,
            () = sleep(HEARTBEAT_INTERVAL) => {}
        }
    }
}

fn without_guests<T>() -> Result<Response<T>, Status> {
    Err(Status::unimplemented("a simulated host has no guests"))
}

/// Type of streams that this host never returns.
type NoStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

impl PeerService for Calls {
    async fn renew_lease(
        &self,
        request: Request<RenewLeaseRequest>,
    ) -> Result<Response<RenewLeaseResponse>, Status> {
        if !self.is_leader() {
            return Err(Status::failed_precondition(
                "the simulated host is not the leader",
            ));
        }
        let renewals = self.heartbeats.renew(request.into_inner().node, None);
        let ages = renewals.into_iter().map(|(node, (age, _))| NodeAge {
            node,
            age_ms: Some(age.as_millis() as u64),
            room: None,
        });
        Ok(Response::new(RenewLeaseResponse {
            queued: Default::default(),
            ages: ages.collect(),
            now_ms: Some(clock::of_host()),
            grant: None,
        }))
    }

    async fn observe(
        &self,
        request: Request<ObserveRequest>,
    ) -> Result<Response<ObserveResponse>, Status> {
        let wanted = request.into_inner().vms;
        let state = Arc::clone(&self.raft.published().borrow().view);
        let vms = state.vms.of(self.id).map(|vm| ObservedVm {
            id: vm.id.to_string(),
            pid: 4_000_000,
            state: VmState::Running.into(),
            ..ObservedVm::default()
        });
        let is_wanted = |vm: &ObservedVm| wanted.is_empty() || wanted.contains(&vm.id);
        Ok(Response::new(ObserveResponse {
            phases: Vec::new(),
            vms: vms.filter(is_wanted).collect(),
            pools: Vec::new(),
            transfers: Vec::new(),
        }))
    }

    async fn prepare_fork(
        &self,
        _: Request<PrepareForkRequest>,
    ) -> Result<Response<PrepareForkResponse>, Status> {
        Ok(Response::new(PrepareForkResponse {}))
    }

    async fn hand_secrets(
        &self,
        _: Request<HandSecretsRequest>,
    ) -> Result<Response<HandSecretsResponse>, Status> {
        without_guests()
    }

    async fn receive_vm(
        &self,
        _: Request<ReceiveVmRequest>,
    ) -> Result<Response<ReceiveVmResponse>, Status> {
        without_guests()
    }

    async fn grow_disk(
        &self,
        _: Request<GrowDiskRequest>,
    ) -> Result<Response<GrowDiskResponse>, Status> {
        without_guests()
    }

    async fn enforce_egress(
        &self,
        _: Request<EnforceEgressRequest>,
    ) -> Result<Response<EnforceEgressResponse>, Status> {
        without_guests()
    }

    async fn upload_archive(
        &self,
        _: Request<Streaming<UploadArchiveRequest>>,
    ) -> Result<Response<UploadArchiveResponse>, Status> {
        without_guests()
    }

    async fn start_build(&self, _: Request<StartBuildRequest>) -> Result<Response<Build>, Status> {
        without_guests()
    }

    async fn read_build(
        &self,
        _: Request<ReadBuildRequest>,
    ) -> Result<Response<ReadBuildResponse>, Status> {
        without_guests()
    }

    async fn read_journal(
        &self,
        _: Request<ReadJournalRequest>,
    ) -> Result<Response<ReadJournalResponse>, Status> {
        without_guests()
    }

    async fn wait_guest(
        &self,
        _: Request<WaitGuestRequest>,
    ) -> Result<Response<WaitGuestResponse>, Status> {
        without_guests()
    }

    async fn fetch_authority(
        &self,
        _: Request<FetchAuthorityRequest>,
    ) -> Result<Response<FetchAuthorityResponse>, Status> {
        without_guests()
    }

    async fn fetch_copies(&self, _: Request<Copies>) -> Result<Response<Copies>, Status> {
        without_guests()
    }

    async fn confirm_copies(&self, _: Request<Copies>) -> Result<Response<Copies>, Status> {
        without_guests()
    }

    async fn measure_space(
        &self,
        _: Request<MeasureSpaceRequest>,
    ) -> Result<Response<proto::v1::NodeSpace>, Status> {
        without_guests()
    }

    async fn prune_node(
        &self,
        _: Request<PruneNodeRequest>,
    ) -> Result<Response<PruneNodeResponse>, Status> {
        without_guests()
    }

    async fn fetch_image(
        &self,
        _: Request<FetchImageRequest>,
    ) -> Result<Response<FetchImageResponse>, Status> {
        without_guests()
    }

    type DescribeFileStream = NoStream<DescribeFileResponse>;

    async fn describe_file(
        &self,
        _: Request<DescribeFileRequest>,
    ) -> Result<Response<Self::DescribeFileStream>, Status> {
        without_guests()
    }

    type ReadFileStream = NoStream<ReadFileResponse>;

    async fn read_file(
        &self,
        _: Request<ReadFileRequest>,
    ) -> Result<Response<Self::ReadFileStream>, Status> {
        without_guests()
    }

    type ReadConsoleStream = NoStream<ReadConsoleResponse>;

    async fn read_console(
        &self,
        _: Request<ReadConsoleRequest>,
    ) -> Result<Response<Self::ReadConsoleStream>, Status> {
        without_guests()
    }

    type ConsoleStream = NoStream<ConsoleResponse>;

    async fn console(
        &self,
        _: Request<Streaming<ConsoleRequest>>,
    ) -> Result<Response<Self::ConsoleStream>, Status> {
        without_guests()
    }

    type ExecStream = NoStream<ExecResponse>;

    async fn exec(
        &self,
        _: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        without_guests()
    }

    type ForwardStream = NoStream<ForwardResponse>;

    async fn forward(
        &self,
        _: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        without_guests()
    }

    type CopyInStream = NoStream<CopyInResponse>;

    async fn copy_in(
        &self,
        _: Request<Streaming<CopyInRequest>>,
    ) -> Result<Response<Self::CopyInStream>, Status> {
        without_guests()
    }

    type CopyOutStream = NoStream<CopyOutResponse>;

    async fn copy_out(
        &self,
        _: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Response<Self::CopyOutStream>, Status> {
        without_guests()
    }
}
