//! Bidirectional streaming calls about a VM: reads the first message, forwards the call to the VM's node, and ends the
//! call when the caller may not see the VM any more.

use std::time::Duration;

use domain::{Actor, NodeId, ObjectKind, Owned as _, Rejection, VmId, names};
use futures::{Stream, StreamExt as _};
use proto::rpc::Answers;
use tokio::{
    sync::mpsc,
    time::{Instant, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::task::AbortOnDropHandle;
use tonic::{Response, Status, Streaming};
use trust::audit;

use super::cluster_access::{ClusterAccess, Found};
use crate::errors::ApiError;

/// The stream of requests that is forwarded to another node.
pub type Requests<T> = ReceiverStream<T>;

/// Time limit for the first message of a call.
const FIRST_TIMEOUT: Duration = Duration::from_secs(10);
/// Number of messages that are buffered for a slow receiver.
const AHEAD: usize = 4;

/// Reads the first message, which names the object of the call.
pub(crate) async fn first<T>(inputs: &mut Streaming<T>) -> Result<T, Status> {
    match timeout(FIRST_TIMEOUT, inputs.message()).await {
        Ok(first) => first?.ok_or_else(|| Status::invalid_argument("the first message is missing")),
        Err(_) => Err(Status::deadline_exceeded(
            "timed out while waiting for the first message",
        )),
    }
}

/// Converts an error of a forwarded call. A status with a source was created on this side, because the connection to
/// the node broke. Any other status comes from the node and is passed on.
pub(crate) fn cut(status: Status, node: &str) -> Status {
    if std::error::Error::source(&status).is_none() {
        return status;
    }
    tracing::debug!(node, %status, "the connection of a forwarded call broke");
    let problem = "the connection to it broke".to_owned();
    let node = node.to_owned();
    ApiError::NodeOffline { node, problem }.into()
}

/// Forwards a call to `node`. `call` makes the call there. `first` is sent first, then the other requests of the
/// caller.
pub(crate) async fn carry<
    Q: Send + 'static,
    A: Send + 'static,
    F: Future<Output = Result<Response<Streaming<A>>, Status>>,
>(
    cluster: &ClusterAccess,
    node: NodeId,
    first: Q,
    mut inputs: impl Stream<Item = Result<Q, Status>> + Send + Unpin + 'static,
    call: impl FnOnce(Requests<Q>) -> F,
) -> Result<Answers<A>, Status> {
    let (sender, receiver) = mpsc::channel(AHEAD);
    // Sending cannot fail: the channel is new and empty.
    let _kept = sender.try_send(first);
    let node = cluster.state().node_name(node);
    let called = call(ReceiverStream::new(receiver)).await;
    let outputs = called.map_err(|status| cut(status, &node))?.into_inner();

    // A task of its own: requests are forwarded even while the caller does not read answers. It ends with either
    // side, and when the caller's stream is dropped.
    let carrying = AbortOnDropHandle::new(tokio::spawn(async move {
        while let Some(Ok(next)) = inputs.next().await {
            if sender.send(next).await.is_err() {
                return;
            }
        }
    }));
    let outputs = outputs.map(move |output| {
        // The stream owns this closure, and so keeps `carrying` alive.
        let _guard = &carrying;
        output.map_err(|status| cut(status, &node))
    });
    Ok(outputs.boxed())
}

/// Finds a VM in this node's copy of the state. Only if the VM is unknown here, waits for the latest state: most
/// calls in a VM then need no round trip. If the copy is outdated, the VM's old node reports that the VM is gone.
pub(crate) async fn find_vm(
    cluster: &ClusterAccess,
    by: &Actor,
    vm: &str,
    deadline: Instant,
) -> Result<Found, ApiError> {
    audit::about(|| format!("VM {vm}"));
    if let Ok(vm) = names::vm(&cluster.state(), by, vm) {
        return Ok(Found::of(vm));
    }
    let state = cluster.read(deadline).await?;
    Ok(Found::of(names::vm(&state, by, vm)?))
}

/// Ends a stream about a VM when its caller may not see the VM any more: an owner can stop sharing it.
pub(crate) fn while_seen<T: Send + 'static>(
    cluster: &ClusterAccess,
    by: &Actor,
    vm: VmId,
    mut answers: Answers<T>,
) -> Answers<T> {
    let state = cluster.state();
    // Callers who own the VM need no check: they can always see it. If the VM is deleted, its streams end by
    // themselves.
    let shared = state.vms.get(&vm);
    let Some(shared) = shared.filter(|vm| !vm.ownership.is_ruled_by(by)) else {
        return answers;
    };
    let hidden = Status::from(ApiError::from(Rejection::NotFound {
        kind: ObjectKind::Vm,
        name: shared.name_for(by),
    }));

    let mut published = cluster.raft.published();
    let by = by.clone();
    let (sender, receiver) = mpsc::channel(AHEAD);
    // A task of its own: it also cuts off callers that do not read.
    let passing = AbortOnDropHandle::new(tokio::spawn(async move {
        let stopped = published.wait_for(|now| {
            now.view
                .vms
                .get(&vm)
                .is_some_and(|vm| !vm.ownership.is_seen_by(&by))
        });
        let is_cut = tokio::select! {
            stopped = stopped => stopped.is_ok(),
            () = pass(&mut answers, &sender) => false,
        };
        // Dropping the answers also ends the work behind them.
        drop(answers);
        if is_cut {
            // The caller may have disconnected.
            let _gone = sender.send(Err(hidden)).await;
        }
    }));

    let answers = ReceiverStream::new(receiver).inspect(move |_| {
        // The stream owns this closure, and so keeps `passing` alive.
        let _guard = &passing;
    });
    answers.boxed()
}

/// Passes answers on until they end or the receiver is dropped.
async fn pass<T>(answers: &mut Answers<T>, to: &mpsc::Sender<Result<T, Status>>) {
    while let Some(next) = answers.next().await {
        if to.send(next).await.is_err() {
            return;
        }
    }
}
