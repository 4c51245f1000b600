//! Opens TCP connections to servers: directly, or through the HTTP or SOCKS proxy of the node.

use std::{io, str::FromStr, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use hyper::Uri;
use percent_encoding::percent_decode_str;
use serde::{Deserialize, Serialize};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::TcpStream,
    time::timeout,
};
use tokio_socks::tcp::Socks5Stream;

/// QEMU gives up after this time, too.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(75);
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
            .filter(|it| it.port().is_some())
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
pub(crate) async fn connect(
    proxy: Option<&UpstreamProxy>,
    to: std::net::SocketAddrV4,
    name: Option<&str>,
) -> io::Result<TcpStream> {
    let connecting = async {
        let Some(proxy) = proxy else {
            return TcpStream::connect(to).await;
        };
        let target = name.map_or_else(|| to.to_string(), |name| format!("{name}:{}", to.port()));
        let tunnel = proxy.tunnel(target).await;
        tunnel.map_err(|error| io::Error::other(format!("upstream proxy: {error}")))
    };
    let stream = timeout(CONNECT_TIMEOUT, connecting).await??;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl UpstreamProxy {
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
            .login
            .as_ref()
            .map_or_else(String::new, |(user, password)| {
                format!(
                    "Proxy-Authorization: Basic {}\r\n",
                    STANDARD.encode(format!("{user}:{password}"))
                )
            });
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
}
