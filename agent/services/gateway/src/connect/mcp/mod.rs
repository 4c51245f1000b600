//! The Model Context Protocol over HTTP, with the tools of `fpagent mcp`.
//!
//! Nodes keep no state for a client, so each request can go to any node. A client cancels a call by closing its request, or
//! with a [notice](cancel).

mod cancel;

use std::sync::Arc;

use bytes::Bytes;
use futures::{FutureExt as _, StreamExt as _, TryFutureExt as _, stream};
use http_body_util::{BodyStream, Full, StreamBody};
use hyper::header::{self, HeaderName, HeaderValue};
use prost_reflect::DescriptorPool;
use rmcp::transport::streamable_http_server::{
    StreamableHttpServerConfig, StreamableHttpService, session::never::NeverSessionManager,
};
use tonic::{Code, Status, body::Body};
use ulid::Ulid;

use self::cancel::{Message, SESSION, call_id, cancelled};
use super::{
    call::{call, method},
    codec::Encoding,
    wire,
};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{self, Request},
    caller::Caller,
    limits,
};

pub const PATHS: [&str; 2] = ["/mcp", "/mcp/"];

pub async fn answer(
    unauthenticated: Unauthenticated<'_>,
    api: &DescriptorPool,
    request: Request,
) -> Answer {
    let caller = match unauthenticated.to_api(request.headers()).await {
        Ok(caller) => caller,
        Err(status) => {
            let mut refusal = answer::failure(&status);
            if status.code() == Code::Unauthenticated {
                answer::set(&mut refusal, header::WWW_AUTHENTICATE, "Bearer");
            }
            return refusal;
        }
    };

    answer_caller(caller, api, request)
        .await
        .unwrap_or_else(|status| answer::failure(&status))
}

async fn answer_caller(
    caller: Caller,
    api: &DescriptorPool,
    request: Request,
) -> Result<Answer, Status> {
    let (head, body) = request.into_parts();
    let bytes = body::message(body::reader(Request::from_parts(head.clone(), body))?).await?;
    // The library explains what is wrong with a message.
    let message: Message = serde_json::from_slice(&bytes).unwrap_or_default();
    let session = body::header(&head.headers, SESSION).to_owned();
    let request = hyper::Request::from_parts(head, Full::new(bytes));

    match (&*message.method, &*session) {
        ("initialize", _) => {
            let mut answer = serve(caller, api, request).await;
            let session =
                HeaderValue::from_str(&Ulid::generate().to_string()).map_err(body::invalid)?;
            answer.headers_mut().insert(SESSION, session);
            Ok(answer)
        }
        ("notifications/cancelled", "") => Err(body::invalid(
            "to cancel a call, close its request, or send the header Mcp-Session-Id from the answer to `initialize`",
        )),
        ("notifications/cancelled", _) => {
            let call = call_id(&caller, &session, &message.params.request_id);
            caller.agent.cancel_call(call).await;
            Ok(serve(caller, api, request).await)
        }
        _ => {
            let call = call_id(&caller, &session, &message.id);
            let cancelled = cancelled(caller.agent.cancelled_calls(), call)
                .boxed()
                .shared();
            // Dropping the answer ends the call, as a closed request does.
            tokio::select! {
                biased;
                () = cancelled.clone() => Err(Status::cancelled("the call was cancelled")),
                answer = serve(caller, api, request) => {
                    Ok(answer.map(|body| Body::new(StreamBody::new(BodyStream::new(body).take_until(cancelled)))))
                }
            }
        }
    }
}

async fn serve(
    caller: Caller,
    api: &DescriptorPool,
    mut request: hyper::Request<Full<Bytes>>,
) -> Answer {
    // The library knows no wildcards.
    let accepted = body::header(request.headers(), "accept");
    if accepted.is_empty() || accepted.contains("*/*") {
        let both = HeaderValue::from_static("application/json, text/event-stream");
        request.headers_mut().insert(header::ACCEPT, both);
    }

    // The library's check of host names protects servers without authentication from web pages.
    let config = StreamableHttpServerConfig::default()
        .disable_allowed_hosts()
        .with_legacy_session_mode(false)
        .with_max_request_body_bytes(limits::MESSAGE);
    let tools = mcp::Tools::new(Direct {
        caller,
        api: api.clone(),
    });
    let service = StreamableHttpService::new(
        move || Ok(tools.clone()),
        Arc::new(NeverSessionManager::default()),
        config,
    );

    let mut answer = service.handle(request).await.map(Body::new);
    // Otherwise nginx holds back the messages that keep a long call's connection open.
    answer::set(
        &mut answer,
        HeaderName::from_static("x-accel-buffering"),
        "no",
    );
    answer
}

/// Makes the calls of the tools within the gateway.
struct Direct {
    caller: Caller,
    api: DescriptorPool,
}

impl mcp::Transport for Direct {
    fn call(&self, path: String, requests: Vec<String>, timeout_ms: Option<u64>) -> mcp::Answers {
        let caller = self.caller.clone();
        let found = method(&self.api, &path);
        let requests = stream::iter(requests)
            .map(|json| Ok(Bytes::from(json)))
            .boxed();

        let answers =
            async move { call(caller, &found?, Encoding::Json, requests, timeout_ms).await };
        let answers = answers.try_flatten_stream();
        answers
            .map(|answer| Ok(answer.unwrap_or_else(|status| wire::stream_error(&status).into())))
            .boxed()
    }
}
