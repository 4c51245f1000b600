//! Makes a gRPC call with the messages of a client.

use std::{future::pending, time::Duration};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use prost_reflect::{DescriptorPool, MethodDescriptor};
use tokio::sync::mpsc;
use tonic::{Status, client::Grpc};

use super::{
    codec::{Dynamic, Encoding},
    wire::Messages,
};
use crate::{body::invalid, caller::Caller};

/// The package whose services are offered.
pub const PACKAGE: &str = "forkypig.v1";

/// Returns the encoded answers. `timeout` is in milliseconds.
pub async fn call(
    caller: Caller,
    method: &MethodDescriptor,
    encoding: Encoding,
    messages: Messages,
    timeout: Option<u64>,
) -> Result<Messages, Status> {
    let path = format!("/{}/{}", method.parent_service().full_name(), method.name())
        .parse()
        .map_err(invalid)?;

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

/// Finds the method of a request's path.
pub fn method(api: &DescriptorPool, path: &str) -> Result<MethodDescriptor, Status> {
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
