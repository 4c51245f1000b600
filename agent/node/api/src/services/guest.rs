//! Work inside VMs: implements `GuestService`, and the matching calls between nodes.
//!
//! Each call finds and wakes its VM, begins a [step](crate::calls::steps) if it changes the guest, and takes one of the three
//! [`Route`]s. The answers then pass through wrappers, innermost first:
//!
//! | wrapper | what it does |
//! |---|---|
//! | [`Refusals::add`] | Only for exec: says which connections were refused while a failed program ran |
//! | [`until_end`] | Queues the step's checkpoint before the client sees the last answer, so that its next command waits for it |
//! | [`unless_barred`] | Only for exec: ends a program whose caller has lost the right to run it |
//! | [`while_seen`] | Ends the call when the VM's owner stops sharing it |

pub(crate) mod access;
mod barred;
pub(crate) mod copy;
mod copy_qemu;
mod exec;
mod exec_qemu;
mod forward;
mod refusals;
pub(crate) mod resize;
mod resumable;

use common::cluster::peers::PeerClient;
use domain::{Actor, StepId};
use futures::StreamExt as _;
use guest::channel::{
    link::Stream,
    message::{Request as GuestRequest, Sandbox, request::What},
};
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
    refusals::Refusals,
};
use crate::{
    access::peer_user,
    calls::{
        call::{asked, deadline},
        carry::{carry, find_vm, first, while_seen},
        cluster_access::{ClusterAccess, Found},
        steps::{self, Steps, ends, opened, until_end},
    },
    errors::ApiError,
    parts::from_node,
};

from_node! {
    /// Implements `GuestService`.
    GuestApi {
        cluster: ClusterAccess,
        guests: Guests,
        steps: Steps,
        refusals: Refusals,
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

        let called = std::time::SystemTime::now();
        let answers = self.open_exec(&found, start, id, inputs, deadline).await;
        let answers = opened(&mut step, answers).await?;
        let answers = self.refusals.add(found.vm, called, answers);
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

        let guests = &self.guests;
        let request = copy::request_out(&start).into();
        let answers = match self.route(&found, Some(request), deadline).await? {
            Route::Resumable(stream) => copy::serve_out(guests, &found, stream, inputs),
            Route::Local => copy::open_out(guests, &found, start, inputs, deadline).await?,
            Route::Remote(mut node) => {
                start.vm = found.vm.to_string();
                let part = Some(copy_out_request::Part::Start(start));
                let call = |inputs| async move { node.copy_out(inputs).await };
                carry(
                    &self.cluster,
                    found.node,
                    CopyOutRequest { part },
                    inputs,
                    call,
                )
                .await?
            }
        };
        Ok(while_seen(&self.cluster, &by, found.vm, answers))
    }
}

/// The way from this node to a guest.
enum Route {
    /// A stream that ends on this node, wherever the guest is. It survives a move, a suspension and a restart of the agent there.
    Resumable(Stream),
    /// The guest runs here, and gets a stream that ends with its connection.
    Local,
    /// The VM's node takes the whole call, and then chooses [`Route::Local`].
    Remote(PeerClient),
}

impl GuestApi {
    /// Chooses the way to a guest. Sends `request` at once if the guest and the cluster can resume streams. Without a
    /// request, the call is one that cannot be resumed.
    async fn route(
        &self,
        found: &Found,
        request: Option<GuestRequest>,
        deadline: Instant,
    ) -> Result<Route, Status> {
        if let Some(request) = request
            && let Some(stream) = resumable::open(&self.guests, found, request, deadline).await?
        {
            return Ok(Route::Resumable(stream));
        }
        if found.node == self.cluster.here() {
            return Ok(Route::Local);
        }
        Ok(Route::Remote(self.cluster.stream_client(found).await?))
    }

    /// Starts or continues a program in a VM on any node.
    async fn open_exec(
        &self,
        found: &Found,
        start: exec::First,
        step: StepId,
        inputs: Streaming<ExecRequest>,
        deadline: Instant,
    ) -> Result<Answers<ExecResponse>, Status> {
        // The client of a program with a key continues the call by itself.
        let request = start.without_key().map(|what| request_of(what, Some(step)));

        let guests = &self.guests;
        Ok(match self.route(found, request, deadline).await? {
            Route::Resumable(stream) => {
                let call = exec::Call {
                    stream,
                    has_key: false,
                };
                exec::serve(guests, found, call, inputs.boxed(), start.limit_ms())
            }
            Route::Local => {
                exec::open(
                    guests,
                    found,
                    start,
                    step,
                    inputs,
                    exec::Caller::Client,
                    deadline,
                )
                .await?
            }
            Route::Remote(mut node) => {
                let first = start.for_node(found.vm.to_string());
                let call = |inputs| async move { node.exec(inputs).await };
                carry(
                    &self.cluster,
                    found.node,
                    first,
                    exec::with_input_end(inputs),
                    call,
                )
                .await?
            }
        })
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
        let request = start
            .sandbox
            .then(|| request_of(What::Sandbox(Sandbox {}), step));

        let guests = &self.guests;
        Ok(match self.route(found, request, deadline).await? {
            Route::Resumable(stream) => {
                forward::serve(guests, found, stream, inputs.boxed(), Default::default())
            }
            Route::Local => forward::open(guests, found, start, step, inputs, deadline).await?,
            Route::Remote(mut node) => {
                start.vm = found.vm.to_string();
                let part = Some(forward_request::Part::Start(start));
                let call = |inputs| async move { node.forward(inputs).await };
                carry(
                    &self.cluster,
                    found.node,
                    ForwardRequest { part },
                    inputs,
                    call,
                )
                .await?
            }
        })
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

        let guests = &self.guests;
        Ok(match self.route(found, Some(request), deadline).await? {
            Route::Resumable(stream) => copy::serve_in(guests, found, stream, inputs),
            Route::Local => copy::open_in(guests, found, start, step, inputs, deadline).await?,
            Route::Remote(mut node) => {
                start.vm = found.vm.to_string();
                let part = Some(copy_in_request::Part::Start(start));
                let call = |inputs| async move { node.copy_in(inputs).await };
                carry(
                    &self.cluster,
                    found.node,
                    CopyInRequest { part },
                    inputs,
                    call,
                )
                .await?
            }
        })
    }

    /// Finds the VM of a call. Wakes it first if it sleeps, because that decides on its node.
    async fn find_awake(&self, by: &Actor, vm: &str, deadline: Instant) -> Result<Found, ApiError> {
        let found = find_vm(&self.cluster, by, vm, deadline).await?;
        Box::pin(self.guests.waker.wake(found.vm, deadline)).await?;

        let state = self.cluster.state();
        Ok(state.vms.get(&found.vm).map_or(found, |vm| Found::of(vm)))
    }

    /// Handles `PeerService.Exec`.
    pub(crate) async fn exec_here(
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
    pub(crate) async fn forward_here(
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
    pub(crate) async fn carry_here(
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
    pub(crate) async fn copy_in_here(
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
    pub(crate) async fn copy_out_here(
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
