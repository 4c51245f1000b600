//! gRPC channels to agents, over TLS or the Unix socket. The Raft transport, the calls between nodes and the client use
//! them.

use std::{error::Error, io, path::PathBuf, sync::Arc, time::Duration};

use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncBufReadExt as _, BufReader},
    net::{TcpStream, UnixStream},
    time,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tonic::transport::{Channel, Endpoint};
use tower::service_fn;

/// Time limit for name resolution, connection and handshake together.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);
/// The server writes each frame with a system call of its own. HTTP/2's default is 16 KiB.
const MAX_FRAME_BYTES: u32 = 64 << 10;
/// Flow-control windows of normal calls. Chunks have 1 MiB, so several can be in transit.
pub const WINDOWS: Windows = Windows {
    stream: 4 << 20,
    connection: 16 << 20,
};

/// HTTP/2 flow-control windows: the amount of data that is sent before the receiver reads it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Windows {
    /// Limit for one call, bytes.
    pub stream: u32,
    /// Limit for all calls of a connection, bytes.
    pub connection: u32,
}

/// Windows for streaming calls that may stall for any time. The connection's window is large enough that a stalled call
/// does not block others.
pub const STREAMS: Windows = Windows {
    stream: 256 << 10,
    connection: 1 << 30,
};

/// An agent, and how to reach it.
#[derive(Debug, Clone)]
pub enum Target {
    /// An agent on the network.
    Tls {
        /// HOST:PORT.
        address: String,
        /// The server name that the agent's certificate must contain.
        server_name: String,
        /// The trusted authorities and the client's certificate.
        config: Arc<ClientConfig>,
    },
    /// The agent on this host, by the path of its Unix socket.
    Unix(PathBuf),
}

/// The reason why a connection to an agent failed.
#[derive(Debug, Clone, thiserror::Error)]
pub enum ConnectError {
    /// The connection failed.
    #[error("cannot connect to {target}")]
    Unreachable {
        /// The agent's address.
        target: String,
        #[source]
        source: Arc<io::Error>,
    },
    /// The agent did not answer in time.
    #[error("no answer from {target} within {} s", CONNECT_TIMEOUT.as_secs())]
    TimedOut {
        /// The agent's address.
        target: String,
    },
    /// The server's certificate is not the expected one.
    #[error("{target} does not prove that it belongs to the cluster")]
    Untrusted {
        /// The agent's address.
        target: String,
        /// What is wrong with the certificate.
        #[source]
        source: Arc<io::Error>,
    },
    /// The connection to an HTTP gateway failed.
    #[error("cannot connect to the gateway {target}")]
    Gateway {
        /// The gateway's URL.
        target: String,
        #[source]
        source: Arc<io::Error>,
    },
    /// The gateway, or a proxy on the way, will refuse another attempt too.
    #[error("cannot use the gateway {target}: {problem}")]
    GatewayRefused {
        /// The gateway's URL.
        target: String,
        problem: String,
        /// What to change.
        hint: &'static str,
    },
    /// The agent does not accept the client's certificate or token.
    #[error("{target} refuses this certificate or token")]
    Refused {
        /// The agent's address.
        target: String,
        /// The agent's TLS alert.
        #[source]
        source: Arc<io::Error>,
    },
}

impl ConnectError {
    /// Finds the connection error among the causes of another error, such as the `tonic::Status` of a lazy channel.
    pub fn within<'a>(error: &'a (dyn Error + 'static)) -> Option<&'a Self> {
        let mut next = Some(error);
        while let Some(error) = next {
            if let Some(found) = error.downcast_ref::<Self>() {
                return Some(found);
            }
            next = error.source();
        }
        None
    }

    /// Returns true if one side does not trust the other: then a retry is useless.
    pub fn is_about_trust(&self) -> bool {
        matches!(
            self,
            Self::Untrusted { .. } | Self::Refused { .. } | Self::GatewayRefused { .. }
        )
    }

    fn new(target: &str, source: io::Error) -> Self {
        let target = target.to_owned();
        let tls = source
            .get_ref()
            .and_then(|inner| inner.downcast_ref::<rustls::Error>());
        match tls {
            // The node has no quorum, and cannot tell whether the join token is valid.
            Some(rustls::Error::AlertReceived(rustls::AlertDescription::CertificateUnknown)) => {
                Self::Unreachable {
                    target,
                    source: Arc::new(source),
                }
            }
            Some(rustls::Error::AlertReceived(_)) => Self::Refused {
                target,
                source: Arc::new(source),
            },
            Some(_) => Self::Untrusted {
                target,
                source: Arc::new(source),
            },
            None => Self::Unreachable {
                target,
                source: Arc::new(source),
            },
        }
    }
}

/// Returns a channel that connects on first use, and reconnects after a lost connection. Clones are cheap.
///
/// Without a connection, calls fail with `UNAVAILABLE`; [`ConnectError::within`] returns the reason.
pub fn channel(target: Target) -> Channel {
    channel_with(target, WINDOWS)
}

/// Like [`channel`], with other flow-control windows.
pub fn channel_with(target: Target, windows: Windows) -> Channel {
    let endpoint = endpoint(windows);
    match target {
        Target::Tls {
            address,
            server_name,
            config,
        } => {
            let connector = service_fn(move |_| {
                let address = address.clone();
                let name = server_name.clone();
                let config = config.clone();
                async move { connect_tls(&address, &name, config).await.map(TokioIo::new) }
            });
            endpoint.connect_with_connector_lazy(connector)
        }
        Target::Unix(path) => {
            let connector = service_fn(move |_| {
                let path = path.clone();
                async move { connect_unix(path).await.map(TokioIo::new) }
            });
            endpoint.connect_with_connector_lazy(connector)
        }
    }
}

/// Checks that an agent can be reached: performs the handshake, then closes the connection.
pub async fn probe(target: &Target) -> Result<(), ConnectError> {
    match target {
        Target::Tls {
            address,
            server_name,
            config,
        } => connect_tls(address, server_name, config.clone())
            .await
            .map(drop),
        Target::Unix(path) => connect_unix(path.clone()).await.map(drop),
    }
}

/// The settings of all channels. Add a connector to get a channel.
pub fn endpoint(windows: Windows) -> Endpoint {
    // The connector knows the real address. This name only fills the `:authority` of requests.
    Endpoint::from_static("http://agent.forkypig")
        .http2_keep_alive_interval(KEEPALIVE_INTERVAL)
        .keep_alive_timeout(KEEPALIVE_TIMEOUT)
        .keep_alive_while_idle(true)
        .initial_stream_window_size(windows.stream)
        .initial_connection_window_size(windows.connection)
        .max_frame_size(MAX_FRAME_BYTES)
}

async fn connect_tls(
    address: &str,
    server_name: &str,
    config: Arc<ClientConfig>,
) -> Result<BufReader<TlsStream<TcpStream>>, ConnectError> {
    let connecting = async {
        let name = ServerName::try_from(server_name.to_owned()).map_err(io::Error::other)?;
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let mut stream = BufReader::new(TlsConnector::from(config).connect(name, stream).await?);
        // In TLS 1.3, the client finishes the handshake before the server has checked the client's certificate. Wait
        // for the server's first bytes, which show that the certificate is accepted (in HTTP/2 the server speaks
        // first), or for its alert.
        if stream.fill_buf().await?.is_empty() {
            return Err(io::Error::new(
                io::ErrorKind::UnexpectedEof,
                "it closed the connection",
            ));
        }
        Ok(stream)
    };
    match time::timeout(CONNECT_TIMEOUT, connecting).await {
        Ok(connected) => connected.map_err(|error| ConnectError::new(address, error)),
        Err(_) => Err(ConnectError::TimedOut {
            target: address.to_owned(),
        }),
    }
}

async fn connect_unix(path: PathBuf) -> Result<UnixStream, ConnectError> {
    UnixStream::connect(&path)
        .await
        .map_err(|error| ConnectError::new(&format!("unix://{}", path.display()), error))
}
