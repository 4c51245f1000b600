//! The API `forkypig.v1` by the Connect protocol (<https://connectrpc.com/docs/protocol>). Calls are translated with the
//! protobuf descriptors, so a new call needs no code here. gRPC requests are passed on as they are.

mod codec;
pub mod wire;

use std::{future::pending, time::Duration};

use bytes::Bytes;
use futures::{
    FutureExt as _, StreamExt as _, TryStreamExt as _,
    stream::{self, BoxStream},
};
use hyper::{Method, StatusCode};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::sync::mpsc;
use tonic::{Status, body::Body, client::Grpc};

use self::{
    codec::{Dynamic, Encoding},
    wire::Framing,
};
use crate::{
    admission::Visit,
    answer::{self, Answer},
    body::{Request, header, invalid},
    caller::Caller,
};

/// The package whose services are offered.
pub const PACKAGE: &str = "forkypig.v1";

pub async fn answer(visit: Visit<'_>, api: &DescriptorPool, request: Request) -> Answer {
    let kind = header(request.headers(), "content-type")
        .split(';')
        .next()
        .unwrap_or_default()
        .trim()
        .to_ascii_lowercase();
    let admitted = visit.to_api(request.headers()).await;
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
    let streams = method.is_client_streaming() || method.is_server_streaming();
    let (encoding, framing, kind) = match (&*kind, streams) {
        ("application/json", false) => (Encoding::Json, Framing::Whole, answer::JSON),
        ("application/json" | wire::LINES, true) => (Encoding::Json, Framing::Lines, wire::LINES),
        (wire::BINARY, false) => (Encoding::Binary, Framing::Whole, wire::BINARY),
        (wire::JSON_STREAM, true) => (Encoding::Json, Framing::Envelopes, wire::JSON_STREAM),
        (wire::BINARY_STREAM, true) => (Encoding::Binary, Framing::Envelopes, wire::BINARY_STREAM),
        _ => {
            return answer::problem(
                StatusCode::UNSUPPORTED_MEDIA_TYPE,
                "send the header `Content-Type: application/json`",
            );
        }
    };
    framing
        .answer(
            kind,
            call(caller, &method, encoding, framing, request).await,
        )
        .await
}

fn method(api: &DescriptorPool, path: &str) -> Result<MethodDescriptor, Status> {
    let found = path
        .trim_start_matches('/')
        .split_once('/')
        .and_then(|(service, name)| {
            let service = api
                .get_service_by_name(service)
                .filter(|service| service.package_name() == PACKAGE)?;
            service.methods().find(|method| method.name() == name)
        });
    found.ok_or_else(|| Status::unimplemented("there is no such call: /openapi.json lists all"))
}

async fn call(
    caller: Caller,
    method: &MethodDescriptor,
    encoding: Encoding,
    framing: Framing,
    request: Request,
) -> Result<BoxStream<'static, Result<Bytes, Status>>, Status> {
    let (path, timeout) = (
        request.uri().path().parse().map_err(invalid)?,
        wire::timeout(request.headers())?,
    );
    let messages = match framing {
        // A single request may be spread over several lines.
        Framing::Lines if !method.is_client_streaming() => Framing::Whole.read(request)?,
        framing => framing.read(request)?,
    };
    // A broken request must abort the call. If its stream just ended, a part of the input would look complete.
    let (report, mut reports) = mpsc::unbounded_channel();
    let input = method.input();
    let requests = messages.then(move |message| {
        let decoded = message
            .and_then(|bytes| encoding.decode(&input, bytes))
            .map_err(|status| report.send(status));
        async move {
            match decoded {
                Ok(message) => message,
                Err(_) => pending().await,
            }
        }
    });
    let mut broken = async move {
        match reports.recv().await {
            Some(status) => status,
            None => pending().await,
        }
    }
    .boxed();
    let mut requests = tonic::Request::new(requests);
    if let Some(timeout) = timeout {
        requests.set_timeout(Duration::from_millis(timeout));
    }
    let mut client = Grpc::new(caller).max_decoding_message_size(usize::MAX);
    let answers = tokio::select! {
        called = client.streaming(requests, path, Dynamic(method.output())) => called?.into_inner(),
        status = &mut broken => return Err(status),
    };
    let answers = stream::try_unfold(
        (answers, broken),
        move |(mut answers, mut broken)| async move {
            let next = tokio::select! {
                next = answers.try_next() => next?,
                status = &mut broken => return Err(status),
            };
            next.map(|message| Ok((encoding.encode(&message)?, (answers, broken))))
                .transpose()
        },
    );
    Ok(answers.boxed())
}
