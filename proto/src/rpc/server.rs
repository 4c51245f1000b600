//! Serves the calls of all generated servers. A single response is sent as a stream of one message, as on the wire.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
};

use prost::bytes::Bytes;
use tokio_stream::{Stream, StreamExt as _};
use tonic::{
    Request, Response, Status, Streaming,
    body::Body,
    codegen::{BoxFuture, BoxStream, http},
    server::Grpc,
};
use tower::Service;

use super::codec::{AnyMessage, Payload, PayloadCodec, Reply, UNDECODED};

/// The stream of a call's answers.
pub type Answers<T> = BoxStream<T>;

pub type HttpReply = BoxFuture<http::Response<Body>, Infallible>;

/// Calls one method of a service's trait.
type Method<T> = Box<dyn FnOnce(Request<T>) -> Reply<'static, Responses> + Send>;

/// The messages that a server sends in one call.
pub struct Responses(BoxStream<AnyMessage>);

impl Stream for Responses {
    type Item = Result<AnyMessage, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.as_mut().poll_next(context)
    }
}

pub fn one(message: Box<dyn Payload>) -> Responses {
    Responses(Box::pin(tokio_stream::once(Ok(AnyMessage(message)))))
}

pub fn many<M: Payload>(
    messages: impl Stream<Item = Result<M, Status>> + Send + 'static,
) -> Responses {
    Responses(Box::pin(
        messages.map(|message| Ok(AnyMessage(Box::new(message?)))),
    ))
}

pub fn decode<M: Payload>(request: Request<Bytes>) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, M::decode(bytes)?))
}

/// Answers a call of a method that the service does not have.
pub fn unimplemented() -> HttpReply {
    Box::pin(async { Ok(Status::unimplemented("").into_http()) })
}

/// The largest messages in bytes, where they differ from tonic's defaults.
#[derive(Debug, Default, Clone, Copy)]
pub struct Limits {
    pub decoding: Option<usize>,
    pub encoding: Option<usize>,
}

/// A call whose body has not been read.
pub struct Call {
    pub request: http::Request<Body>,
    pub limits: Limits,
}

impl Call {
    pub fn path(&self) -> &str {
        self.request.uri().path()
    }

    /// Serves a method that takes one message.
    pub fn receive_message(self, method: Method<Bytes>) -> HttpReply {
        let mut grpc = self.grpc(UNDECODED);
        let service = CallOnce(Some(method));
        Box::pin(async move { Ok(grpc.server_streaming(service, self.request).await) })
    }

    /// Serves a method that takes a stream.
    pub fn receive_stream<M: Payload>(self, method: Method<Streaming<M>>) -> HttpReply {
        let mut grpc = self.grpc(PayloadCodec(M::decode));
        let service = CallOnce(Some(method));
        Box::pin(async move { Ok(grpc.streaming(service, self.request).await) })
    }

    fn grpc<T: Send + 'static>(&self, codec: PayloadCodec<T>) -> Grpc<PayloadCodec<T>> {
        let mut grpc = Grpc::new(codec);
        if let Some(limit) = self.limits.decoding {
            grpc = grpc.max_decoding_message_size(limit);
        }
        if let Some(limit) = self.limits.encoding {
            grpc = grpc.max_encoding_message_size(limit);
        }
        grpc
    }
}

/// A method as the service that tonic expects. tonic calls it once.
struct CallOnce<T>(Option<Method<T>>);

impl<T> Service<Request<T>> for CallOnce<T> {
    type Response = Response<Responses>;
    type Error = Status;
    type Future = Reply<'static, Responses>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Status>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<T>) -> Self::Future {
        match self.0.take() {
            Some(method) => method(request),
            None => Box::pin(std::future::ready(Err(Status::internal(
                "a call was served twice",
            )))),
        }
    }
}

/// Defines the server of one service. `$route` passes a [`Call`] to an implementation of the trait `$service`.
macro_rules! server {
    ($server:ident, $service:ident, $name:expr, $route:ident) => {
        use std::{
            sync::Arc,
            task::{Context, Poll},
        };
        use tonic::{body::Body, codegen::http};
        use $crate::rpc::server::{Call, HttpReply, Limits};

        #[derive(Debug)]
        pub struct $server<T> {
            service: Arc<T>,
            limits: Limits,
        }

        impl<T> $server<T> {
            pub fn new(service: T) -> Self {
                Self::from_arc(Arc::new(service))
            }

            pub fn from_arc(service: Arc<T>) -> Self {
                let limits = Limits::default();
                Self { service, limits }
            }

            /// Limits the bytes of a received message. The default is 4 MiB.
            pub fn max_decoding_message_size(mut self, limit: usize) -> Self {
                self.limits.decoding = Some(limit);
                self
            }

            /// Limits the bytes of a sent message. The default is no limit.
            pub fn max_encoding_message_size(mut self, limit: usize) -> Self {
                self.limits.encoding = Some(limit);
                self
            }
        }

        impl<T> Clone for $server<T> {
            fn clone(&self) -> Self {
                Self {
                    service: Arc::clone(&self.service),
                    limits: self.limits,
                }
            }
        }

        impl<T> tonic::server::NamedService for $server<T> {
            const NAME: &'static str = $name;
        }

        impl<T: $service> tower::Service<http::Request<Body>> for $server<T> {
            type Response = http::Response<Body>;
            type Error = std::convert::Infallible;
            type Future = HttpReply;

            fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
                Poll::Ready(Ok(()))
            }

            fn call(&mut self, request: http::Request<Body>) -> HttpReply {
                let limits = self.limits;
                $route(Arc::clone(&self.service), Call { request, limits })
            }
        }
    };
}
pub(crate) use server;
