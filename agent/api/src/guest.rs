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

use domain::Actor;
use futures::StreamExt as _;
use guest::channel::message::{Sandbox, request::What};
use proto::{
    rpc::Answers,
    v1::{
        CopyInRequest, CopyInResponse, CopyOutRequest, CopyOutResponse, ExecRequest, ExecResponse,
        ForwardRequest, ForwardResponse, copy_in_request, copy_out_request, forward_request,
        guest_service_server::GuestService,
    },
};
use tokio::time::Instant;
use tonic::{Request, Status, Streaming};

use self::{access::Guests, barred::unless_barred};
use super::{
    access::peer_user,
    call::{asked, deadline},
    carry::{carry, find_vm, first, while_seen},
    cluster_access::{ClusterAccess, Found},
};
use crate::steps::{OnDisconnect, Steps, ends, until_end};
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

        let step = self.steps.begin(found.vm, || start.step()).await;

        let answers = if let Some((what, limit)) = start.without_key()
            && let Some(stream) = resumable::open(&self.guests, &found, what, deadline).await?
        {
            let call = exec::Call {
                stream,
                has_key: false,
            };
            exec::serve(&self.guests, &found, call, inputs.boxed(), limit)
        } else if found.node == self.cluster.here() {
            exec::open(
                &self.guests,
                &found,
                start,
                inputs,
                exec::Caller::Client,
                deadline,
            )
            .await?
        } else {
            let mut client = self.cluster.stream_client(&found).await?;
            let first = start.for_node(found.vm.to_string());
            let inputs = exec::with_input_end(inputs);
            let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
                Box::pin(async move { client.exec(inputs).await })
            });
            carried.await?
        };

        let on_disconnect = if key.is_empty() {
            OnDisconnect::End
        } else {
            OnDisconnect::MayContinue
        };
        let answers = until_end(step, on_disconnect, answers, ends::of_exec);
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

        let step = self.steps.begin(found.vm, || start.step.clone()).await;

        let what = What::Sandbox(Sandbox {});
        let answers = if start.sandbox
            && let Some(stream) = resumable::open(&self.guests, &found, what, deadline).await?
        {
            forward::serve(
                &self.guests,
                &found,
                stream,
                inputs.boxed(),
                Default::default(),
            )
        } else if found.node == self.cluster.here() {
            forward::open(&self.guests, &found, start, inputs, deadline).await?
        } else {
            start.vm = found.vm.to_string();
            let mut client = self.cluster.stream_client(&found).await?;
            let first = ForwardRequest {
                part: Some(forward_request::Part::Start(start)),
            };
            let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
                Box::pin(async move { client.forward(inputs).await })
            });
            carried.await?
        };

        let mut call = ends::SandboxCall::default();
        let answers = until_end(step, OnDisconnect::End, answers, move |answer| {
            call.find_end(answer)
        });
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }

    async fn copy_in(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Answers<CopyInResponse>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = copy::start_in(first(&mut inputs).await?)?;
        let found = self.find_awake(&by, &start.vm, deadline).await?;

        let what = copy::request_in(&start)?;
        let command = || format!("(upload) {}", String::from_utf8_lossy(&start.path));
        let step = self.steps.begin(found.vm, command).await;

        let answers =
            if let Some(stream) = resumable::open(&self.guests, &found, what, deadline).await? {
                copy::serve_in(&self.guests, &found, stream, inputs)
            } else if found.node == self.cluster.here() {
                copy::open_in(&self.guests, &found, start, inputs, deadline).await?
            } else {
                start.vm = found.vm.to_string();
                let mut client = self.cluster.stream_client(&found).await?;
                let first = CopyInRequest {
                    part: Some(copy_in_request::Part::Start(start)),
                };
                let carried = carry(&self.cluster, found.node, first, inputs, move |inputs| {
                    Box::pin(async move { client.copy_in(inputs).await })
                });
                carried.await?
            };

        let answers = until_end(step, OnDisconnect::End, answers, ends::of_copy);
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

        let what = copy::request_out(&start);
        if let Some(stream) = resumable::open(&self.guests, &found, what, deadline).await? {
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
        let answers = exec::open(
            &self.guests,
            &found,
            start,
            inputs,
            exec::Caller::Node,
            deadline,
        )
        .await?;
        Ok(answers)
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
        let answers = forward::open(&self.guests, &found, start, inputs, deadline).await?;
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
        let answers = copy::open_in(&self.guests, &found, start, inputs, deadline).await?;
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
