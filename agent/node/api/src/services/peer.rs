//! The calls that other nodes make to this node: implements `PeerService`.

use std::sync::Arc;

use control::{
    cancellations::Cancellations,
    operations::{ExpectedChildren, Operations, Parent},
};
use domain::{Actor, MAX_CHILDREN, VmId};
use futures::StreamExt as _;
use os::failpoint;
use proto::{
    peer::{
        AwaitCallRequest, AwaitCallResponse, AwaitCheckpointsRequest, AwaitCheckpointsResponse,
        CancelCallRequest, CancelCallResponse, ConfirmMigrationRequest, ConfirmMigrationResponse,
        Copies, DescribeFileRequest, DescribeFileResponse, EndStepRequest, EndStepResponse,
        EnforceEgressRequest, EnforceEgressResponse, FetchAuthorityRequest, FetchAuthorityResponse,
        FetchImageRequest, FetchImageResponse, GrowDiskRequest, GrowDiskResponse, HurrySyncRequest,
        HurrySyncResponse, MeasureSpaceRequest, ObserveRequest, ObserveResponse,
        PrepareForkRequest, PrepareForkResponse, PruneNodeRequest, PruneNodeResponse,
        ReadConsoleRequest, ReadConsoleResponse, ReadFileRequest, ReadFileResponse,
        ReadJournalRequest, ReadJournalResponse, ReceiveVmRequest, ReceiveVmResponse,
        RenewLeaseRequest, RenewLeaseResponse, WaitGuestRequest, WaitGuestResponse,
        peer_service_server::PeerService,
    },
    rpc::Answers,
    v1::{
        Build, ConsoleRequest, ConsoleResponse, CopyInRequest, CopyInResponse, CopyOutRequest,
        CopyOutResponse, ExecRequest, ExecResponse, ForwardRequest, ForwardResponse, NodeSpace,
        ReadBuildRequest, ReadBuildResponse, ScreenshotRequest, ScreenshotResponse,
        SendInputRequest, SendInputResponse, StartBuildRequest, UploadArchiveRequest,
        UploadArchiveResponse, VncRequest, VncResponse,
    },
};
use storage::{Storage, transfer};
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};
use trust::identity::DataDir;
use vms::{Vms, guest::wait::Waited};

use super::{
    cluster::certificate::internal,
    egress::node::EgressNode,
    guest::{GuestApi, access::Guests, resize::Resizer},
    image::replicate::Replicator,
    screen::{Right, ScreenApi},
    snapshot::saving::Saver,
    space::SpaceApi,
    template::build_node::BuildNode,
    vm::{
        console, console_log,
        moving::receive,
        observe::{self, Observer},
        wait::{self, Waiter},
    },
};
use crate::{
    background::heartbeat::Heartbeats,
    calls::{call::deadline, carry::first, cluster_access::ClusterAccess, steps::Steps},
    convert,
    errors::invalid,
    parts::from_node,
};

from_node! {
    /// Implements `PeerService`.
    PeerApi {
        cluster: ClusterAccess,
        storage: Arc<Storage>,
        vms: Arc<Vms>,
        operations: Arc<Operations>,
        cancellations: Arc<Cancellations>,
        observer: Observer,
        waiter: Waiter,
        saver: Saver,
        guests: Guests,
        resizer: Resizer,
        steps: Steps,
        egress: EgressNode,
        builds: BuildNode,
        replicator: Replicator,
        space: SpaceApi,
        heartbeats: Heartbeats,
        guest_api: GuestApi,
        screens: ScreenApi,
    }
}

impl PeerService for PeerApi {
    async fn renew_lease(
        &self,
        request: Request<RenewLeaseRequest>,
    ) -> Result<RenewLeaseResponse, Status> {
        self.heartbeats.answer_heartbeat(request).await
    }

    async fn observe(&self, request: Request<ObserveRequest>) -> Result<ObserveResponse, Status> {
        let observed = observe::observe_with_guests(&self.observer, request.get_ref()).await;
        Ok(observed)
    }

    async fn prepare_fork(
        &self,
        request: Request<PrepareForkRequest>,
    ) -> Result<PrepareForkResponse, Status> {
        let request = request.into_inner();
        let mode = convert::capture_mode(request.mode());
        let operation = request.operation.parse().map_err(|_| malformed_id())?;
        let source = match request.source.strip_prefix('@') {
            Some(snapshot) => Parent::Snapshot(snapshot.parse().map_err(|_| malformed_id())?),
            None => Parent::Vm(request.source.parse().map_err(|_| malformed_id())?),
        };

        let mut numbers = request.children;
        numbers.retain(|number| *number < MAX_CHILDREN);
        numbers.truncate(MAX_CHILDREN as usize);
        let owner = Some(request.owner).filter(|owner| !owner.is_empty());
        let children = ExpectedChildren { numbers, owner };
        self.operations.prepare(operation, source, children, mode);
        Ok(PrepareForkResponse {})
    }

    async fn exec(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Answers<ExecResponse>, Status> {
        self.guest_api.exec_here(request).await
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        self.guest_api.forward_here(request).await
    }

    async fn carry(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        self.guest_api.carry_here(request).await
    }

    async fn screenshot(
        &self,
        request: Request<ScreenshotRequest>,
    ) -> Result<ScreenshotResponse, Status> {
        self.screens.screenshot_here(request).await
    }

    async fn end_step(&self, request: Request<EndStepRequest>) -> Result<EndStepResponse, Status> {
        let request = request.into_inner();
        let vm = self.guests.own_vm(&request.vm)?.vm;
        self.steps.queue_here(vm, &request);
        Ok(EndStepResponse {})
    }

    async fn await_call(
        &self,
        request: Request<AwaitCallRequest>,
    ) -> Result<AwaitCallResponse, Status> {
        let step = request.get_ref().step.parse();
        let step = step.map_err(|_| Status::invalid_argument("a step's id is not a ULID"))?;
        self.steps.await_call(step).await;
        Ok(AwaitCallResponse {})
    }

    async fn await_checkpoints(
        &self,
        request: Request<AwaitCheckpointsRequest>,
    ) -> Result<AwaitCheckpointsResponse, Status> {
        let vm = self.guests.own_vm(&request.get_ref().vm)?.vm;
        let boot = self.cluster.await_own_checkpoints(vm).await;
        Ok(AwaitCheckpointsResponse { boot })
    }

    async fn send_input(
        &self,
        request: Request<SendInputRequest>,
    ) -> Result<SendInputResponse, Status> {
        self.screens.send_input_here(request).await
    }

    async fn watch_screen(
        &self,
        request: Request<Streaming<VncRequest>>,
    ) -> Result<Answers<VncResponse>, Status> {
        self.screens.vnc_here(request, Right::Watch).await
    }

    async fn control_screen(
        &self,
        request: Request<Streaming<VncRequest>>,
    ) -> Result<Answers<VncResponse>, Status> {
        self.screens.vnc_here(request, Right::Control).await
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Answers<CopyInResponse>, Status> {
        self.guest_api.copy_in_here(request).await
    }

    async fn copy_out(
        &self,
        request: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Answers<CopyOutResponse>, Status> {
        self.guest_api.copy_out_here(request).await
    }

    async fn receive_vm(
        &self,
        request: Request<ReceiveVmRequest>,
    ) -> Result<ReceiveVmResponse, Status> {
        receive(&self.operations, request.into_inner()).await
    }

    async fn grow_disk(
        &self,
        request: Request<GrowDiskRequest>,
    ) -> Result<GrowDiskResponse, Status> {
        let grown = self
            .resizer
            .grow_disk_here(&request.get_ref().vm, deadline(&request));
        grown.await
    }

    async fn enforce_egress(
        &self,
        request: Request<EnforceEgressRequest>,
    ) -> Result<EnforceEgressResponse, Status> {
        self.egress
            .enforce_here(vm_id(&request.get_ref().vm)?, deadline(&request))
            .await?;
        Ok(EnforceEgressResponse {})
    }

    async fn read_journal(
        &self,
        request: Request<ReadJournalRequest>,
    ) -> Result<ReadJournalResponse, Status> {
        let ReadJournalRequest { vm, after_us } = request.into_inner();
        self.egress.journal_here(vm_id(&vm)?, after_us).await
    }

    async fn upload_archive(
        &self,
        request: Request<Streaming<UploadArchiveRequest>>,
    ) -> Result<UploadArchiveResponse, Status> {
        self.builds.upload(&Actor::cluster(), request).await
    }

    async fn start_build(&self, request: Request<StartBuildRequest>) -> Result<Build, Status> {
        self.builds.start(&Actor::cluster(), request).await
    }

    async fn read_build(
        &self,
        request: Request<ReadBuildRequest>,
    ) -> Result<ReadBuildResponse, Status> {
        self.builds.read(&Actor::cluster(), request).await
    }

    async fn wait_guest(
        &self,
        request: Request<WaitGuestRequest>,
    ) -> Result<WaitGuestResponse, Status> {
        let request = request.into_inner();
        let vm = vm_id(&request.vm)?;
        let deadline = Instant::now() + wait::TURN;
        let waited = wait::in_guest(&self.waiter, vm, request.port, deadline).await;
        Ok(match waited {
            Waited::Met => WaitGuestResponse {
                met: true,
                ..Default::default()
            },
            Waited::Never(never) => WaitGuestResponse {
                never,
                ..Default::default()
            },
            Waited::Absent => WaitGuestResponse {
                absent: true,
                ..Default::default()
            },
            Waited::Open => WaitGuestResponse::default(),
        })
    }

    async fn fetch_authority(
        &self,
        request: Request<FetchAuthorityRequest>,
    ) -> Result<FetchAuthorityResponse, Status> {
        let fingerprint = request.into_inner().fingerprint;
        failpoint::reached("authority.asked");
        let own = self.cluster.authority();
        let key = if own.fingerprint() == *fingerprint {
            own.key_der()
        } else {
            let data = DataDir::new(self.vms.engine().layout.root());
            let staged = data.staged_authority(&own).map_err(internal)?;
            let staged = staged.filter(|staged| staged.fingerprint() == *fingerprint);
            staged
                .ok_or_else(|| {
                    Status::not_found("this node does not have the key of that authority")
                })?
                .key_der()
        };
        Ok(FetchAuthorityResponse { key: key.into() })
    }

    async fn fetch_copies(&self, request: Request<Copies>) -> Result<Copies, Status> {
        Ok(self
            .replicator
            .fetch_copies_here(request.into_inner())
            .await?)
    }

    async fn confirm_migration(
        &self,
        _: Request<ConfirmMigrationRequest>,
    ) -> Result<ConfirmMigrationResponse, Status> {
        Ok(ConfirmMigrationResponse { reaches_0_8: true })
    }

    async fn hurry_sync(
        &self,
        request: Request<HurrySyncRequest>,
    ) -> Result<HurrySyncResponse, Status> {
        let id = request.get_ref().snapshot.parse();
        let id = id.map_err(|_| invalid("snapshot", "must be a snapshot's id"))?;
        self.saver.hurry_here(id).await;
        Ok(HurrySyncResponse {})
    }

    async fn cancel_call(
        &self,
        request: Request<CancelCallRequest>,
    ) -> Result<CancelCallResponse, Status> {
        self.cancellations.note(request.into_inner().call.into());
        Ok(CancelCallResponse {})
    }

    async fn confirm_copies(&self, request: Request<Copies>) -> Result<Copies, Status> {
        Ok(self.space.confirm_here(request.into_inner()).await?)
    }

    async fn measure_space(
        &self,
        request: Request<MeasureSpaceRequest>,
    ) -> Result<NodeSpace, Status> {
        Ok(self.space.measure_here(request.into_inner()).await?)
    }

    async fn prune_node(
        &self,
        request: Request<PruneNodeRequest>,
    ) -> Result<PruneNodeResponse, Status> {
        Ok(self.space.prune_here(request.into_inner()).await?)
    }

    async fn fetch_image(
        &self,
        request: Request<FetchImageRequest>,
    ) -> Result<FetchImageResponse, Status> {
        let fetched = self
            .replicator
            .fetch_image_here(request.into_inner())
            .await?;
        Ok(fetched)
    }

    async fn describe_file(
        &self,
        request: Request<DescribeFileRequest>,
    ) -> Result<Answers<DescribeFileResponse>, Status> {
        let answer = transfer::describe(&self.storage, request.into_inner().file).await?;
        Ok(tokio_stream::once(Ok(answer)).boxed())
    }

    async fn read_file(
        &self,
        request: Request<ReadFileRequest>,
    ) -> Result<Answers<ReadFileResponse>, Status> {
        let parts = transfer::read(&self.storage, request.into_inner()).await?;
        Ok(parts.boxed())
    }

    async fn console(
        &self,
        request: Request<Streaming<ConsoleRequest>>,
    ) -> Result<Answers<ConsoleResponse>, Status> {
        let mut inputs = request.into_inner();
        let first = first(&mut inputs).await?;
        let vm = vm_id(&first.vm)?;
        console::open(&self.guests, vm, first.input, inputs)
    }

    async fn read_console(
        &self,
        request: Request<ReadConsoleRequest>,
    ) -> Result<Answers<ReadConsoleResponse>, Status> {
        let request = request.into_inner();
        let vm = vm_id(&request.vm)?;
        let chunks = console_log::stream_log(&self.guests, vm, request.follow)?;
        Ok(chunks
            .map(|chunk| Ok(ReadConsoleResponse { chunk: chunk? }))
            .boxed())
    }
}

fn vm_id(text: &str) -> Result<VmId, Status> {
    text.parse()
        .map_err(|_| Status::invalid_argument("not a VM's id"))
}

fn malformed_id() -> Status {
    Status::invalid_argument("an id is not a ULID")
}
