//! The Model Context Protocol over HTTP, with the tools of `fpagent mcp`.
//!
//! There are no sessions, in any version of the protocol, so each request can go to any node. A client cancels a call by
//! closing its request.

use std::sync::Arc;

use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, stream};
use hyper::header::{self, HeaderName};
use prost_reflect::DescriptorPool;
use rmcp::transport::streamable_http_server::{
    StreamableHttpServerConfig, StreamableHttpService, session::never::NeverSessionManager,
};
use tonic::{Code, body::Body};

use super::{
    call::{call, method},
    codec::Encoding,
    wire,
};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::Request,
    caller::Caller,
    limits,
};

pub const PATH: &str = "/mcp";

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
