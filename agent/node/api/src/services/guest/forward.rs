//! Forwards connections to guests' ports.

use futures::{StreamExt as _, stream::BoxStream};
use guest::channel::abilities::Ability;
use guest::channel::{
    link::Stream,
    message::{Carry, Forward, Sandbox, request::What},
    mux::Broken,
};
use os::rate::{Bandwidth, RateLimit};
use proto::{
    rpc::Answers,
    v1::{
        ForwardRequest, ForwardResponse, ForwardStart, forward_request::Part as In,
        forward_response::Part as Out,
    },
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};
use vms::guest::{GuestUnreachable, connect};

use super::access::Guests;
use crate::{
    calls::cluster_access::Found,
    errors::{ApiError, invalid},
};

/// Maximum size of the data in one message, bytes.
const MAX_DATA: usize = 64 << 10;
/// Maximum length of a host, a socket's path or a user, bytes.
const MAX_NAME: usize = 255;

/// Returns the start message, after checking it.
pub(super) fn start(first: ForwardRequest) -> Result<ForwardStart, ApiError> {
    let Some(In::Start(start)) = first.part else {
        return Err(invalid(
            "start",
            "the first message must name the VM and the port",
        ));
    };
    let needs_port = !start.sandbox && !start.host.starts_with('/');
    if needs_port && !(1..=u32::from(u16::MAX)).contains(&start.port) {
        return Err(invalid("port", "must be 1 to 65535"));
    }
    if !start.joins_step.is_empty() && start.joins_step.parse::<domain::StepId>().is_err() {
        return Err(invalid("joinsStep", "must be the id of a step"));
    }
    for (field, name) in [("host", &start.host), ("user", &start.user)] {
        if name.len() > MAX_NAME || name.contains(char::is_control) {
            return Err(invalid(
                field,
                "must have at most 255 bytes, and no control characters",
            ));
        }
    }
    Ok(start)
}

/// Connects to a port in a VM on this node.
pub(super) async fn open(
    guests: &Guests,
    found: &Found,
    start: ForwardStart,
    step: Option<domain::StepId>,
    inputs: Streaming<ForwardRequest>,
    deadline: Instant,
) -> Result<Answers<ForwardResponse>, ApiError> {
    let guest = super::access::prepared_guest(guests, found, deadline).await?;
    let opened = if start.sandbox {
        guest.open(super::access::request_of(What::Sandbox(Sandbox {}), step))
    } else {
        let ForwardStart {
            host, port, user, ..
        } = start;
        connect(&guest, Forward { host, port, user }).await
    };
    let stream = opened.map_err(|problem| found.unheard(problem))?;

    // The sandbox service runs programs and copies files. Like `exec` and `cp`, it is not network traffic.
    let bandwidth = if start.sandbox {
        Bandwidth::default()
    } else {
        guest.limits().network.clone()
    };
    Ok(serve(guests, found, stream, inputs.boxed(), bandwidth))
}

/// Opens a carrier of a resumable stream to a VM on this node.
pub(super) async fn open_carrier(
    guests: &Guests,
    found: &Found,
    inputs: Inputs,
    deadline: Instant,
) -> Result<Answers<ForwardResponse>, ApiError> {
    let guest = super::access::prepared_guest(guests, found, deadline).await?;
    if let Ok(session) = guest.session() {
        let able = session.welcome.require(Ability::ResumableStreams);
        able.map_err(|error| ApiError::Unsupported(error.to_string()))?;
    }

    let stream = guest
        .open(What::Carry(Carry {}))
        .map_err(|problem| match problem {
            // The session has just ended.
            GuestUnreachable::Silent | GuestUnreachable::Broken(Broken::Lost(_)) => {
                found.unheard(GuestUnreachable::NotYet)
            }
            other => found.unheard(other),
        })?;
    Ok(serve(guests, found, stream, inputs, Bandwidth::default()))
}

/// Connects a call to an open stream.
pub(super) fn serve(
    guests: &Guests,
    found: &Found,
    stream: Stream,
    inputs: Inputs,
    bandwidth: Bandwidth,
) -> Answers<ForwardResponse> {
    let call = Call {
        stream,
        shutdown: guests.cancel.clone(),
    };
    super::access::attended(guests, found, |answers| async move {
        Ok(attend(&call.stream, inputs, &answers, &bandwidth).await?)
    })
}

/// Lets the guest tell this agent's shutdown from a caller who has left.
struct Call {
    stream: Stream,
    shutdown: CancellationToken,
}

impl Drop for Call {
    fn drop(&mut self) {
        if self.shutdown.is_cancelled() {
            self.stream.lose("the host's agent is stopping");
        }
    }
}

type Inputs = BoxStream<'static, Result<ForwardRequest, Status>>;
type Answer = super::access::Answer<ForwardResponse>;

/// Forwards data in both directions until both have ended.
async fn attend(
    stream: &Stream,
    mut inputs: Inputs,
    answers: &Answer,
    bandwidth: &Bandwidth,
) -> Result<(), Broken> {
    send(answers, Out::Connected(true)).await?;
    tokio::try_join!(
        to_guest(stream, &mut inputs, &bandwidth.inbound),
        to_caller(stream, answers, &bandwidth.outbound)
    )?;
    stream.close();
    Ok(())
}

async fn to_guest(stream: &Stream, inputs: &mut Inputs, limit: &RateLimit) -> Result<(), Broken> {
    loop {
        let Some(Ok(next)) = inputs.next().await else {
            return Err(Broken::Cancelled);
        };
        match next.part {
            Some(In::Data(bytes)) if bytes.len() > MAX_DATA => {
                return Err(Broken::Failed("a message is larger than 64 KiB".to_owned()));
            }
            Some(In::Data(bytes)) => {
                limit.acquire(bytes.len()).await;
                // `to_caller` reports why, after the data that the server has sent before.
                if stream.send(0, bytes).await.is_err() {
                    return Ok(());
                }
            }
            Some(In::End(_)) => {
                stream.end(0);
                return Ok(());
            }
            Some(In::Start(_)) => {
                return Err(Broken::Failed(
                    "a call can open only one connection".to_owned(),
                ));
            }
            // The part is of a kind that only newer clients know.
            None => {}
        }
    }
}

async fn to_caller(stream: &Stream, answers: &Answer, limit: &RateLimit) -> Result<(), Broken> {
    while let Some(bytes) = stream.take(0).await? {
        limit.acquire(bytes.len()).await;
        send(answers, Out::Data(bytes)).await?;
    }
    send(answers, Out::End(true)).await
}

async fn send(answers: &Answer, part: Out) -> Result<(), Broken> {
    let answer = ForwardResponse { part: Some(part) };
    answers
        .send(Ok(answer))
        .await
        .map_err(|_| Broken::Cancelled)
}
