//! Forwards the HTTP of one connection request by request. Each request must be for the host that the connection was
//! allowed for, because one address can serve many. Inside TLS, requests get the headers of the VM's policy.

use std::{
    convert::Infallible,
    error::Error as _,
    io,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use bytes::Bytes;
use futures::{FutureExt as _, future::BoxFuture};
use h2::Reason;
use http_body_util::{Either, Full};
use hyper::{
    Method, Request, Response, StatusCode,
    body::Incoming,
    client::conn::{http1, http2},
    header::{CONTENT_TYPE, HOST, HeaderName, HeaderValue, UPGRADE},
    service::service_fn,
};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use tokio::{
    io::{AsyncRead, AsyncWrite, copy_bidirectional},
    sync::Mutex,
};

use crate::{
    opening::{MAX_HEADERS, name_in},
    target::Target,
    upstream::Forwarding,
    vm::Vm,
};

/// Maximum size of each buffer of a connection or of a stream of HTTP/2, and so of the head of a message in HTTP/1.
const MAX_BUFFER: usize = 64 << 10;
/// Maximum number of concurrent requests in a connection of HTTP/2.
const MAX_STREAMS: u32 = 100;
/// The error of [`forward`] if the connection has ended instead of a response. Clients then may repeat their request.
pub const UNANSWERED: io::ErrorKind = io::ErrorKind::ConnectionAborted;

type Answer = Response<Either<Incoming, Full<Bytes>>>;
/// The status and the text with which the proxy answers a request itself.
type Refusal = (StatusCode, String);

pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}
impl<S: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for S {}

/// What a connection was allowed for.
pub struct Site {
    pub vm: Arc<Vm>,
    pub target: Target,
    /// `None` if the guest means the address itself.
    pub name: Option<String>,
    /// True if the server has proved its name in TLS. Only then it gets headers.
    pub is_verified: bool,
    /// Set if the other end is an upstream proxy, and not the server.
    pub forwarding: Option<Forwarding>,
}

enum Sender {
    One(Mutex<http1::SendRequest<Incoming>>),
    Two(http2::SendRequest<Incoming>),
}

struct Exchange {
    site: Site,
    sender: Sender,
    /// True from a request for WebSocket until the server declines it. The end of the server's HTTP is then not the end of the connection.
    is_upgrading: AtomicBool,
    /// Set when both sides have switched to WebSocket: copies its bytes.
    upgraded: parking_lot::Mutex<Option<BoxFuture<'static, io::Result<()>>>>,
}

/// Returns when either side has ended the connection.
pub async fn forward(
    site: Site,
    guest: impl Stream,
    server: impl Stream,
    is_http2: bool,
) -> io::Result<()> {
    let (sender, server_side) = handshake(server, is_http2)
        .await
        .map_err(io::Error::other)?;
    let exchange = Arc::new(Exchange {
        site,
        sender,
        is_upgrading: AtomicBool::new(false),
        upgraded: Default::default(),
    });

    let own = Arc::clone(&exchange);
    let service = service_fn(move |request| Arc::clone(&own).answer(request).boxed());
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder
        .http2()
        .max_concurrent_streams(MAX_STREAMS)
        .max_send_buf_size(MAX_BUFFER);
    builder
        .http1()
        .max_buf_size(MAX_BUFFER)
        .max_headers(MAX_HEADERS)
        .preserve_header_case(true)
        .half_close(true)
        .auto_date_header(false);
    let mut guest_side = pin!(builder.serve_connection_with_upgrades(TokioIo::new(guest), service));

    let served = tokio::select! {
        served = &mut guest_side => served,
        // A request that this concerns gets the error.
        _ended = server_side => {
            if !exchange.is_upgrading.load(Ordering::Relaxed) {
                guest_side.as_mut().graceful_shutdown();
            }
            guest_side.await
        }
    };
    served.map_err(|error| match error.source() {
        Some(cause) if cause.is::<h2::Error>() => UNANSWERED.into(),
        _ => io::Error::other(error),
    })?;

    let upgraded = exchange.upgraded.lock().take();
    match upgraded {
        Some(copying) => copying.await,
        None => Ok(()),
    }
}

/// Begins HTTP with a server. The returned future drives the connection.
async fn handshake(
    server: impl Stream,
    is_http2: bool,
) -> hyper::Result<(Sender, BoxFuture<'static, hyper::Result<()>>)> {
    let server = TokioIo::new(server);
    if is_http2 {
        let (sender, connection) = http2::Builder::new(TokioExecutor::new())
            .max_send_buf_size(MAX_BUFFER)
            .handshake(server)
            .await?;
        return Ok((Sender::Two(sender), connection.boxed()));
    }

    let (sender, connection) = http1::Builder::new()
        .max_buf_size(MAX_BUFFER)
        .max_headers(MAX_HEADERS)
        .allow_obsolete_multiline_headers_in_responses(true)
        .allow_spaces_after_header_name_in_responses(true)
        .ignore_invalid_headers_in_responses(true)
        .preserve_header_case(true)
        .handshake(server)
        .await?;
    Ok((
        Sender::One(Mutex::new(sender)),
        connection.with_upgrades().boxed(),
    ))
}

/// Clients repeat a request after `REFUSED_STREAM`, which promises that the server has not processed it.
fn reset_reason(error: &hyper::Error) -> Reason {
    let cause = error.source();
    match cause.and_then(|cause| cause.downcast_ref::<h2::Error>()) {
        Some(cause) if cause.is_go_away() && cause.is_remote() => Reason::REFUSED_STREAM,
        Some(cause) => cause.reason().unwrap_or(Reason::INTERNAL_ERROR),
        None if error.is_canceled() => Reason::REFUSED_STREAM,
        None => Reason::INTERNAL_ERROR,
    }
}

fn unusable_header(name: &str, problem: &str) -> Refusal {
    (
        StatusCode::BAD_GATEWAY,
        format!("the header {name} {problem}"),
    )
}

/// Answers the first request of a connection with an error, because there is no server for it.
pub async fn fail(guest: impl Stream, problem: String) -> io::Result<()> {
    let service = service_fn(|_| {
        std::future::ready(Ok::<_, Infallible>(refuse((
            StatusCode::BAD_GATEWAY,
            problem.clone(),
        ))))
    });
    let mut builder = hyper::server::conn::http1::Builder::new();
    let serving = builder
        .max_buf_size(MAX_BUFFER)
        .keep_alive(false)
        .serve_connection(TokioIo::new(guest), service);
    serving.await.map_err(io::Error::other)
}

fn refuse((status, text): Refusal) -> Answer {
    let mut answer = Response::new(Either::Right(
        format!("Forky Pig's egress proxy: {text}\n").into(),
    ));
    *answer.status_mut() = status;
    answer
        .headers_mut()
        .insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    answer
}

impl Exchange {
    /// An error ends the connection in HTTP/1, and resets the stream in HTTP/2.
    async fn answer(self: Arc<Self>, mut request: Request<Incoming>) -> Result<Answer, h2::Error> {
        if let Err(refusal) = self.site.prepare(&mut request) {
            let Site {
                vm, target, name, ..
            } = &self.site;
            vm.journal.add(
                target,
                name.as_deref(),
                domain::egress::Verdict::refuse(&refusal.1),
                None,
            );
            return Ok(refuse(refusal));
        }
        self.is_upgrading
            .store(request.headers().contains_key(UPGRADE), Ordering::Relaxed);
        let guest = hyper::upgrade::on(&mut request);
        let mut response = match self.send(request).await {
            Ok(response) => response,
            Err(error) if error.is_parse() => {
                return Ok(refuse((StatusCode::BAD_GATEWAY, error.to_string())));
            }
            Err(error) => return Err(reset_reason(&error).into()),
        };
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let server = hyper::upgrade::on(&mut response);
            let copying = async move {
                let (guest, server) = tokio::try_join!(guest, server).map_err(io::Error::other)?;
                copy_bidirectional(&mut TokioIo::new(guest), &mut TokioIo::new(server))
                    .await
                    .map(drop)
            };
            *self.upgraded.lock() = Some(copying.boxed());
        } else {
            self.is_upgrading.store(false, Ordering::Relaxed);
        }
        Ok(response.map(Either::Left))
    }

    async fn send(&self, request: Request<Incoming>) -> hyper::Result<Response<Incoming>> {
        match &self.sender {
            Sender::One(sender) => {
                let mut sender = sender.lock().await;
                sender.ready().await?;
                sender.send_request(request).await
            }
            Sender::Two(sender) => sender.clone().send_request(request).await,
        }
    }
}

impl Site {
    /// Checks a request, and sets its headers.
    fn prepare<B>(&self, request: &mut Request<B>) -> Result<(), Refusal> {
        let in_headers = request
            .headers()
            .get_all(HOST)
            .iter()
            .map(HeaderValue::as_bytes);
        let in_target = request
            .uri()
            .authority()
            .map(|authority| authority.as_str().as_bytes());
        let names: Vec<_> = in_headers.chain(in_target).map(name_in).collect();
        let lacks_name = names.is_empty() && self.name.is_some();
        if lacks_name || names.iter().any(|name| *name != self.name) {
            return Err((
                StatusCode::MISDIRECTED_REQUEST,
                "a request names another host than its connection".to_owned(),
            ));
        }
        // One would leave this check behind, the other returns the request with its secrets.
        if matches!(*request.method(), Method::CONNECT | Method::TRACE) {
            return Err((
                StatusCode::METHOD_NOT_ALLOWED,
                format!("{} is not forwarded", request.method()),
            ));
        }
        // After a switch to HTTP/2, requests could name other hosts.
        if request
            .headers()
            .get_all(UPGRADE)
            .iter()
            .any(|to| !to.as_bytes().eq_ignore_ascii_case(b"websocket"))
        {
            request.headers_mut().remove(UPGRADE);
        }

        if let Some(forwarding) = &self.forwarding {
            forwarding
                .address(request)
                .map_err(|error| (StatusCode::BAD_REQUEST, error.to_string()))?;
        }
        match &self.name {
            Some(name) if self.is_verified => self.inject_headers(name, request),
            _ => Ok(()),
        }
    }

    fn inject_headers<B>(&self, host: &str, request: &mut Request<B>) -> Result<(), Refusal> {
        let grant = self.vm.grant();
        for rule in grant.rights.headers(host, self.target.socket.port()) {
            let mut value = String::new();
            for (text, secret) in rule.pieces() {
                value.push_str(text);
                if let Some(name) = secret {
                    let Some(secret) = grant.secrets.get(name) else {
                        let problem = format!("needs the secret {name}, which does not exist");
                        return Err(unusable_header(&rule.name, &problem));
                    };
                    value.push_str(&secret.0);
                }
            }

            let header = HeaderName::try_from(&rule.name)
                .ok()
                .zip(HeaderValue::try_from(value).ok());
            let (name, mut value) =
                header.ok_or_else(|| unusable_header(&rule.name, "is not valid in HTTP"))?;
            // Keeps the value out of HTTP/2's compression, whose sizes could reveal it.
            value.set_sensitive(true);
            request.headers_mut().insert(name, value);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, DuplexStream, duplex};

    use super::*;
    use crate::control::Grant;

    async fn head(from: &mut DuplexStream) -> String {
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            head.push(from.read_u8().await.unwrap().into());
        }
        head
    }

    fn site() -> Site {
        Site {
            vm: Vm::new(0, Grant::default(), Arc::default()).into(),
            target: Target::DNS,
            name: Some("a.example".into()),
            forwarding: None,
            is_verified: false,
        }
    }

    #[tokio::test]
    async fn a_reset_stream_of_http2_keeps_its_reason() {
        const REASONS: [Reason; 2] = [Reason::REFUSED_STREAM, Reason::HTTP_1_1_REQUIRED];
        let (guest, inner) = duplex(4096);
        let (server, outer) = duplex(4096);
        tokio::spawn(forward(site(), inner, outer, true));
        tokio::spawn(async move {
            let mut server = h2::server::handshake(server).await.unwrap();
            for reason in REASONS {
                server.accept().await.unwrap().unwrap().1.send_reset(reason);
            }
            server.accept().await;
        });

        let (client, connection) = h2::client::handshake(guest).await.unwrap();
        tokio::spawn(connection);
        for reason in REASONS {
            let request = Request::get("https://a.example/").body(()).unwrap();
            let mut client = client.clone().ready().await.unwrap();
            let (response, _body) = client.send_request(request, true).unwrap();
            assert_eq!(response.await.unwrap_err().reason(), Some(reason));
        }
    }

    #[tokio::test]
    async fn a_switch_to_websocket_passes_unchanged() {
        const UPGRADE: &str = "Upgrade: websocket\r\nConnection: Upgrade\r\n\r\n";
        // The order in which the two sides are polled is random.
        for _ in 0..20 {
            let ((mut guest, inner), (mut server, outer)) = (duplex(4096), duplex(4096));
            tokio::spawn(forward(site(), inner, outer, false));
            let request = format!("GET / HTTP/1.1\r\nHost: a.example\r\n{UPGRADE}");
            guest.write_all(request.as_bytes()).await.unwrap();
            assert_eq!(head(&mut server).await, request);
            let answer = format!("HTTP/1.1 101 Switching Protocols\r\n{UPGRADE}");
            server.write_all(answer.as_bytes()).await.unwrap();
            assert_eq!(head(&mut guest).await, answer);
            guest.write_u8(7).await.unwrap();
            assert_eq!(server.read_u8().await.unwrap(), 7);
        }
    }
}
