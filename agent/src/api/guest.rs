//! Work inside VMs: implements `GuestService`, and the matching calls between nodes.

mod asked;
mod barred;
mod copy;
mod copy_qemu;
mod exec;
mod exec_qemu;
mod forward;
mod resize;

pub use asked::run as answer_guests;

use std::sync::Arc;

use futures::StreamExt as _;
use proto::v1::{
    CopyInRequest, CopyInResponse, CopyOutRequest, CopyOutResponse, ExecRequest, ExecResponse,
    ForwardRequest, ForwardResponse, copy_in_request, copy_out_request, forward_request,
    guest_service_server::GuestService,
};
use raft::state::{Phase, Power, VmId};
use tokio::{
    sync::mpsc,
    time::{Duration, Instant},
};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use super::{
    Api,
    access::peer_user,
    asker::asked,
    carry::{Answers, Found, first},
    deadline,
};
use crate::{
    errors::ApiError,
    node::Node,
    vms::{
        VmHandle,
        guest::{AtRest, Contact, Guest, Unheard},
        status::VmPhase,
    },
};

/// Time to wait for a guest's agent that does not answer yet. A fork takes its new identity in less time, and a
/// restarted host agent reconnects in less.
const CONTACT_PATIENCE: Duration = Duration::from_secs(5);

#[tonic::async_trait]
impl GuestService for Api {
    type ExecStream = Answers<ExecResponse>;

    async fn exec(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Self::ExecStream>, Status> {
        let (by, deadline) = asked(&request)?;
        let user = peer_user(request.extensions());
        let mut inputs = request.into_inner();
        let start = exec::First::new(first(&mut inputs).await?)?;
        let key = start.key();
        let found = self.find_vm(&by, start.vm(), deadline).await?;
        let answers = if found.node == self.node.cluster.here() {
            exec::open(&self.node, &found, start, inputs, deadline).await?
        } else {
            let mut client = self.stream_client(&found).await?;
            let first = start.for_node(found.vm.to_string());
            let carried = self.carry(found.node, first, inputs, move |inputs| {
                Box::pin(async move { client.exec(inputs).await })
            });
            carried.await?
        };
        let answers = self.unless_barred((&by, user), &found, key, answers);
        Ok(Response::new(self.while_seen(&by, found.vm, answers)))
    }

    type ForwardStream = Answers<ForwardResponse>;

    async fn forward(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = forward::start(first(&mut inputs).await?)?;
        let found = self.find_vm(&by, &start.vm, deadline).await?;
        if found.node == self.node.cluster.here() {
            let answers = forward::open(&self.node, &found, start, inputs, deadline).await?;
            return Ok(Response::new(self.while_seen(&by, found.vm, answers)));
        }
        start.vm = found.vm.to_string();
        let mut client = self.stream_client(&found).await?;
        let first = ForwardRequest {
            part: Some(forward_request::Part::Start(start)),
        };
        let carried = self.carry(found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.forward(inputs).await })
        });
        let answers = carried.await?;
        Ok(Response::new(self.while_seen(&by, found.vm, answers)))
    }

    type CopyInStream = Answers<CopyInResponse>;

    async fn copy_in(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Response<Self::CopyInStream>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = copy::start_in(first(&mut inputs).await?)?;
        let found = self.find_vm(&by, &start.vm, deadline).await?;
        if found.node == self.node.cluster.here() {
            let answers = copy::open_in(&self.node, &found, start, inputs, deadline).await?;
            return Ok(Response::new(self.while_seen(&by, found.vm, answers)));
        }
        start.vm = found.vm.to_string();
        let mut client = self.stream_client(&found).await?;
        let first = CopyInRequest {
            part: Some(copy_in_request::Part::Start(start)),
        };
        let carried = self.carry(found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.copy_in(inputs).await })
        });
        let answers = carried.await?;
        Ok(Response::new(self.while_seen(&by, found.vm, answers)))
    }

    type CopyOutStream = Answers<CopyOutResponse>;

    async fn copy_out(
        &self,
        request: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Response<Self::CopyOutStream>, Status> {
        let (by, deadline) = asked(&request)?;
        let mut inputs = request.into_inner();
        let mut start = copy::start_out(first(&mut inputs).await?)?;
        let found = self.find_vm(&by, &start.vm, deadline).await?;
        if found.node == self.node.cluster.here() {
            let answers = copy::open_out(&self.node, &found, start, inputs, deadline).await?;
            return Ok(Response::new(self.while_seen(&by, found.vm, answers)));
        }
        start.vm = found.vm.to_string();
        let mut client = self.stream_client(&found).await?;
        let first = CopyOutRequest {
            part: Some(copy_out_request::Part::Start(start)),
        };
        let carried = self.carry(found.node, first, inputs, move |inputs| {
            Box::pin(async move { client.copy_out(inputs).await })
        });
        let answers = carried.await?;
        Ok(Response::new(self.while_seen(&by, found.vm, answers)))
    }
}

impl Api {
    /// Handles `PeerService.Exec`.
    pub(super) async fn exec_here(
        &self,
        request: Request<Streaming<ExecRequest>>,
    ) -> Result<Response<Answers<ExecResponse>>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = exec::First::new(first(&mut inputs).await?)?;
        let found = self.own_vm(start.vm())?;
        let answers = exec::open(&self.node, &found, start, inputs, deadline).await?;
        Ok(Response::new(answers))
    }

    /// Handles `PeerService.Forward`.
    pub(super) async fn forward_here(
        &self,
        request: Request<Streaming<ForwardRequest>>,
    ) -> Result<Response<Answers<ForwardResponse>>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = forward::start(first(&mut inputs).await?)?;
        let found = self.own_vm(&start.vm)?;
        let answers = forward::open(&self.node, &found, start, inputs, deadline).await?;
        Ok(Response::new(answers))
    }

    /// Handles `PeerService.CopyIn`.
    pub(super) async fn copy_in_here(
        &self,
        request: Request<Streaming<CopyInRequest>>,
    ) -> Result<Response<Answers<CopyInResponse>>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = copy::start_in(first(&mut inputs).await?)?;
        let found = self.own_vm(&start.vm)?;
        let answers = copy::open_in(&self.node, &found, start, inputs, deadline).await?;
        Ok(Response::new(answers))
    }

    /// Handles `PeerService.CopyOut`.
    pub(super) async fn copy_out_here(
        &self,
        request: Request<Streaming<CopyOutRequest>>,
    ) -> Result<Response<Answers<CopyOutResponse>>, Status> {
        let deadline = deadline(&request);
        let mut inputs = request.into_inner();
        let start = copy::start_out(first(&mut inputs).await?)?;
        let found = self.own_vm(&start.vm)?;
        let answers = copy::open_out(&self.node, &found, start, inputs, deadline).await?;
        Ok(Response::new(answers))
    }

    /// Returns a VM of this node by its id. Other nodes always name a VM by its id.
    fn own_vm(&self, id: &str) -> Result<Found, Status> {
        let vm: VmId = id
            .parse()
            .map_err(|_| Status::invalid_argument("a VM's id is not a ULID"))?;
        let state = self.node.cluster.state();
        // This node may run a VM that is not in its copy of the state yet. Then the id serves as the name.
        let name = state
            .vms
            .get(&vm)
            .map_or_else(|| id.to_owned(), |vm| vm.name.clone());
        Ok(Found {
            vm,
            name,
            node: self.node.cluster.here(),
        })
    }
}

/// Returns the agent of a guest on this node. Wakes the VM if it sleeps, and waits until the agent answers.
async fn guest(node: &Arc<Node>, found: &Found, deadline: Instant) -> Result<Guest, ApiError> {
    let _awake = node.activity.of(found.vm);
    let api = Api {
        node: Arc::clone(node),
    };
    Box::pin(api.wake(found.vm, deadline)).await?;
    let handle = node.vms.get(found.vm);
    if let Some(rest) = at_rest(node, found.vm, handle.as_ref()) {
        return Err(found.unheard(rest.into()));
    }
    let handle = handle.ok_or_else(|| found.unheard(Unheard::Silent))?;
    let guest = handle.guest().clone();
    if guest.is_absent() {
        return Err(found.unheard(Unheard::Absent));
    }
    let deadline = deadline.min(Instant::now() + CONTACT_PATIENCE);
    let mut contact = guest.watch();
    let heard = contact.wait_for(|contact| !matches!(contact, Contact::Silent));
    // The guest's state is checked below.
    let _in_time = tokio::time::timeout_at(deadline, heard).await.is_ok();
    if !guest.answers() {
        guest.session().map_err(|problem| found.unheard(problem))?;
    }
    Ok(guest)
}

/// Returns why a VM's guest does not run, if it needs somebody's action to run again.
fn at_rest(node: &Node, id: VmId, handle: Option<&VmHandle>) -> Option<AtRest> {
    let state = node.cluster.state();
    // A VM that is not in this node's copy of the state yet is meant to run.
    let (power, phase) = state
        .vms
        .get(&id)
        .map_or((Power::Running, Phase::Pending), |vm| (vm.power, vm.phase));
    let seen = handle.map(VmHandle::seen);
    if handle.is_some_and(|handle| handle.pid() != 0) {
        return match seen {
            Some(seen) if seen.disk_full => Some(AtRest::DiskFull),
            Some(seen)
                if power == Power::Paused && matches!(seen.phase, VmPhase::Paused { .. }) =>
            {
                Some(AtRest::Paused)
            }
            _ => None,
        };
    }
    Some(match (power, phase) {
        (Power::Suspended, _) => AtRest::Suspended,
        (Power::Stopped { .. }, _) | (_, Phase::Stopped) => AtRest::Stopped,
        (_, Phase::Failed) => AtRest::Failed,
        (Power::Running | Power::Paused, _) => AtRest::Starting,
    })
}

/// Number of answers that are buffered for a slow caller.
const ANSWERS: usize = 4;

/// The sender for a call's answers.
type Answer<A> = mpsc::Sender<Result<A, Status>>;

/// Runs a call in a task of its own, until the call ends, its caller disconnects, or the node stops. Dropping the task
/// also ends the work in the guest.
fn attended<A, F>(
    node: &Arc<Node>,
    found: &Found,
    attend: impl FnOnce(Answer<A>) -> F,
) -> Answers<A>
where
    A: Send + 'static,
    F: Future<Output = Result<(), Unheard>> + Send + 'static,
{
    let (answers, receiver) = mpsc::channel(ANSWERS);
    let (ended, found) = (node.cancel.clone(), found.clone());
    let attending = attend(answers.clone());
    let usage = node.activity.of(found.vm);
    node.tasks.spawn(async move {
        let _awake = usage;
        let attended = tokio::select! {
            () = ended.cancelled() => return,
            () = answers.closed() => return,
            attended = attending => attended,
        };
        if let Err(problem) = attended {
            let status = Status::from(found.unheard(problem));
            // The caller may have disconnected.
            let _gone = answers.send(Err(status)).await;
        }
    });
    ReceiverStream::new(receiver).boxed()
}
