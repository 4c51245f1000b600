//! Asks the name servers of the host.

use std::{
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use ring::rand::{SystemRandom, generate};
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, Question, RCODE, TYPE, header_buffer, rdata::RData,
};
use tokio::{
    io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    net::{TcpStream, UdpSocket},
    time::timeout,
};

/// How long a name server may take before the next one is asked. Guests ask again after five seconds.
const NEXT_AFTER: Duration = Duration::from_secs(2);
/// How long the last name server may take.
const TIMEOUT: Duration = Duration::from_secs(10);
/// The largest answer over UDP that clients commonly offer to take (RFC 6891).
const MAX_UDP: usize = 4096;

/// What resolv.conf(5) says.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostConfig {
    pub name_servers: Vec<SocketAddr>,
    pub search: Vec<String>,
}

impl HostConfig {
    /// Skips lines that it cannot read, and assumes a local name server if there is none, as the C library does.
    pub fn parse(text: &[u8]) -> Self {
        let (config, _skipped) = resolv_conf::Config::parse_with_errors(text);
        let servers = config.get_nameservers_or_local();
        Self {
            name_servers: servers
                .into_iter()
                .map(|server| (IpAddr::from(server), 53).into())
                .collect(),
            search: config
                .get_last_search_or_domain()
                .filter_map(|name| domain::egress::host_name(name))
                .collect(),
        }
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    Tcp,
}

#[derive(Debug, Default)]
pub(crate) struct Resolver {
    servers: Vec<SocketAddr>,
}

impl Resolver {
    pub fn new(servers: Vec<SocketAddr>) -> Self {
        Self { servers }
    }

    /// Sends a query to one server after the other, until one has an answer. Each query begins with the first server,
    /// as in the C library: later servers often lack a company's own names.
    pub async fn exchange(&self, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let mut outcome = Err(io::Error::other("the host has no name server"));
        for (turn, server) in self.servers.iter().enumerate() {
            let limit = if turn + 1 == self.servers.len() {
                TIMEOUT
            } else {
                NEXT_AFTER
            };
            outcome = timeout(limit, ask(*server, query, transport))
                .await
                .unwrap_or_else(|elapsed| Err(elapsed.into()));

            if outcome.as_deref().is_ok_and(is_final) {
                break;
            }
        }
        outcome
    }

    pub async fn lookup(&self, name: &str) -> io::Result<Vec<Ipv4Addr>> {
        let id =
            generate(&SystemRandom::new()).map_err(|_| io::Error::other("no random numbers"))?;
        let mut query = Packet::new_query(u16::from_ne_bytes(id.expose()));
        query.set_flags(PacketFlag::RECURSION_DESIRED);
        query.questions.push(Question::new(
            Name::new_unchecked(name),
            TYPE::A.into(),
            CLASS::IN.into(),
            false,
        ));
        let query = query.build_bytes_vec().map_err(io::Error::other)?;
        let mut answer = self.exchange(&query, Transport::Udp).await?;
        if header_buffer::has_flags(&answer, PacketFlag::TRUNCATION).is_ok_and(|is_cut| is_cut) {
            answer = self.exchange(&query, Transport::Tcp).await?;
        }
        Ok(addresses(&answer))
    }
}

/// False if another server may have a better answer.
fn is_final(answer: &[u8]) -> bool {
    let failures = [RCODE::ServerFailure, RCODE::NotImplemented, RCODE::Refused];
    header_buffer::rcode(answer).is_ok_and(|code| !failures.contains(&code))
}

/// The IPv4 addresses in an answer.
pub fn addresses(answer: &[u8]) -> Vec<Ipv4Addr> {
    let records = Packet::parse(answer)
        .map(|packet| packet.answers)
        .unwrap_or_default();
    records
        .iter()
        .filter_map(|record| match &record.rdata {
            RData::A(record) => Some(record.address.into()),
            _ => None,
        })
        .collect()
}

async fn ask(server: SocketAddr, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
    if transport == Transport::Tcp {
        let mut stream = TcpStream::connect(server).await?;
        write_message(&mut stream, query).await?;
        return read_message(&mut stream).await;
    }
    let any: IpAddr = if server.is_ipv4() {
        Ipv4Addr::UNSPECIFIED.into()
    } else {
        Ipv6Addr::UNSPECIFIED.into()
    };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(query).await?;
    let mut answer = vec![0; MAX_UDP];
    loop {
        let length = socket.recv(&mut answer).await?;
        if header_buffer::id(&answer[..length]).ok() == header_buffer::id(query).ok() {
            answer.truncate(length);
            return Ok(answer);
        }
    }
}

/// Reads a message of DNS over TCP.
pub(crate) async fn read_message(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut message = vec![0; from.read_u16().await?.into()];
    from.read_exact(&mut message).await?;
    Ok(message)
}

pub(crate) async fn write_message(
    to: &mut (impl AsyncWrite + Unpin),
    message: &[u8],
) -> io::Result<()> {
    let length = u16::try_from(message.len()).map_err(io::Error::other)?;
    to.write_all(&[&length.to_be_bytes(), message].concat())
        .await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_hosts_configuration_is_read_as_editors_save_it() {
        let clean = "nameserver 192.0.2.1\nnameserver 2001:db8::1\nsearch a.example B.example.\n";
        let expected = HostConfig {
            name_servers: vec![
                "192.0.2.1:53".parse().unwrap(),
                "[2001:db8::1]:53".parse().unwrap(),
            ],
            search: vec!["a.example".into(), "b.example".into()],
        };
        let others = [
            clean.replace('\n', "\r\n"),
            format!("# x\n\nwhat is this\n{clean}"),
        ];
        for text in others.iter().map(String::as_str).chain([clean]) {
            assert_eq!(HostConfig::parse(text.as_bytes()), expected, "{text:?}");
        }
        assert!(HostConfig::parse(b"").name_servers[0].ip().is_loopback());
    }

    /// Starts a name server that answers one query with each of `codes`.
    async fn answering(codes: &'static [RCODE]) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            for code in codes {
                let (_, client) = socket.recv_from(&mut [0; 512]).await.unwrap();
                let mut reply = Packet::new_reply(1);
                *reply.rcode_mut() = *code;
                socket
                    .send_to(&reply.build_bytes_vec().unwrap(), client)
                    .await
                    .unwrap();
            }
        });
        address
    }

    #[tokio::test]
    async fn the_first_server_stays_first_after_a_failure() {
        let internal = answering(&[RCODE::ServerFailure, RCODE::NoError]).await;
        let fallback = answering(&[RCODE::NameError; 2]).await;
        let resolver = Resolver::new(vec![internal, fallback]);
        let query = Packet::new_query(1).build_bytes_vec().unwrap();

        for expected in [RCODE::NameError, RCODE::NoError] {
            let answer = resolver.exchange(&query, Transport::Udp).await.unwrap();
            assert_eq!(header_buffer::rcode(&answer).unwrap(), expected);
        }
    }
}
