//! Forwards connections to guests' ports.

use guest::channel::{
    link::Stream,
    message::{Sandbox, request::What},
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
use tonic::Streaming;
use vms::guest::connect;

use super::access::Guests;
use crate::{
    cluster_access::Found,
    errors::{ApiError, invalid},
};

/// Maximum size of the data in one message, bytes.
const MAX_DATA: usize = 64 << 10;

/// Returns the start message, after checking it.
pub(super) fn start(first: ForwardRequest) -> Result<ForwardStart, ApiError> {
    let Some(In::Start(start)) = first.part else {
        return Err(invalid(
            "start",
            "the first message must name the VM and the port",
        ));
    };
    if !start.sandbox && !(1..=u32::from(u16::MAX)).contains(&start.port) {
        return Err(invalid("port", "must be 1 to 65535"));
    }
    if !start.host.is_empty() && start.host.parse::<std::net::IpAddr>().is_err() {
        return Err(invalid(
            "host",
            "must be an IP address, or empty for the guest itself",
        ));
    }
    Ok(start)
}

/// Connects to a port in a VM on this node.
pub(super) async fn open(
    guests: &Guests,
    found: &Found,
    start: ForwardStart,
    inputs: Streaming<ForwardRequest>,
    deadline: Instant,
) -> Result<Answers<ForwardResponse>, ApiError> {
    let guest = super::access::guest(guests, found, deadline).await?;
    let opened = if start.sandbox {
        guest.open(What::Sandbox(Sandbox {}))
    } else {
        connect(&guest, &start.host, start.port).await
    };
    let stream = opened.map_err(|problem| found.unheard(problem))?;

    // The sandbox service runs programs and copies files. Like `exec` and `cp`, it is not network traffic.
    let bandwidth = if start.sandbox {
        Bandwidth::default()
    } else {
        guest.limits().network.clone()
    };
    Ok(super::access::attended(
        guests,
        found,
        |answers| async move { Ok(attend(&stream, inputs, &answers, &bandwidth).await?) },
    ))
}

type Answer = super::access::Answer<ForwardResponse>;

/// Forwards data in both directions until both have ended.
async fn attend(
    stream: &Stream,
    mut inputs: Streaming<ForwardRequest>,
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

async fn to_guest(
    stream: &Stream,
    inputs: &mut Streaming<ForwardRequest>,
    limit: &RateLimit,
) -> Result<(), Broken> {
    loop {
        let next = inputs.message().await.map_err(|_| Broken::Cancelled)?;
        let Some(next) = next else {
            return Err(Broken::Cancelled);
        };
        match next.part {
            Some(In::Data(bytes)) if bytes.len() > MAX_DATA => {
                return Err(Broken::Failed("a message is larger than 64 KiB".to_owned()));
            }
            Some(In::Data(bytes)) => {
                limit.acquire(bytes.len()).await;
                stream.send(0, bytes).await?;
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
