//! The API `forkypig.v1` by the Connect protocol (<https://connectrpc.com/docs/protocol>). Calls are translated with
//! the protobuf descriptors, so a new call needs no code here. gRPC requests are passed on as they are.

mod call;
mod codec;
pub mod mcp;
pub mod nested;
mod socket;
pub mod wire;

use hyper::{Method, StatusCode};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tonic::body::Body;

pub use self::call::PACKAGE;
use self::{
    call::{call, method},
    codec::Encoding,
    wire::Framing,
};
use crate::{
    admission::Unauthenticated,
    answer::{self, Answer},
    body::{Request, header, media_type},
};

pub async fn answer(
    mut unauthenticated: Unauthenticated<'_>,
    api: &DescriptorPool,
    request: Request,
) -> Answer {
    unauthenticated.accepts_link = request.uri().path() == "/forkypig.v1.SessionService/RedeemLink";
    if header(request.headers(), "upgrade").eq_ignore_ascii_case("websocket") {
        let accepted = async {
            socket::accept(unauthenticated, method(api, request.uri().path())?, request).await
        };
        return accepted
            .await
            .unwrap_or_else(|status| wire::failure(&status));
    }

    let kind = media_type(request.headers());
    let admitted = unauthenticated.to_api(request.headers()).await;
    let found = admitted.and_then(|caller| Ok((caller, method(api, request.uri().path())?)));
    if matches!(&*kind, "application/grpc" | "application/grpc+proto") {
        return match found {
            Ok((caller, _)) => caller.send(request.map(Body::new)).await,
            Err(status) => status.into_http(),
        };
    }

    let (caller, method) = match found {
        Ok(found) => found,
        Err(status) => return wire::failure(&status),
    };
    if request.method() != Method::POST {
        return answer::problem(StatusCode::METHOD_NOT_ALLOWED, "all calls use POST");
    }
    let Some(format) = Format::of(&kind, &method) else {
        return answer::problem(
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "send the header `Content-Type: application/json`",
        );
    };

    let called = async {
        let timeout = wire::timeout(request.headers())?;
        let messages = match format.framing {
            // A single request may be spread over several lines.
            Framing::Lines if !method.is_client_streaming() => Framing::Whole.read(request)?,
            framing => framing.read(request)?,
        };
        call(caller, &method, format.encoding, messages, timeout).await
    };
    format
        .framing
        .answer(format.content_type, called.await)
        .await
}

/// How the messages of a call are written.
struct Format {
    encoding: Encoding,
    framing: Framing,
    /// The content type of the answer.
    content_type: &'static str,
}

impl Format {
    /// Returns `None` if `method` cannot be called with this media type.
    fn of(media_type: &str, method: &MethodDescriptor) -> Option<Self> {
        let streams = method.is_client_streaming() || method.is_server_streaming();
        let (framing, content_type) = match (media_type, streams) {
            (answer::JSON, false) => (Framing::Whole, answer::JSON),
            (answer::JSON | wire::LINES, true) => (Framing::Lines, wire::LINES),
            (wire::BINARY, false) => (Framing::Whole, wire::BINARY),
            (wire::JSON_STREAM, true) => (Framing::Envelopes, wire::JSON_STREAM),
            (wire::BINARY_STREAM, true) => (Framing::Envelopes, wire::BINARY_STREAM),
            _ => return None,
        };
        let encoding = match content_type {
            wire::BINARY | wire::BINARY_STREAM => Encoding::Binary,
            _ => Encoding::Json,
        };
        Some(Self {
            encoding,
            framing,
            content_type,
        })
    }
}
