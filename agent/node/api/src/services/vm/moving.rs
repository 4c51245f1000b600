//! Receives the transfers of a VM that moves to this node.

use std::time::Duration;

use control::operations::{Arrival, Delivery, Operations};
use domain::{Arrive, Command, codec};
use proto::peer::{ReceiveVmRequest, ReceiveVmResponse};
use tokio::{sync::oneshot, time::Instant};
use tonic::Status;

/// Passes data of a moving VM to the task that takes the VM over on this node. Returns when that task has processed
/// the data.
pub(crate) async fn receive(
    operations: &Operations,
    request: ReceiveVmRequest,
) -> Result<ReceiveVmResponse, Status> {
    let arrived = Instant::now();
    let operation = request
        .operation
        .parse()
        .map_err(|_| Status::invalid_argument("the operation's id is malformed"))?;
    let proposal = codec::decode_proposal(&request.arrival)
        .map_err(|error| Status::invalid_argument(error.to_string()))?;
    let Command::Arrive(Arrive { content, disk, .. }) = proposal.command else {
        return Err(Status::invalid_argument(
            "the message is not the arrival of a VM",
        ));
    };

    let stopped = Duration::from_micros(request.stopped_us);
    let arrival = Arrival {
        content,
        disk,
        last: request.last,
        stopped: if stopped.is_zero() {
            None
        } else {
            arrived.checked_sub(stopped)
        },
        printed: request.printed,
        printed_before: request.printed_before,
    };

    let inbox = operations.inbox(operation).ok_or_else(not_ready)?;
    let (done, answer) = oneshot::channel();
    let sent = inbox.send(Delivery { arrival, done }).await;
    sent.map_err(|_| not_ready())?;
    match answer.await {
        Ok(Ok(())) => Ok(ReceiveVmResponse {}),
        Ok(Err(problem)) => Err(Status::failed_precondition(problem.reason())),
        Err(_) => Err(not_ready()),
    }
}

fn not_ready() -> Status {
    Status::unavailable("this node is not ready to take the VM yet")
}
