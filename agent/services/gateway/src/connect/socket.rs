//! Calls over WebSockets, with one JSON message in each text frame. Browsers have no other streams in both directions.

use std::{sync::Arc, time::Duration};

use base64::prelude::{BASE64_STANDARD, Engine as _};
use futures::{SinkExt as _, StreamExt as _, TryStreamExt as _};
use hyper::{
    StatusCode, header,
    upgrade::{self, Upgraded},
};
use hyper_util::rt::TokioIo;
use prost_reflect::MethodDescriptor;
use ring::digest;
use tokio::{
    sync::{OwnedSemaphorePermit, mpsc},
    time::{Instant, sleep_until, timeout},
};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{Role, WebSocketConfig},
    },
};
use tonic::Status;

use super::{call::call, codec::Encoding, wire};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{self, Request, invalid},
    caller::Caller,
    limits,
    secret::is_credential,
};

/// RFC 6455, section 1.3.
const HANDSHAKE_SUFFIX: &str = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11";
/// Time for the last message and the client's confirmation of the end.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a call continues after its last message, although the socket is closed. Cancelling a call discards the
/// messages that are still on their way to its node.
const DELIVERY: Duration = Duration::from_secs(5);

/// A page cannot set headers for a WebSocket, so the key comes as a subprotocol.
pub async fn accept(
    unauthenticated: Unauthenticated<'_>,
    method: MethodDescriptor,
    mut request: Request,
) -> Result<Answer, Status> {
    let key = body::header(request.headers(), "sec-websocket-protocol")
        .split(',')
        .map(str::trim)
        .find(|word| is_credential(word));
    let key = key.ok_or_else(|| {
        unauthenticated.refuse("offer two subprotocols: forkypig.v1, and an API key")
    })?;
    let caller = unauthenticated.count(unauthenticated.with_key(key).await?)?;

    let answer = handshake(body::header(request.headers(), "sec-websocket-key"))?;
    let upgraded = upgrade::on(&mut request);
    let connection = request
        .extensions_mut()
        .remove::<Arc<OwnedSemaphorePermit>>();
    tokio::spawn(async move {
        let _counted = connection;
        if let Ok(upgraded) = upgraded.await {
            carry(caller, method, upgraded).await;
        }
    });
    Ok(answer)
}

/// The answer that accepts a WebSocket whose client has sent `nonce`.
pub(super) fn handshake(nonce: &str) -> Result<Answer, Status> {
    let challenge = format!("{nonce}{HANDSHAKE_SUFFIX}");
    let proof = BASE64_STANDARD.encode(digest::digest(
        &digest::SHA1_FOR_LEGACY_USE_ONLY,
        challenge.as_bytes(),
    ));

    let mut answer = Answer::default();
    *answer.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    answer.headers_mut().insert(
        header::SEC_WEBSOCKET_ACCEPT,
        proof.parse().map_err(invalid)?,
    );
    answer::set(&mut answer, header::CONNECTION, "upgrade");
    answer::set(&mut answer, header::UPGRADE, "websocket");
    answer::set(
        &mut answer,
        header::SEC_WEBSOCKET_PROTOCOL,
        client::gateway::websocket::PROTOCOL,
    );
    Ok(answer)
}

/// Closing the socket cancels the call, after its messages have had time to arrive.
async fn carry(caller: Caller, method: MethodDescriptor, upgraded: Upgraded) {
    let config = WebSocketConfig::default()
        .max_message_size(Some(limits::MESSAGE))
        .max_frame_size(Some(limits::MESSAGE));
    let (mut sink, mut frames) =
        WebSocketStream::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config))
            .await
            .split();

    let (requests, messages) = mpsc::channel(1);
    let messages = ReceiverStream::new(messages).take(if method.is_client_streaming() {
        usize::MAX
    } else {
        1
    });

    let reading = async {
        let mut delivered = Instant::now();
        let ended = loop {
            match frames.try_next().await {
                Ok(Some(frame)) if frame.is_text() || frame.is_binary() => {
                    // If the call has ended, its answers carry the reason.
                    let _ended = requests.send(Ok(frame.into_data())).await;
                    delivered = Instant::now() + DELIVERY;
                }
                Ok(Some(_)) => {}
                Ok(None) => break Ok(()),
                Err(error) => break Err(invalid(error)),
            }
        };
        sleep_until(delivered).await;
        ended
    };
    let writing = async {
        let mut answers = call(caller, &method, Encoding::Json, messages.boxed(), None).await?;
        while let Some(json) = answers.try_next().await? {
            let message = Message::Text(json.try_into().map_err(invalid)?);
            let _reading_sees_the_end = sink.send(message).await;
        }
        Ok::<_, Status>(())
    };
    let outcome = tokio::select! {
        outcome = reading => outcome,
        outcome = writing => outcome,
    };

    let closing = async {
        if let Err(status) = outcome {
            sink.send(Message::text(wire::stream_error(&status)))
                .await?;
        }
        sink.close().await?;
        frames.try_for_each(|_| std::future::ready(Ok(()))).await
    };
    let _client_may_be_gone = timeout(CLOSE_TIMEOUT, closing).await;
}
