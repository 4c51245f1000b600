//! Calls between a simulated host and the other nodes. The host renews its lease, and answers calls about its VMs.

use std::sync::Arc;

use common::cluster::{
    clock,
    heartbeats::{HEARTBEAT_INTERVAL, HeartbeatLog},
    peers::Peers,
};
use domain::NodeId;
use proto::{
    peer::{peer_service_server::PeerService, *},
    rpc::Answers,
    v1::{
        Build, ConsoleRequest, ConsoleResponse, CopyInRequest, CopyInResponse, CopyOutRequest,
        CopyOutResponse, ExecRequest, ExecResponse, ForwardRequest, ForwardResponse,
        ReadBuildRequest, ReadBuildResponse, ScreenshotRequest, ScreenshotResponse,
        SendInputRequest, SendInputResponse, StartBuildRequest, UploadArchiveRequest,
        UploadArchiveResponse, VmState, VncRequest, VncResponse,
    },
};
use raft::node::Handle;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status, Streaming};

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
            ..Default::default()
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

fn without_guests<T>() -> Result<T, Status> {
    Err(Status::unimplemented("a simulated host has no guests"))
}

impl PeerService for Calls {
    async fn renew_lease(
        &self,
        request: Request<RenewLeaseRequest>,
    ) -> Result<RenewLeaseResponse, Status> {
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
        Ok(RenewLeaseResponse {
            queued: Default::default(),
            ages: ages.collect(),
            now_ms: Some(clock::of_host()),
            ..Default::default()
        })
    }

    async fn observe(&self, request: Request<ObserveRequest>) -> Result<ObserveResponse, Status> {
        let wanted = request.into_inner().vms;
        let state = Arc::clone(&self.raft.published().borrow().view);
        let vms = state.vms.of(self.id).map(|vm| ObservedVm {
            id: vm.id.to_string(),
            pid: 4_000_000,
            state: VmState::Running.into(),
            ..ObservedVm::default()
        });
        let is_wanted = |vm: &ObservedVm| wanted.is_empty() || wanted.contains(&vm.id);
        Ok(ObserveResponse {
            phases: Vec::new(),
            vms: vms.filter(is_wanted).collect(),
            pools: Vec::new(),
            transfers: Vec::new(),
        })
    }

    async fn prepare_fork(
        &self,
        _: Request<PrepareForkRequest>,
    ) -> Result<PrepareForkResponse, Status> {
        Ok(PrepareForkResponse {})
    }

    async fn receive_vm(&self, _: Request<ReceiveVmRequest>) -> Result<ReceiveVmResponse, Status> {
        without_guests()
    }

    async fn grow_disk(&self, _: Request<GrowDiskRequest>) -> Result<GrowDiskResponse, Status> {
        without_guests()
    }

    async fn enforce_egress(
        &self,
        _: Request<EnforceEgressRequest>,
    ) -> Result<EnforceEgressResponse, Status> {
        without_guests()
    }

    async fn upload_archive(
        &self,
        _: Request<Streaming<UploadArchiveRequest>>,
    ) -> Result<UploadArchiveResponse, Status> {
        without_guests()
    }

    async fn start_build(&self, _: Request<StartBuildRequest>) -> Result<Build, Status> {
        without_guests()
    }

    async fn read_build(&self, _: Request<ReadBuildRequest>) -> Result<ReadBuildResponse, Status> {
        without_guests()
    }

    async fn read_journal(
        &self,
        _: Request<ReadJournalRequest>,
    ) -> Result<ReadJournalResponse, Status> {
        without_guests()
    }

    async fn wait_guest(&self, _: Request<WaitGuestRequest>) -> Result<WaitGuestResponse, Status> {
        without_guests()
    }

    async fn fetch_authority(
        &self,
        _: Request<FetchAuthorityRequest>,
    ) -> Result<FetchAuthorityResponse, Status> {
        without_guests()
    }

    async fn fetch_copies(&self, _: Request<Copies>) -> Result<Copies, Status> {
        without_guests()
    }

    async fn confirm_migration(
        &self,
        _: Request<ConfirmMigrationRequest>,
    ) -> Result<ConfirmMigrationResponse, Status> {
        Ok(ConfirmMigrationResponse { reaches_0_8: true })
    }

    async fn hurry_sync(&self, _: Request<HurrySyncRequest>) -> Result<HurrySyncResponse, Status> {
        without_guests()
    }

    async fn cancel_call(
        &self,
        _: Request<CancelCallRequest>,
    ) -> Result<CancelCallResponse, Status> {
        without_guests()
    }

    async fn confirm_copies(&self, _: Request<Copies>) -> Result<Copies, Status> {
        without_guests()
    }

    async fn measure_space(
        &self,
        _: Request<MeasureSpaceRequest>,
    ) -> Result<proto::v1::NodeSpace, Status> {
        without_guests()
    }

    async fn prune_node(&self, _: Request<PruneNodeRequest>) -> Result<PruneNodeResponse, Status> {
        without_guests()
    }

    async fn fetch_image(
        &self,
        _: Request<FetchImageRequest>,
    ) -> Result<FetchImageResponse, Status> {
        without_guests()
    }

    async fn describe_file(
        &self,
        _: Request<DescribeFileRequest>,
    ) -> Result<Answers<DescribeFileResponse>, Status> {
        without_guests()
    }

    async fn read_file(
        &self,
        _: Request<ReadFileRequest>,
    ) -> Result<Answers<ReadFileResponse>, Status> {
        without_guests()
    }

    async fn read_console(
        &self,
        _: Request<ReadConsoleRequest>,
    ) -> Result<Answers<ReadConsoleResponse>, Status> {
        without_guests()
    }

    async fn console(
        &self,
        _: Request<Streaming<ConsoleRequest>>,
    ) -> Result<Answers<ConsoleResponse>, Status> {
        without_guests()
    }

    async fn exec(
        &self,
        _: Request<Streaming<ExecRequest>>,
    ) -> Result<Answers<ExecResponse>, Status> {
        without_guests()
    }

    async fn forward(
        &self,
        _: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        without_guests()
    }

    async fn carry(
        &self,
        _: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        without_guests()
    }

    async fn copy_in(
        &self,
        _: Request<Streaming<CopyInRequest>>,
    ) -> Result<Answers<CopyInResponse>, Status> {
        without_guests()
    }

    async fn copy_out(
        &self,
        _: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Answers<CopyOutResponse>, Status> {
        without_guests()
    }

    async fn screenshot(
        &self,
        _: Request<ScreenshotRequest>,
    ) -> Result<ScreenshotResponse, Status> {
        without_guests()
    }

    async fn send_input(&self, _: Request<SendInputRequest>) -> Result<SendInputResponse, Status> {
        without_guests()
    }

    async fn end_step(&self, _: Request<EndStepRequest>) -> Result<EndStepResponse, Status> {
        without_guests()
    }

    async fn await_call(&self, _: Request<AwaitCallRequest>) -> Result<AwaitCallResponse, Status> {
        Ok(AwaitCallResponse {})
    }

    async fn await_checkpoints(
        &self,
        _: Request<AwaitCheckpointsRequest>,
    ) -> Result<AwaitCheckpointsResponse, Status> {
        without_guests()
    }

    async fn watch_screen(
        &self,
        _: Request<Streaming<VncRequest>>,
    ) -> Result<Answers<VncResponse>, Status> {
        without_guests()
    }

    async fn control_screen(
        &self,
        _: Request<Streaming<VncRequest>>,
    ) -> Result<Answers<VncResponse>, Status> {
        without_guests()
    }
}
