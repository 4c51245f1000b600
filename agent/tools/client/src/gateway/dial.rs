//! Opens a connection to the server of a URL: through the proxy of the environment if there is one, and with TLS.

use std::{io, sync::Arc};

use bytes::Bytes;
use http_body_util::Empty;
use hyper::{
    Request, Response, StatusCode,
    body::Incoming,
    client::conn::http1,
    header::{HOST, PROXY_AUTHORIZATION},
};
use hyper_util::{
    client::proxy::matcher::{Intercept, Matcher},
    rt::TokioIo,
};
use rustls::{CertificateError, ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tokio_socks::tcp::Socks5Stream;

use super::url::GatewayUrl;
use crate::failure::Failure;

const SOCKS_PORT: u16 = 1080;
const PROXY_FORMS: &str = "use one with http://, https:// or socks5://";

pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Why there is no connection. Another attempt may succeed, except after `Refused`.
#[derive(Debug, thiserror::Error)]
pub(super) enum DialError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error(transparent)]
    Request(#[from] hyper::http::Error),
    #[error("the proxy {0} of HTTPS_PROXY, HTTP_PROXY or ALL_PROXY failed")]
    Proxy(String, #[source] Box<Self>),
    #[error("it answered {0}")]
    Unavailable(StatusCode),
    #[error("{problem}")]
    Refused { problem: String, hint: &'static str },
}

impl DialError {
    pub(super) fn refused(problem: impl Into<String>, hint: &'static str) -> Self {
        Self::Refused {
            problem: problem.into(),
            hint,
        }
    }
}

/// Reading the system's authorities takes milliseconds, so `tls` is called only if it is needed.
pub(super) async fn dial(
    url: &GatewayUrl,
    tls: impl Fn() -> Result<ClientConfig, Failure>,
) -> Result<Box<dyn Stream>, DialError> {
    let Some(proxy) = url.proxy() else {
        return secure(Box::new(tcp(&url.host, url.port).await?), url, &tls).await;
    };

    let uri = url.to_string().parse().map_err(hyper::http::Error::from)?;
    let proxy = Matcher::builder()
        .all(proxy)
        .build_lossy()
        .intercept(&uri)
        .ok_or_else(|| {
            DialError::refused(
                "the proxy in HTTPS_PROXY, HTTP_PROXY or ALL_PROXY is no address",
                PROXY_FORMS,
            )
        })?;
    let stream = through(&proxy, url, &tls)
        .await
        .map_err(|error| match error {
            DialError::Refused { .. } => error,
            _ => DialError::Proxy(proxy.uri().to_string(), error.into()),
        })?;
    secure(stream, url, &tls).await
}

async fn tcp(host: &str, port: u16) -> io::Result<TcpStream> {
    let stream = TcpStream::connect((host, port)).await?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

async fn through(
    proxy: &Intercept,
    url: &GatewayUrl,
    tls: &impl Fn() -> Result<ClientConfig, Failure>,
) -> Result<Box<dyn Stream>, DialError> {
    if let Some("socks5" | "socks5h") = proxy.uri().scheme_str() {
        return through_socks(proxy, url).await;
    }
    let Some(address) = GatewayUrl::of_origin(proxy.uri()) else {
        let problem = format!("the proxy {} is not supported", proxy.uri());
        return Err(DialError::refused(problem, PROXY_FORMS));
    };

    let mut request = Request::connect(url.host_and_port()).header(HOST, url.host_and_port());
    if let Some(login) = proxy.basic_auth() {
        request = request.header(PROXY_AUTHORIZATION, login);
    }
    let stream = secure(
        Box::new(tcp(&address.host, address.port).await?),
        &address,
        tls,
    )
    .await?;
    let answer = exchange(stream, request).await?;

    let hint = match answer.status() {
        status if status.is_success() => {
            return Ok(Box::new(TokioIo::new(hyper::upgrade::on(answer).await?)));
        }
        status if status.is_server_error() => return Err(DialError::Unavailable(status)),
        StatusCode::PROXY_AUTHENTICATION_REQUIRED => {
            "write your login into HTTPS_PROXY, as in http://USER:PASSWORD@HOST:PORT, with %40 for an @ in it"
        }
        _ => {
            "allow CONNECT to the gateway's host and port in the proxy, or name the host in NO_PROXY"
        }
    };
    Err(DialError::refused(
        format!("the proxy {address} answered {}", answer.status()),
        hint,
    ))
}

async fn through_socks(proxy: &Intercept, url: &GatewayUrl) -> Result<Box<dyn Stream>, DialError> {
    let host = proxy
        .uri()
        .host()
        .unwrap_or_default()
        .trim_matches(['[', ']']);
    let stream = tcp(host, proxy.uri().port_u16().unwrap_or(SOCKS_PORT)).await?;

    let target = (url.host.as_str(), url.port);
    let connected = match proxy.raw_auth() {
        Some((user, password)) => {
            Socks5Stream::connect_with_password_and_socket(stream, target, user, password).await
        }
        None => Socks5Stream::connect_with_socket(stream, target).await,
    };
    Ok(Box::new(connected.map_err(io::Error::other)?))
}

/// Adds TLS if `url` asks for it.
async fn secure(
    stream: Box<dyn Stream>,
    url: &GatewayUrl,
    tls: &impl Fn() -> Result<ClientConfig, Failure>,
) -> Result<Box<dyn Stream>, DialError> {
    if !url.has_tls {
        return Ok(stream);
    }

    let mut config = tls().map_err(|failure| DialError::refused(failure.message(), ""))?;
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    let name = ServerName::try_from(url.host.clone()).map_err(io::Error::other)?;
    match TlsConnector::from(Arc::new(config))
        .connect(name, stream)
        .await
    {
        Ok(stream) => Ok(Box::new(stream)),
        Err(error) => Err(explain_tls(error)),
    }
}

fn explain_tls(error: io::Error) -> DialError {
    let Some(cause) = error
        .get_ref()
        .and_then(|cause| cause.downcast_ref::<rustls::Error>())
    else {
        return error.into();
    };
    let hint = match cause {
        rustls::Error::InvalidCertificate(
            CertificateError::UnknownIssuer | CertificateError::BadSignature,
        ) => {
            "name a private certificate authority with `fpagent login --ca FILE`, or in FORKYPIG_CA"
        }
        rustls::Error::InvalidCertificate(_) => {
            "the server needs a current certificate for this name, which is not that of an authority (CA:FALSE)"
        }
        rustls::Error::InvalidMessage(_) => "if the port has no TLS, write http://",
        _ => "the server must offer TLS 1.2 or 1.3, with HTTP/1.1",
    };
    DialError::refused(format!("TLS failed: {cause}"), hint)
}

/// Sends a request of HTTP/1.1 without a body. The answer can take the connection over.
pub(super) async fn exchange(
    stream: Box<dyn Stream>,
    request: hyper::http::request::Builder,
) -> Result<Response<Incoming>, DialError> {
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // Ends at the upgrade, or when the sender and the answer are dropped.
    tokio::spawn(connection.with_upgrades());
    Ok(sender
        .send_request(request.body(Empty::<Bytes>::new())?)
        .await?)
}
