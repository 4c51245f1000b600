//! Connects to the HTTP gateway of an agent, which passes gRPC calls on with the rights of an API key.
//!
//! Few proxies carry gRPC as they are set up: they speak HTTP/1.1 to their servers, drop trailers, buffer bodies, and end
//! streams that are silent for a minute. Nearly all carry WebSockets. So the client opens one WebSocket, and runs its
//! HTTP/2 connection inside:
//!
//! ```text
//! gRPC ─ HTTP/2 ─ WebSocket ─ TLS ─ [CONNECT through HTTPS_PROXY] ─ TCP ──▶ [reverse proxy] ──▶ gateway
//! ```
//!
//! The pings of HTTP/2 then pass through all proxies, and keep an idle `ssh` open.

mod dial;
mod handshake;
mod proxy;
mod url;
pub mod websocket;

use std::{io, sync::Arc, time::Duration};

use credentials::connect::{ConnectError, WINDOWS, endpoint};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, pki_types::CertificateDer};
use tokio::time::timeout;
use tonic::{
    Request, Status,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::Channel,
};

use self::dial::DialError;
pub use self::url::{GatewayUrl, NotAUrl};
use crate::failure::{Failure, chain};

/// Time limit for name resolution, connection and all handshakes together. A gateway may be far away.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(15);
/// Less than the minute after which most proxies close a silent connection.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
/// On a slow link, a ping waits behind an upload.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(60);

/// A gateway, and what is needed to call it.
#[derive(Clone)]
pub struct Gateway {
    pub url: GatewayUrl,
    pub key: String,
    /// Certificate authorities that are trusted beside the system's.
    pub authorities: Vec<CertificateDer<'static>>,
}

impl Gateway {
    /// Trusts [`Self::authorities`] and the system's, which `SSL_CERT_FILE` replaces.
    pub fn tls(&self) -> Result<ClientConfig, Failure> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(self.authorities.iter().cloned());
        roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

        let builder = ClientConfig::builder_with_provider(credentials::tls::provider())
            .with_safe_default_protocol_versions()
            .map_err(|error| Failure::refused(error, ""))?;
        Ok(builder.with_root_certificates(roots).with_no_client_auth())
    }

    /// Returns a connection that is opened on first use, and again after it was lost.
    pub(crate) fn connection(&self) -> Result<Connection, Failure> {
        let bearer = format!("Bearer {}", self.key.trim()).parse::<AsciiMetadataValue>();
        let mut bearer =
            bearer.map_err(|_| Failure::usage("the API key has invalid characters", ""))?;
        bearer.set_sensitive(true);

        let gateway = Arc::new(self.clone());
        let connector = tower::service_fn(move |_| Arc::clone(&gateway).connect());
        let channel = endpoint(WINDOWS)
            .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
            .keep_alive_timeout(KEEPALIVE_TIMEOUT)
            .connect_with_connector_lazy(connector);
        Ok(InterceptedService::new(
            channel,
            Authorization(Some(bearer)),
        ))
    }

    async fn connect(self: Arc<Self>) -> Result<TokioIo<websocket::ByteStream>, ConnectError> {
        let connecting = async {
            let stream = dial::dial(&self.url, || self.tls()).await?;
            handshake::open_websocket(stream, &self.url, self.key.trim()).await
        };
        let connected = timeout(CONNECT_TIMEOUT, connecting).await;
        let connected =
            connected.unwrap_or_else(|_| Err(io::Error::from(io::ErrorKind::TimedOut).into()));

        connected.map(TokioIo::new).map_err(|error| {
            let target = self.url.to_string();
            match error {
                DialError::Refused { problem, hint } => ConnectError::GatewayRefused {
                    target,
                    problem,
                    hint,
                },
                passing => ConnectError::Gateway {
                    target,
                    source: Arc::new(io::Error::other(chain(&passing))),
                },
            }
        })
    }
}

/// A channel to an agent, or one to a gateway with its key.
pub(crate) type Connection = InterceptedService<Channel, Authorization>;

#[derive(Debug, Clone)]
pub(crate) struct Authorization(Option<AsciiMetadataValue>);

impl Interceptor for Authorization {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(value) = &self.0 {
            request
                .metadata_mut()
                .insert("authorization", value.clone());
        }
        Ok(request)
    }
}

/// For a channel that proves its identity by itself.
pub(crate) fn without_key(channel: Channel) -> Connection {
    InterceptedService::new(channel, Authorization(None))
}
