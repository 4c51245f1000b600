//! Connects to the HTTP gateway of an agent, which passes gRPC calls on with the rights of an API key.

use std::{io, sync::Arc, time::Duration};

use credentials::connect::{ConnectError, WINDOWS, endpoint};
use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    time::timeout,
};
use tokio_rustls::TlsConnector;
use tonic::{
    Request, Status,
    metadata::AsciiMetadataValue,
    service::{Interceptor, interceptor::InterceptedService},
    transport::{Channel, Uri},
};

use crate::failure::Failure;

/// Time limit for name resolution, connection and handshake together. A gateway may be far away.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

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

trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// For a channel that proves its identity by itself.
pub(crate) fn without_key(channel: Channel) -> Connection {
    InterceptedService::new(channel, Authorization(None))
}

/// Returns a connection that is opened on first use.
pub(crate) fn connection(url: &str, key: &str) -> Result<Connection, Failure> {
    let invalid = || {
        Failure::usage(
            format!("{url:?} is not a gateway's address"),
            "write it as in https://vms.example.net",
        )
    };
    let uri: Uri = url.trim().parse().map_err(|_| invalid())?;
    let (tls, default_port) = match uri.scheme_str() {
        Some("https") => (Some(system_tls()?), 443),
        Some("http") => (None, 80),
        _ => return Err(invalid()),
    };
    let host = uri
        .host()
        .ok_or_else(invalid)?
        .trim_matches(['[', ']'])
        .to_owned();
    let port = uri.port_u16().unwrap_or(default_port);

    let bearer = format!("Bearer {}", key.trim()).parse::<AsciiMetadataValue>();
    let mut bearer =
        bearer.map_err(|_| Failure::usage("the API key has invalid characters", ""))?;
    bearer.set_sensitive(true);

    let target = uri.to_string();
    let connector = tower::service_fn(move |_| {
        let target = target.clone();
        let connecting = timeout(CONNECT_TIMEOUT, connect(host.clone(), port, tls.clone()));
        async move {
            let connected = connecting.await.unwrap_or_else(|late| Err(late.into()));
            connected
                .map(TokioIo::new)
                .map_err(|error| ConnectError::Gateway {
                    target,
                    source: Arc::new(error),
                })
        }
    });
    let channel = endpoint(WINDOWS)
        .origin(uri)
        .connect_with_connector_lazy(connector);
    Ok(InterceptedService::new(
        channel,
        Authorization(Some(bearer)),
    ))
}

async fn connect(
    host: String,
    port: u16,
    tls: Option<TlsConnector>,
) -> io::Result<Box<dyn Stream>> {
    let stream = TcpStream::connect((host.as_str(), port)).await?;
    stream.set_nodelay(true)?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };

    let stream = tls
        .connect(
            ServerName::try_from(host).map_err(io::Error::other)?,
            stream,
        )
        .await?;
    if stream.get_ref().1.alpn_protocol().is_none() {
        return Err(io::Error::other("the server does not offer HTTP/2"));
    }
    Ok(Box::new(stream))
}

/// Trusts the system's authorities, or those in `SSL_CERT_FILE`.
fn system_tls() -> Result<TlsConnector, Failure> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);

    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let builder = builder
        .with_safe_default_protocol_versions()
        .map_err(|error| Failure::refused(error, ""))?;
    let mut config = builder.with_root_certificates(roots).with_no_client_auth();
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config).into())
}
