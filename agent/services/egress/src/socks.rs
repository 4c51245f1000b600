//! A SOCKS 5 server (RFC 1928 and 1929) that applies an egress policy. The agent runs it for the processes of builds,
//! which pull images and have no network of their own.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use domain::egress::{AddressClass, Policy, Rights, Scope, Verdict};
use hyper::Uri;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, copy_bidirectional},
    net::{TcpStream, lookup_host},
};

use crate::{
    control::Protocol,
    server_stream::ServerStream,
    target::Target,
    upstream::{self, UpstreamProxy},
};

const VERSION: u8 = 5;
const WITH_PASSWORD: u8 = 2;
const CONNECT: u8 = 1;
const IPV4: u8 = 1;
const NAME: u8 = 3;
const SUCCEEDED: u8 = 0;
const NOT_ALLOWED: u8 = 2;
const UNREACHABLE: u8 = 4;

/// What the processes of one owner may reach.
pub struct Access<'a> {
    pub owner: &'a str,
    pub limit: Option<Arc<Policy>>,
    /// URLs that the node's administrator has chosen. The limit does not apply to their servers.
    pub mirrors: &'a [String],
    pub proxy: Option<&'a UpstreamProxy>,
}

impl Access<'_> {
    fn rights(&self, host: &str, port: u16) -> Rights {
        let is_mirror = self.mirrors.iter().any(|url| is_server_of(url, host, port));
        Rights {
            policy: Policy::of(Scope::All).into(),
            limit: self.limit.clone().filter(|_| !is_mirror),
        }
    }
}

fn is_server_of(url: &str, host: &str, port: u16) -> bool {
    url.parse::<Uri>().is_ok_and(|url| {
        let default_port = if url.scheme_str() == Some("http") {
            80
        } else {
            443
        };
        url.host().is_some_and(|own| own.eq_ignore_ascii_case(host))
            && url.port_u16().unwrap_or(default_port) == port
    })
}

/// Carries one connection. An error says why it was not made.
pub async fn serve(mut client: TcpStream, password: &str, access: &Access<'_>) -> io::Result<()> {
    let (host, port) = read_request(&mut client, password).await?;
    let server = connect(&host, port, access).await;
    let status = match &server {
        Ok(_) => SUCCEEDED,
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => NOT_ALLOWED,
        Err(_) => UNREACHABLE,
    };
    client
        .write_all(&[VERSION, status, 0, IPV4, 0, 0, 0, 0, 0, 0])
        .await?;
    let mut server = server.map_err(|error| io::Error::other(format!("{host}:{port}: {error}")))?;
    let _client_notices = copy_bidirectional(&mut client, &mut server).await;
    Ok(())
}

async fn read_request(client: &mut TcpStream, password: &str) -> io::Result<(String, u16)> {
    let _version = client.read_u8().await?;
    let _methods = read_field(client).await?;
    client.write_all(&[VERSION, WITH_PASSWORD]).await?;

    let version = client.read_u8().await?;
    let _user = read_field(client).await?;
    if read_field(client).await? != password {
        return Err(io::Error::other("the password of the proxy is wrong"));
    }
    client.write_all(&[version, SUCCEEDED]).await?;

    let host = match client.read_u32().await?.to_be_bytes() {
        [VERSION, CONNECT, _, IPV4] => Ipv4Addr::from(client.read_u32().await?).to_string(),
        [VERSION, CONNECT, _, NAME] => read_field(client)
            .await?
            .trim_end_matches('.')
            .to_ascii_lowercase(),
        _ => {
            return Err(io::Error::other(
                "builds can only connect with TCP over IPv4",
            ));
        }
    };
    if !host
        .bytes()
        .all(|byte| byte.is_ascii_alphanumeric() || b"._-".contains(&byte))
    {
        return Err(io::Error::other(format!(
            "{host:?} is neither a host name nor an IPv4 address"
        )));
    }
    Ok((host, client.read_u16().await?))
}

/// Reads a length, and a text of this length.
async fn read_field(client: &mut TcpStream) -> io::Result<String> {
    let mut bytes = vec![0; client.read_u8().await?.into()];
    client.read_exact(&mut bytes).await?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Connects to the first address of `host` that is allowed and answers.
async fn connect(host: &str, port: u16, access: &Access<'_>) -> io::Result<ServerStream> {
    let rights = access.rights(host, port);
    let name = Some(host).filter(|host| host.parse::<Ipv4Addr>().is_err() && *host != "localhost");
    if let Some(name) = name {
        require(rights.judge_name(name), || {
            rights.remedy_for_name(access.owner, name)
        })?;
    }
    let mut last = io::Error::other("the host has no IPv4 address");
    for address in lookup_host((host, port)).await? {
        let SocketAddr::V4(address) = address else {
            continue;
        };
        let target = Target::new(Protocol::Tcp, address);
        let attempt = async {
            let to = target.named(name);
            // Not even a limit opens metadata services to a node's own requests.
            let remedy = || match to.class {
                AddressClass::Metadata => String::new(),
                _ => rights.remedy(access.owner, &to),
            };
            require(rights.judge(&to), remedy)?;
            let proxy = if target.class == AddressClass::Public {
                access.proxy
            } else {
                None
            };
            upstream::connect(proxy, target.socket, name).await
        };
        match attempt.await {
            Ok(server) => return Ok(server),
            Err(error) => last = error,
        }
    }
    Err(last)
}

fn require(verdict: Verdict, remedy: impl FnOnce() -> String) -> io::Result<()> {
    if verdict.is_allowed {
        return Ok(());
    }
    Err(io::Error::new(
        io::ErrorKind::PermissionDenied,
        format!("refused ({}){}", verdict.rule, remedy()),
    ))
}
