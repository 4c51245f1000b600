//! Makes the calls of all generated clients. A single request is sent as a stream of one message, as on the wire.

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use prost::bytes::Bytes;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    client::Grpc,
    codegen::{Body as HttpBody, StdError, http},
};
use tower::{Service, ServiceExt as _, util::BoxCloneSyncService};

use super::{
    FeatureCheck,
    codec::{AnyMessage, Payload, PayloadCodec, Reply, UNDECODED},
};

type BoxTransport = BoxCloneSyncService<http::Request<Body>, http::Response<Body>, Status>;

/// Carries calls to a server: a channel, a channel with an interceptor, or the services of this process.
pub trait Transport {
    fn into_boxed(self) -> BoxTransport;
}

impl<S, B> Transport for S
where
    S: Service<http::Request<Body>, Response = http::Response<B>> + Clone + Send + Sync + 'static,
    S::Error: Into<StdError>,
    S::Future: Send,
    B: HttpBody<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError>,
{
    fn into_boxed(self) -> BoxTransport {
        let service = self
            .map_response(|response: http::Response<B>| response.map(Body::new))
            .map_err(|error: S::Error| Status::from_error(error.into()));
        BoxTransport::new(service)
    }
}

/// The messages that a client sends in one call.
pub struct Requests {
    messages: Pin<Box<dyn Stream<Item = AnyMessage> + Send>>,
    may_need: bool,
}

impl Stream for Requests {
    type Item = AnyMessage;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<AnyMessage>> {
        self.messages.as_mut().poll_next(context)
    }
}

pub fn one<M: Payload>(message: M) -> Requests {
    single(AnyMessage(Box::new(message)), M::may_need())
}

fn single(message: AnyMessage, may_need: bool) -> Requests {
    Requests {
        messages: Box::pin(tokio_stream::once(message)),
        may_need,
    }
}

pub fn many<M: Payload>(messages: impl Stream<Item = M> + Send + 'static) -> Requests {
    Requests {
        messages: Box::pin(messages.map(|message| AnyMessage(Box::new(message)))),
        may_need: M::may_need(),
    }
}

/// A client of any service.
#[derive(Debug, Clone)]
pub struct AnyClient {
    pub grpc: Grpc<BoxTransport>,
    pub check: Option<Arc<dyn FeatureCheck>>,
}

impl AnyClient {
    /// Calls a method that answers with one message.
    pub fn call_for_message<M: Payload>(
        &mut self,
        path: &'static str,
        request: Request<Requests>,
    ) -> Reply<'_, M> {
        let reply = self.call_for_bytes(path, request);
        Box::pin(async move {
            let (metadata, bytes, extensions) = reply.await?.into_parts();
            Ok(Response::from_parts(
                metadata,
                M::decode(bytes)?,
                extensions,
            ))
        })
    }

    fn call_for_bytes(
        &mut self,
        path: &'static str,
        mut request: Request<Requests>,
    ) -> Reply<'_, Bytes> {
        Box::pin(async move {
            self.ready(request.get_mut()).await?;
            let path = http::uri::PathAndQuery::from_static(path);
            self.grpc.client_streaming(request, path, UNDECODED).await
        })
    }

    /// Calls a method that answers with a stream.
    pub fn call_for_stream<M: Payload>(
        &mut self,
        path: &'static str,
        mut request: Request<Requests>,
    ) -> Reply<'_, Streaming<M>> {
        Box::pin(async move {
            self.ready(request.get_mut()).await?;
            let path = http::uri::PathAndQuery::from_static(path);
            self.grpc
                .streaming(request, path, PayloadCodec(M::decode))
                .await
        })
    }

    async fn ready(&mut self, requests: &mut Requests) -> Result<(), Status> {
        // The servers of such calls answer only after the first message, so no client can wait for them to produce it.
        if let Some(check) = self.check.as_ref().filter(|_| requests.may_need)
            && let Some(first) = requests.next().await
        {
            let mut needs = Vec::new();
            first.0.needs(&mut needs);
            for need in needs {
                check.require(need).await?;
            }

            let rest = std::mem::replace(&mut requests.messages, Box::pin(tokio_stream::empty()));
            requests.messages = Box::pin(tokio_stream::once(first).chain(rest));
        }

        self.grpc.ready().await.map_err(|status| {
            Status::unknown(format!("Service was not ready: {}", status.message()))
        })
    }
}

/// Defines the client of one service, without its calls.
macro_rules! client {
    ($client:ident) => {
        use tonic::service::interceptor::InterceptedService;
        use $crate::rpc::client::{AnyClient, Transport};

        #[derive(Debug, Clone)]
        pub struct $client(AnyClient);

        impl $client {
            pub fn new(transport: impl Transport) -> Self {
                Self(AnyClient {
                    grpc: tonic::client::Grpc::new(transport.into_boxed()),
                    check: None,
                })
            }

            /// Passes each request to `interceptor` before it is sent.
            pub fn with_interceptor<T, I>(transport: T, interceptor: I) -> Self
            where
                InterceptedService<T, I>: Transport,
            {
                Self::new(InterceptedService::new(transport, interceptor))
            }

            /// Asks `check` before it sends a field that older agents would ignore.
            pub fn checking(
                self,
                check: Option<std::sync::Arc<dyn $crate::rpc::FeatureCheck>>,
            ) -> Self {
                Self(AnyClient { check, ..self.0 })
            }

            /// Limits the bytes of a received message. The default is 4 MiB.
            pub fn max_decoding_message_size(self, limit: usize) -> Self {
                Self(AnyClient {
                    grpc: self.0.grpc.max_decoding_message_size(limit),
                    ..self.0
                })
            }

            /// Limits the bytes of a sent message. The default is no limit.
            pub fn max_encoding_message_size(self, limit: usize) -> Self {
                Self(AnyClient {
                    grpc: self.0.grpc.max_encoding_message_size(limit),
                    ..self.0
                })
            }
        }
    };
}
pub(crate) use client;
