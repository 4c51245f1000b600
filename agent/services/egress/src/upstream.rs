//! Opens TCP connections to servers: directly, or through the HTTP or SOCKS proxy of the node.

use std::{io, net::SocketAddrV4, str::FromStr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::{Request, Uri, header::PROXY_AUTHORIZATION};
use os::sys::loopback::connect_for_guest;
use percent_encoding::percent_decode_str;
use rustix::net::sockopt;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_socks::tcp::Socks5Stream;

use crate::server_stream::ServerStream;

/// A guest that waits longer repeats its SYN, which begins a new attempt.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(75);
/// Interval of the probes on a silent connection. Gateways with NAT forget one after four minutes or more, and the
/// guest's own probes end in the proxy.
const KEEPALIVE: Duration = Duration::from_secs(60);
/// Maximum length of an HTTP proxy's answer to `CONNECT`.
const MAX_ANSWER: usize = 8 << 10;

/// A proxy between a node and the internet.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpstreamProxy {
    is_socks: bool,
    /// `HOST:PORT`.
    address: String,
    /// User and password.
    login: Option<(String, String)>,
}

impl std::fmt::Debug for UpstreamProxy {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("must be http://[USER:PASSWORD@]HOST:PORT or socks5://[USER:PASSWORD@]HOST:PORT")]
pub struct BadProxyUrl;

impl FromStr for UpstreamProxy {
    type Err = BadProxyUrl;

    fn from_str(text: &str) -> Result<Self, BadProxyUrl> {
        let url: Uri = text.parse().map_err(|_| BadProxyUrl)?;
        let is_socks = match url.scheme_str() {
            Some("http") => false,
            Some("socks5" | "socks5h") => true,
            _ => return Err(BadProxyUrl),
        };
        let authority = url
            .authority()
            .filter(|authority| authority.port().is_some())
            .ok_or(BadProxyUrl)?
            .as_str();
        let (login, address) = authority
            .rsplit_once('@')
            .map_or((None, authority), |(login, rest)| (Some(login), rest));
        let decode = |text| percent_decode_str(text).decode_utf8_lossy().into_owned();
        let login = login.map(|login| login.split_once(':').unwrap_or((login, "")));
        Ok(Self {
            is_socks,
            address: address.to_owned(),
            login: login.map(|(user, password)| (decode(user), decode(password))),
        })
    }
}

/// Connects to `to`. A proxy is given `name` instead of the address if there is one, because its own rules may need it.
/// The error is `PermissionDenied` if the rules of an HTTP proxy forbid the tunnel.
pub(crate) async fn connect(
    proxy: Option<&UpstreamProxy>,
    to: SocketAddrV4,
    name: Option<&str>,
) -> io::Result<ServerStream> {
    match proxy {
        None => establish(connect_for_guest(to)).await,
        Some(proxy) => establish(proxy.tunnel(authority(to, name)))
            .await
            .map_err(|error| of_proxy(&error)),
    }
}

async fn establish(
    connecting: impl Future<Output = io::Result<TcpStream>>,
) -> io::Result<ServerStream> {
    let stream = timeout(CONNECT_TIMEOUT, connecting).await??;
    stream.set_nodelay(true)?;
    sockopt::set_socket_keepalive(&stream, true)?;
    sockopt::set_tcp_keepidle(&stream, KEEPALIVE)?;
    sockopt::set_tcp_keepintvl(&stream, KEEPALIVE)?;
    ServerStream::new(stream)
}

fn authority(to: SocketAddrV4, name: Option<&str>) -> String {
    name.map_or_else(|| to.to_string(), |name| format!("{name}:{}", to.port()))
}

fn of_proxy(error: &io::Error) -> io::Error {
    io::Error::new(error.kind(), format!("upstream proxy: {error}"))
}

/// Addresses plain HTTP requests to an HTTP proxy, which fetches them from one server.
pub(crate) struct Forwarding {
    /// The server, as `HOST` or `HOST:PORT`.
    authority: String,
    authorization: Option<String>,
}

impl Forwarding {
    /// Replaces any host in the request's target, so that the guest cannot choose another server.
    pub fn address<B>(&self, request: &mut Request<B>) -> Result<(), hyper::http::Error> {
        let path = request
            .uri()
            .path_and_query()
            .map(|path| path.as_str())
            .filter(|path| path.starts_with('/'))
            .unwrap_or("/");
        *request.uri_mut() = format!("http://{}{path}", self.authority).parse()?;

        let headers = request.headers_mut();
        headers.remove(PROXY_AUTHORIZATION);
        if let Some(authorization) = &self.authorization {
            headers.insert(PROXY_AUTHORIZATION, authorization.parse()?);
        }
        Ok(())
    }
}

impl UpstreamProxy {
    pub(crate) fn speaks_http(&self) -> bool {
        !self.is_socks
    }

    /// Connects to an HTTP proxy itself, for plain requests to `to`.
    pub(crate) async fn forward(
        &self,
        to: SocketAddrV4,
        name: Option<&str>,
    ) -> io::Result<(ServerStream, Forwarding)> {
        let stream = establish(TcpStream::connect(&self.address))
            .await
            .map_err(|error| of_proxy(&error))?;
        let forwarding = Forwarding {
            authority: authority(to, name).trim_end_matches(":80").to_owned(),
            authorization: self.authorization(),
        };
        Ok((stream, forwarding))
    }

    fn authorization(&self) -> Option<String> {
        let (user, password) = self.login.as_ref()?;
        Some(format!(
            "Basic {}",
            STANDARD.encode(format!("{user}:{password}"))
        ))
    }

    async fn tunnel(&self, target: String) -> io::Result<TcpStream> {
        let stream = TcpStream::connect(&self.address).await?;
        if !self.is_socks {
            return self.http_tunnel(stream, &target).await;
        }
        let tunnel = match &self.login {
            Some((user, password)) => {
                Socks5Stream::connect_with_password_and_socket(stream, target, user, password).await
            }
            None => Socks5Stream::connect_with_socket(stream, target).await,
        };
        Ok(tunnel.map_err(io::Error::other)?.into_inner())
    }

    async fn http_tunnel(&self, mut stream: TcpStream, target: &str) -> io::Result<TcpStream> {
        let login = self
            .authorization()
            .map(|value| format!("Proxy-Authorization: {value}\r\n"))
            .unwrap_or_default();
        let request = format!("CONNECT {target} HTTP/1.1\r\nHost: {target}\r\n{login}\r\n");
        stream.write_all(request.as_bytes()).await?;
        // Byte by byte, because what follows the answer belongs to the guest.
        let mut answer = Vec::new();
        while !answer.ends_with(b"\r\n\r\n") && answer.len() < MAX_ANSWER {
            answer.push(stream.read_u8().await?);
        }
        let mut headers = [httparse::EMPTY_HEADER; 64];
        let mut response = httparse::Response::new(&mut headers);
        match (response.parse(&answer), response.code) {
            (Ok(httparse::Status::Complete(_)), Some(200..300)) => Ok(stream),
            (_, Some(403)) => Err(io::Error::new(
                io::ErrorKind::PermissionDenied,
                format!("status 403: its rules forbid a tunnel to {target}"),
            )),
            (_, Some(code)) => Err(io::Error::other(format!("status {code}"))),
            _ => Err(io::Error::other("the answer is not HTTP")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_has_a_port_and_its_password_is_not_printed() {
        let proxy: UpstreamProxy = "socks5://ann:p%40ss@proxy.example:1080".parse().unwrap();
        assert_eq!(proxy.login, Some(("ann".into(), "p@ss".into())));
        assert_eq!(format!("{proxy:?}"), "proxy.example:1080");
        for wrong in [
            "proxy.example:3128",
            "http://proxy.example",
            "https://proxy.example:443",
        ] {
            assert!(wrong.parse::<UpstreamProxy>().is_err(), "{wrong}");
        }
    }

    #[tokio::test]
    async fn silent_connections_are_kept_alive() {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string().parse().unwrap();

        let stream = connect(None, address, None).await.unwrap().socket;
        assert!(sockopt::socket_keepalive(&stream).unwrap());
        assert_eq!(sockopt::tcp_keepidle(&stream).unwrap(), KEEPALIVE);
    }

    #[test]
    fn a_forwarded_request_cannot_choose_its_server() {
        let forwarding = Forwarding {
            authority: "a.example".to_owned(),
            authorization: None,
        };
        for (target, path) in [
            ("/x?y", "/x?y"),
            ("http://b.example/x", "/x"),
            ("//b.example", "//b.example"),
            ("*", "/"),
        ] {
            let mut request = Request::get(target).body(()).unwrap();
            forwarding.address(&mut request).unwrap();
            assert_eq!(request.uri().to_string(), format!("http://a.example{path}"));
        }
    }
}
