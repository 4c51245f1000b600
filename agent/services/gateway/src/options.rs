//! The gateway's options of `fpagent run`.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr, ToSocketAddrs as _},
    num::NonZeroU32,
    path::PathBuf,
};

use crate::tls::TlsError;

/// The options of the HTTP gateway.
#[derive(Debug, Clone, clap::Args)]
pub struct Options {
    /// Start the HTTP gateway at this address: the web console, the API as JSON, E2B's API, and web addresses of ports.
    /// Any address but loopback needs --http-cert and --http-key.
    #[arg(long, value_name = "HOST:PORT", value_parser = address)]
    pub http: Option<SocketAddr>,
    /// The gateway's TLS certificate with its chain, as PEM. Reloaded when it changes.
    #[arg(long, value_name = "FILE")]
    pub http_cert: Option<PathBuf>,
    /// The private key of that certificate, as PEM.
    #[arg(long, value_name = "FILE")]
    pub http_key: Option<PathBuf>,
    /// Allow plain HTTP beyond loopback, where API keys cross the network unencrypted.
    #[arg(long, value_name = "BOOL", default_value_t, action = clap::ArgAction::Set)]
    pub http_insecure: bool,
    /// Allow plain HTTP beyond loopback, but only for requests to `localhost` or a loopback address. Those reach a container
    /// from its own host, through a published port.
    #[arg(long, value_name = "BOOL", default_value_t, action = clap::ArgAction::Set)]
    pub http_published: bool,
    /// The domain of web addresses: 8000-web.DOMAIN leads to port 8000 of the VM web.
    #[arg(long, value_name = "DOMAIN", default_value = "localhost", value_parser = domain)]
    pub http_domain: String,
    /// Number of API requests that each key may make in a second on this node.
    #[arg(long, value_name = "N", default_value = "1000")]
    pub http_rate: NonZeroU32,
}

/// Why the gateway cannot start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// Keys would cross the network in plain text.
    #[error("plain HTTP is allowed on loopback only, not on {0}: add --http-cert and --http-key")]
    Plain(SocketAddr),
    /// An option is missing.
    #[error("--http-cert and --http-key need each other, and --http")]
    Incomplete,
    /// The certificate cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// The address cannot be used.
    #[error("cannot listen on {0}: choose another address with --http")]
    Listen(SocketAddr, #[source] io::Error),
    /// The threads cannot be started.
    #[error("cannot start the threads of the HTTP gateway")]
    Threads(#[source] io::Error),
    /// The program is damaged.
    #[error("cannot read the description of the API")]
    Descriptors(#[from] prost_reflect::DescriptorError),
}

impl Options {
    /// The address of the gateway for browsers. A certificate for web addresses covers the names below the domain, but
    /// not always the domain itself.
    pub fn url(&self) -> Option<String> {
        let mut address = self.http?;
        if address.ip().is_unspecified() {
            address.set_ip(Ipv4Addr::LOCALHOST.into());
        }

        Some(match (&self.http_cert, &*self.http_domain) {
            (None, _) => format!("http://{address}"),
            (Some(_), "localhost") => format!("https://localhost:{}", address.port()),
            (Some(_), domain) => format!("https://console.{domain}:{}", address.port()),
        })
    }

    /// Whether only requests from this host may be answered, although others can connect.
    pub(crate) fn is_local_only(&self) -> bool {
        self.http_published && !self.http_insecure && self.http_cert.is_none()
    }

    /// Checks the options together. clap cannot do this, because some may come from the configuration file.
    ///
    /// # Errors
    /// TLS is needed, or configured only in part.
    pub fn check(&self) -> Result<(), StartError> {
        match (self.http, &self.http_cert, &self.http_key) {
            (Some(address), None, None)
                if !address.ip().is_loopback() && !self.http_insecure && !self.http_published =>
            {
                Err(StartError::Plain(address))
            }
            (_, None, None) | (Some(_), Some(_), Some(_)) => Ok(()),
            _ => Err(StartError::Incomplete),
        }
    }
}

fn address(text: &str) -> io::Result<SocketAddr> {
    let first = text.to_socket_addrs()?.min_by_key(SocketAddr::is_ipv6);
    first.ok_or_else(|| io::Error::other("the host has no address"))
}

fn domain(text: &str) -> io::Result<String> {
    let domain = text.to_ascii_lowercase();
    if !domain.split('.').all(domain::names::is_valid) {
        return Err(io::Error::other(
            "must be a name such as vms.example.com, without scheme, wildcard or port",
        ));
    }
    Ok(domain)
}
