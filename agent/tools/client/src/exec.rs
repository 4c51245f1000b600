//! Starts programs in VMs.

use proto::v1::{
    ExecContinue, ExecRequest, ExecResponse, ExecStart, exec_request::Part as In,
    exec_response::Part as Out,
};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::{
    failure::Failure,
    reach::{Attempt, Reach},
};

/// Number of requests to send ahead of the guest.
const AHEAD: usize = 4;
/// Exit code for a program that a signal ended, as in a shell: this number plus the signal's.
pub const BY_SIGNAL: i32 = 128;
/// Exit code for a program that could not be started, as in a shell.
pub const NOT_STARTED: u8 = 127;

/// A started program: the sender for its input, and the stream of its output.
pub type Opened = (mpsc::Sender<ExecRequest>, Streaming<ExecResponse>);

/// Starts a program in a VM.
pub async fn open(reach: &Reach, start: ExecStart) -> Result<Opened, Failure> {
    let opened = reach.call(async |attempt| {
        let opened = call(&attempt, In::Start(start.clone())).await?;
        Ok(Response::new(opened))
    });
    opened.await
}

/// Continues the call of a program whose connection broke. Returns also the number of bytes of input
/// that the guest has taken.
pub async fn resume(reach: &Reach, request: ExecContinue) -> Result<(Opened, u64), Failure> {
    let opened = reach.call(async |attempt| {
        let (sender, mut answers) = call(&attempt, In::Continue(request.clone())).await?;
        let Some(first) = answers.message().await? else {
            return Err(Status::unavailable("the agent is ending"));
        };
        let Some(Out::InputTaken(taken)) = first.part else {
            return Err(Status::internal("the agent did not continue the call"));
        };
        Ok(Response::new(((sender, answers), taken)))
    });
    opened.await
}

async fn call(attempt: &Attempt, first: In) -> Result<Opened, Status> {
    let (sender, inputs) = mpsc::channel(AHEAD);
    // The channel is empty, so this cannot fail.
    let _kept = sender.try_send(ExecRequest { part: Some(first) });
    // No deadline: the program may run for any time.
    let request = Request::new(ReceiverStream::new(inputs));
    let answers = attempt.guests().exec(request).await?.into_inner();
    Ok((sender, answers))
}
