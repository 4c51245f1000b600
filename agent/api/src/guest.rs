//! Work inside VMs: implements `GuestService`, and the matching calls between nodes.

pub(super) mod access;
pub(super) mod asked;
mod barred;
pub(super) mod copy;
mod copy_qemu;
mod exec;
mod exec_qemu;
mod forward;
pub(super) mod resize;
mod resumable;

use domain::{Actor, StepId};
use futures::StreamExt as _;
use guest::channel::message::{Sandbox, request::What};
use proto::{
    rpc::Answers,
    v1::{
        CopyInRequest, CopyInResponse, CopyInStart, CopyOutRequest, CopyOutResponse, ExecRequest,
        ExecResponse, ForwardRequest, ForwardResponse, ForwardStart, copy_in_request,
        copy_out_request, forward_request, guest_service_server::GuestService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};

use self::{
    access::{Guests, request_of},
    barred::unless_barred,
};
use super::{
    access::peer_user,
    call::{asked, deadline},
    carry::{carry, find_vm, first, while_seen},
    cluster_access::{ClusterAccess, Found},
};
use crate::steps::{self, Steps, ends, opened, until_end};
use crate::{errors::ApiError, parts::from_node};

from_node! {
    /// Implements `GuestService`.
    GuestApi {
        cluster: ClusterAccess,
        guests: Guests,
        steps: Steps,
    }
}

impl GuestService for GuestApi {
    async fn exec(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Answers<ExecResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let user = peer_user(request.extensions());
        let mut inputs = request.into_inner();
        let start = exec::First::new(first(&mut inputs).await?)?;
        let key = start.key();
        let found = self.find_awake(&by, start.vm(), deadline).await?;

        let id = start.step_id();
        let mut step = match &start {
            exec::First::Start(_) => self.steps.begin(found.vm, id, || start.step()).await?,
            exec::First::Continue(_) => self.steps.resume(found.vm, id, start.step()).await?,
        };
        let call = ends::ExecCall {
            outlives_call: !key.is_empty() && !start.aborts(),
        };

        let answers = self.open_exec(&found, start, id, inputs, deadline).await;
        let answers = opened(&mut step, answers).await?;
        let answers = until_end(step, answers, call);
        let answers = unless_barred(&self.guests, &by, user, &found, key, answers);
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = forward::start(first(&mut inputs).await?)?;
        let found = self.find_awake(&by, &start.vm, deadline).await?;

        if let Ok(joined) = start.joins_step.parse()
            && Box::pin(self.steps.can_be_joined(found.vm, joined)).await
        {
            start.step.clear();
        }
        let mut step = self
            .steps
            .begin(found.vm, steps::new_id(), || start.step.clone())
            .await?;

        let id = step.as_ref().map(|step| step.id);
        let answers = self.open_forward(&found, start, id, inputs, deadline).await;
        let answers = opened(&mut step, answers).await?;
        let answers = until_end(step, answers, ends::SandboxCall::default());
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Answers<CopyInResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let start = copy::start_in(first(&mut inputs).await?)?;
        let found = self.find_awake(&by, &start.vm, deadline).await?;

        let command = || format!("(upload) {}", String::from_utf8_lossy(&start.path));
        let mut step = self.steps.begin(found.vm, steps::new_id(), command).await?;

        let id = step.as_ref().map(|step| step.id);
        let answers = self.open_copy_in(&found, start, id, inputs, deadline).await;
        let answers = opened(&mut step, answers).await?;
        let answers = until_end(step, answers, ends::Upload);
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }

    async fn copy_out(
        &self,
        request: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Answers<CopyOutResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = copy::start_out(first(&mut inputs).await?)?;
        let found = self.find_awake(&by, &start.vm, deadline).await?;

        let request = copy::request_out(&start).into();
        if let Some(stream) = resumable::open(&self.guests, &found, request, deadline).await? {
            let answers = copy::serve_out(&self.guests, &found, stream, inputs);
            return Ok(while_seen(&self.cluster, &by, found.vm, answers));
        }
        if found.node == self.cluster.here() {
            let answers = copy::open_out(&self.guests, &found, start, inputs, deadline).await?;
            return Ok(while_seen(&self.cluster, &by, found.vm, answers));
        }

        start.vm = found.vm.to_string();
        let mut client = self.cluster.stream_client(&found).await?;
        let first = CopyOutRequest {
            part: Some(copy_out_request::Part::Start(start)),
        };
        let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.copy_out(inputs).await })
        });
        let answers = carried.await?;
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }
}

impl GuestApi {
    /// Starts or continues a program in a VM on any node.
    async fn open_exec(
        &self,
        found: &Found,
        start: exec::First,
        step: StepId,
        inputs: Streaming<ExecRequest>,
        deadline: Instant,
    ) -> Result<Answers<ExecResponse>, Status> {
        if let Some((what, limit)) = start.without_key()
            && let Some(stream) =
                resumable::open(&self.guests, found, request_of(what, Some(step)), deadline).await?
        {
            let call = exec::Call {
                stream,
                has_key: false,
            };
            return Ok(exec::serve(
                &self.guests,
                found,
                call,
                inputs.boxed(),
                limit,
            ));
        }
        if found.node == self.cluster.here() {
            let caller = exec::Caller::Client;
            return Ok(
                exec::open(&self.guests, found, start, step, inputs, caller, deadline).await?,
            );
        }

        let mut client = self.cluster.stream_client(found).await?;
        let first = start.for_node(found.vm.to_string());
        let inputs = exec::with_input_end(inputs);
        let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.exec(inputs).await })
        });
        carried.await
    }

    /// Connects to a port or the sandbox service of a VM on any node.
    async fn open_forward(
        &self,
        found: &Found,
        mut start: ForwardStart,
        step: Option<StepId>,
        inputs: Streaming<ForwardRequest>,
        deadline: Instant,
    ) -> Result<Answers<ForwardResponse>, Status> {
        let request = request_of(What::Sandbox(Sandbox {}), step);
        if start.sandbox
            && let Some(stream) = resumable::open(&self.guests, found, request, deadline).await?
        {
            return Ok(forward::serve(
                &self.guests,
                found,
                stream,
                inputs.boxed(),
                Default::default(),
            ));
        }
        if found.node == self.cluster.here() {
            return Ok(forward::open(&self.guests, found, start, step, inputs, deadline).await?);
        }

        start.vm = found.vm.to_string();
        let mut client = self.cluster.stream_client(found).await?;
        let first = ForwardRequest {
            part: Some(forward_request::Part::Start(start)),
        };
        let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.forward(inputs).await })
        });
        carried.await
    }

    /// Begins to copy files into a VM on any node.
    async fn open_copy_in(
        &self,
        found: &Found,
        mut start: CopyInStart,
        step: Option<StepId>,
        inputs: Streaming<CopyInRequest>,
        deadline: Instant,
    ) -> Result<Answers<CopyInResponse>, Status> {
        let request = request_of(copy::request_in(&start)?, step);
        if let Some(stream) = resumable::open(&self.guests, found, request, deadline).await? {
            return Ok(copy::serve_in(&self.guests, found, stream, inputs));
        }
        if found.node == self.cluster.here() {
            return Ok(copy::open_in(&self.guests, found, start, step, inputs, deadline).await?);
        }

        start.vm = found.vm.to_string();
        let mut client = self.cluster.stream_client(found).await?;
        let first = CopyInRequest {
            part: Some(copy_in_request::Part::Start(start)),
        };
        let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.copy_in(inputs).await })
        });
        carried.await
    }

    /// Finds the VM of a call. Wakes it first if it sleeps, because that decides on its node.
    async fn find_awake(&self, by: &Actor, vm: &str, deadline: Instant) -> Result<Found, ApiError> {
        let found = find_vm(&self.cluster, by, vm, deadline).await?;
        Box::pin(self.guests.waker.wake(found.vm, deadline)).await?;

        let state = self.cluster.state();
        Ok(state.vms.get(&found.vm).map_or(found, |vm| Found::of(vm)))
    }

    /// Handles `PeerService.Exec`.
    pub(super) async fn exec_here(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Answers<ExecResponse>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = exec::First::new(first(&mut inputs).await?)?;
        let found = self.guests.own_vm(start.vm())?;

        let step = start.step_id();
        let call = self.steps.attend(step);
        let caller = exec::Caller::Node;
        let answers =
            exec::open(&self.guests, &found, start, step, inputs, caller, deadline).await?;
        let answers = answers.inspect(move |_| {
            // The stream owns this closure, and so keeps `call` alive.
            let _guard = &call;
        });
        Ok(answers.boxed())
    }

    /// Handles `PeerService.Forward`.
    pub(super) async fn forward_here(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = forward::start(first(&mut inputs).await?)?;
        let found = self.guests.own_vm(&start.vm)?;
        let answers = forward::open(&self.guests, &found, start, None, inputs, deadline).await?;
        Ok(answers)
    }

    /// Handles `PeerService.Carry`.
    pub(super) async fn carry_here(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Answers<ForwardResponse>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let Some(forward_request::Part::Start(start)) = first(&mut inputs).await?.part else {
            return Err(Status::invalid_argument(
                "the first message must name the VM",
            ));
        };

        let found = self.guests.own_vm(&start.vm)?;
        Ok(forward::open_carrier(&self.guests, &found, inputs.boxed(), deadline).await?)
    }

    /// Handles `PeerService.CopyIn`.
    pub(super) async fn copy_in_here(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Answers<CopyInResponse>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = copy::start_in(first(&mut inputs).await?)?;
        let found = self.guests.own_vm(&start.vm)?;
        let answers = copy::open_in(&self.guests, &found, start, None, inputs, deadline).await?;
        Ok(answers)
    }

    /// Handles `PeerService.CopyOut`.
    pub(super) async fn copy_out_here(
        &self,
        request: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Answers<CopyOutResponse>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = copy::start_out(first(&mut inputs).await?)?;
        let found = self.guests.own_vm(&start.vm)?;
        let answers = copy::open_out(&self.guests, &found, start, inputs, deadline).await?;
        Ok(answers)
    }
}
