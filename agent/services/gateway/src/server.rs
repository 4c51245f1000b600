//! Accepts connections. The gateway has threads of its own, so that its load delays neither Raft nor captures.

use std::{convert::Infallible, io, net::SocketAddr, pin::pin, sync::Arc, time::Duration};

use client::gateway::websocket;
use futures::future::BoxFuture;
use http_body_util::BodyExt as _;
use hyper::{Request, body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use rustix::{
    net::sockopt,
    process::{Resource, getrlimit},
};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpSocket, TcpStream},
    runtime::{Builder, Runtime},
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_tungstenite::tungstenite::protocol::Role;
use tokio_util::sync::CancellationToken;

use crate::{
    agent::Agent,
    connect::nested::Nested,
    draining::Draining,
    limits,
    options::{Options, StartError},
    route::Gateway,
    tls,
};

/// Number of connections that wait in the kernel.
const BACKLOG: u32 = 4096;
/// Pause after a failed `accept`, which mostly lacks a file descriptor.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// A running gateway. Dropping it ends all connections.
#[derive(Debug)]
pub struct Running(Option<Runtime>);

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(threads) = self.0.take() {
            threads.shutdown_background();
        }
    }
}

/// Starts the gateway if the options ask for it. It accepts connections until `stop`.
///
/// # Errors
/// The options, the certificate or the address cannot be used.
pub fn start(
    options: &Options,
    agent: impl Agent,
    stop: CancellationToken,
) -> Result<Option<Running>, StartError> {
    options.check()?;
    let Some(address) = options.http else {
        return Ok(None);
    };

    let threads = Builder::new_multi_thread()
        .thread_name("http")
        .enable_all()
        .build()
        .map_err(StartError::Threads)?;
    let handle = threads.handle().clone();
    let running = Running(Some(threads));
    let _inside = handle.enter();

    let agent = Arc::new(agent);
    let notified = Arc::clone(&agent);
    let files = options.http_cert.as_ref().zip(options.http_key.as_ref());
    let tls = files
        .map(|(certificate, key)| {
            tls::follow(certificate, key, move |end| notified.note_certificate(end))
        })
        .transpose()?;
    let listener = listen(address).map_err(|error| StartError::Listen(address, error))?;
    let gateway = Arc::new(Gateway::new(options, agent)?);

    tracing::info!(%address, tls = tls.is_some(), "serving HTTP");
    tokio::spawn(Arc::clone(&gateway).tidy());
    tokio::spawn(stop.run_until_cancelled_owned(accept(listener, tls, gateway)));
    Ok(Some(running))
}

fn listen(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() {
        TcpSocket::new_v4()?
    } else {
        TcpSocket::new_v6()?
    };
    socket.set_reuseaddr(true)?;
    // Connections inherit these options.
    socket.set_nodelay(true)?;
    socket.set_keepalive(true)?;
    sockopt::set_tcp_keepidle(&socket, limits::KEEPALIVE)?;
    sockopt::set_tcp_user_timeout(&socket, limits::STALL.as_millis() as u32)?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

async fn accept(
    listener: TcpListener,
    tls: Option<watch::Receiver<TlsAcceptor>>,
    gateway: Arc<Gateway>,
) {
    // The agent needs the other descriptors for its VMs.
    let files = getrlimit(Resource::Nofile)
        .current
        .map_or(u64::MAX, |files| files / 3 * 2);
    let places = Arc::new(Semaphore::new(limits::CONNECTIONS.min(files) as usize));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        match listener.accept().await {
            Ok((stream, from)) => {
                let client = Client {
                    gateway: Arc::clone(&gateway),
                    from,
                    place: Arc::new(place),
                    is_nested: false,
                };
                tokio::spawn(client.open(stream, tls.as_ref().map(|tls| tls.borrow().clone())));
            }
            Err(error) => {
                tracing::warn!(%error, "cannot accept an HTTP connection");
                sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// The other end of a connection.
#[derive(Clone)]
struct Client {
    gateway: Arc<Gateway>,
    from: SocketAddr,
    place: Arc<OwnedSemaphorePermit>,
    /// True inside a WebSocket, where there is no further one. Each level would deepen the stack.
    is_nested: bool,
}

impl Client {
    async fn open(self, stream: TcpStream, tls: Option<TlsAcceptor>) {
        let Some(tls) = tls else {
            return Box::pin(self.serve(stream)).await;
        };
        match timeout(limits::READ_TIMEOUT, tls.accept(stream))
            .await
            .unwrap_or_else(|late| Err(late.into()))
        {
            Ok(stream) => Box::pin(self.serve(stream)).await,
            Err(error) => {
                tracing::debug!(from = %self.from, %error, "a TLS handshake of the gateway failed")
            }
        }
    }

    /// Serves the connection inside a WebSocket, which outlives the task of the one around it.
    fn serve_nested(self, Nested(upgrade): Nested) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            if !self.is_nested
                && let Ok(upgraded) = upgrade.await
            {
                let stream = websocket::bytes(upgraded, Role::Server).await;
                Self {
                    is_nested: true,
                    ..self
                }
                .serve(stream)
                .await;
            }
        })
    }

    async fn serve(self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static) {
        let requests = watch::Sender::new(0);
        let count = requests.subscribe();
        let from = self.from;
        let service = service_fn(move |request: Request<Incoming>| {
            let mut request = request.map(Draining::from);
            let client = self.clone();
            let open = Open::new(&requests);
            // A WebSocket outlives this task, and still counts as a connection.
            request.extensions_mut().insert(Arc::clone(&self.place));
            async move {
                let mut answer = Box::pin(client.gateway.answer(from, request)).await;
                if let Some(nested) = answer.extensions_mut().remove() {
                    tokio::spawn(client.serve_nested(nested));
                }
                Ok::<_, Infallible>(answer.map(|body| {
                    body.map_err(move |error| {
                        // The stream owns this closure, and so keeps `open` alive.
                        let _guard = &open;
                        error
                    })
                }))
            }
        });

        let mut server = auto::Builder::new(TokioExecutor::new());
        server.http1().max_buf_size(2 * limits::HEADERS as usize);
        // With a smaller connection window, a few stalled uploads would stop all other requests of their client.
        server
            .http2()
            .max_header_list_size(2 * limits::HEADERS)
            .max_concurrent_streams(limits::STREAMS)
            .initial_stream_window_size(3 << 20)
            .initial_connection_window_size(96 << 20);

        let mut connection =
            pin!(server.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let served = tokio::select! {
            served = &mut connection => served,
            () = idle(count.clone(), limits::IDLE) => {
                // In HTTP/2 this tells the client, and a request that is on its way still gets its answer.
                connection.as_mut().graceful_shutdown();
                tokio::select! {
                    served = connection => served,
                    () = idle(count, limits::READ_TIMEOUT) => Ok(()),
                }
            }
        };
        if let Err(error) = served {
            tracing::debug!(%from, %error, "an HTTP connection ended");
        }
    }
}

/// Counts a request until its answer is sent.
struct Open(watch::Sender<u32>);

impl Open {
    fn new(count: &watch::Sender<u32>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count.clone())
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// Returns when no request has been open for `time`.
async fn idle(mut count: watch::Receiver<u32>, time: Duration) {
    while count.wait_for(|count| *count == 0).await.is_ok() {
        if !matches!(timeout(time, count.changed()).await, Ok(Ok(()))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_connection_without_requests_is_idle() {
        let count = watch::Sender::new(0);
        let open = Open::new(&count);
        let mut idle = Box::pin(idle(count.subscribe(), limits::IDLE));
        assert!(timeout(limits::IDLE * 10, &mut idle).await.is_err());
        drop(open);
        assert!(timeout(limits::IDLE / 2, &mut idle).await.is_err());
        assert!(timeout(limits::IDLE, &mut idle).await.is_ok());
    }
}
