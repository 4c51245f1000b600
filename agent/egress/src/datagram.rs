//! Serves one UDP or ping socket of a guest. Packets beyond the VM's rate wait in the buffers of the sockets, and are
//! lost when those are full.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, SocketAddrV4},
    time::Duration,
};

use domain::egress::{AddressClass, Verdict};
use futures::{StreamExt as _, stream::FuturesUnordered};
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::{
    net::{UdpSocket, UnixStream},
    time::sleep,
};

use crate::{
    control::Protocol,
    dns,
    proxy::{Config, Proxy},
    request::{self, Kind},
    resolver::Transport,
    target::{DNS, Target},
    vm::{Claim, Decision, Vm, too_many},
};

const MAX_PACKET: usize = request::HEADER + (64 << 10);
/// The headers of IP and UDP count towards the VM's rate, so that empty packets are limited too.
const PACKET_OVERHEAD: usize = 28;
/// Maximum number of open queries of a socket. Further ones are dropped.
const MAX_QUERIES: usize = 16;
/// Number of destinations of a socket whose verdicts are remembered.
const MAX_PEERS: usize = 256;
/// How long a socket is kept that has only asked for names. QEMU ends all others after some idle minutes.
const QUERIES_IDLE: Duration = Duration::from_secs(1);

pub async fn serve(proxy: &Proxy, vm: &Vm, guest: UnixStream) -> io::Result<()> {
    let config = proxy.config();
    let Some(_slot) = vm.sockets.take(config.max_connections) else {
        // The first packet is sent together with the connection.
        if let Some((_, to, _)) = try_receive(&guest)?.as_deref().and_then(request::parse) {
            vm.journal.add(
                &Target::new(Protocol::Udp, to),
                None,
                too_many(config.max_connections),
                None,
            );
        }
        return Ok(());
    };

    let mut flow = Flow {
        proxy,
        vm,
        guest: &guest,
        outside: None,
        peers: BTreeMap::new(),
    };
    let mut grants = vm.grant.subscribe();
    let mut queries = FuturesUnordered::new();

    loop {
        tokio::select! {
            biased;
            _ = grants.changed() => flow.peers.clear(),
            Some(answer) = queries.next() => {
                if let Some::<Vec<u8>>(answer) = answer {
                    vm.bandwidth.inbound.acquire(answer.len() + PACKET_OVERHEAD).await;
                    flow.deliver(&request::packet(Kind::Udp, DNS, &answer));
                }
            }
            ready = either_readable(&guest, flow.outside.as_ref()) => {
                ready?;
                flow.receive().await;
                let Some(packet) = try_receive(&guest)? else { continue };
                let request = request::parse(&packet);
                if let Some((_, _, payload)) = request {
                    vm.bandwidth.outbound.acquire(payload.len() + PACKET_OVERHEAD).await;
                }

                match request {
                    Some((Kind::Udp, DNS, _)) if queries.len() >= MAX_QUERIES => {}
                    Some((Kind::Udp, DNS, query)) => queries.push(resolve(vm, &config, query.to_vec())),
                    Some((kind @ (Kind::Udp | Kind::Ping), to, payload)) => flow.send(kind, to, payload).await,
                    // An empty read is the end of the socket.
                    _ => return Ok(()),
                }
            }
            () = sleep(QUERIES_IDLE), if queries.is_empty() && flow.outside.is_none() => return Ok(()),
        }
    }
}

async fn resolve(vm: &Vm, config: &Config, query: Vec<u8>) -> Option<Vec<u8>> {
    dns::answer(vm, config, &query, Transport::Udp).await
}

async fn either_readable(
    guest: &UnixStream,
    outside: Option<&(Kind, UdpSocket)>,
) -> io::Result<()> {
    // Waiting for readiness does not yield to other tasks by itself, and a guest can keep its socket readable.
    tokio::task::consume_budget().await;
    match outside {
        Some((_, outside)) => tokio::select! {
            ready = guest.readable() => ready,
            ready = outside.readable() => ready,
        },
        None => guest.readable().await,
    }
}

fn try_receive(guest: &UnixStream) -> io::Result<Option<Vec<u8>>> {
    let mut packet = Vec::with_capacity(MAX_PACKET);
    match guest.try_read_buf(&mut packet) {
        Err(error) if error.kind() == io::ErrorKind::WouldBlock => Ok(None),
        read => read.map(|_| Some(packet)),
    }
}

struct Flow<'a> {
    proxy: &'a Proxy,
    vm: &'a Vm,
    guest: &'a UnixStream,
    /// The socket on the host, from the first allowed packet on.
    outside: Option<(Kind, UdpSocket)>,
    /// Where packets for an address go under the current policy. `None` if they are refused.
    peers: BTreeMap<SocketAddrV4, Option<SocketAddrV4>>,
}

impl Flow<'_> {
    async fn send(&mut self, kind: Kind, to: SocketAddrV4, payload: &[u8]) {
        if self.outside.as_ref().is_some_and(|(own, _)| *own != kind) {
            return;
        }
        let is_sent = match (self.route(kind, to, true).await, &self.outside) {
            (Some(to), Some((_, outside))) => outside.send_to(payload, to).await.is_ok(),
            _ => false,
        };
        // QEMU answers the guest with "unreachable".
        match kind {
            _ if is_sent => {}
            Kind::Ping => self.deliver(&[]),
            _ => self.deliver(&request::packet(Kind::Refused, to, &[])),
        }
    }

    /// Passes a packet from outside to the guest, if one is waiting and the guest may talk to its sender.
    async fn receive(&mut self) {
        let Some((kind, outside)) = &self.outside else {
            return;
        };
        let kind = *kind;
        let mut payload = Vec::with_capacity(MAX_PACKET);
        if let Ok((_, SocketAddr::V4(from))) = outside.try_recv_buf_from(&mut payload)
            && self.route(kind, from, false).await.is_some()
        {
            let inbound = &self.vm.bandwidth.inbound;
            inbound.acquire(payload.len() + PACKET_OVERHEAD).await;
            match kind {
                Kind::Ping => self.deliver(&payload),
                _ => self.deliver(&request::packet(kind, from, &payload)),
            }
        }
    }

    async fn route(
        &mut self,
        kind: Kind,
        peer: SocketAddrV4,
        is_outgoing: bool,
    ) -> Option<SocketAddrV4> {
        if let Some(known) = self.peers.get(&peer) {
            return *known;
        }
        let target = Target::new(
            if kind == Kind::Ping {
                Protocol::Ping
            } else {
                Protocol::Udp
            },
            peer,
        );
        let decision = self.decide(&target).await;
        let mut problem = None;
        if decision.verdict.is_allowed && self.outside.is_none() {
            self.outside = open(kind)
                .map_err(|error| problem = Some(error.to_string()))
                .ok();
        }
        let route = (decision.verdict.is_allowed && problem.is_none()).then_some(target.socket);
        if is_outgoing {
            self.vm.record(&target, decision, problem);
        }
        if self.peers.len() >= MAX_PEERS {
            self.peers.clear();
        }
        self.peers.insert(peer, route);
        route
    }

    async fn decide(&self, target: &Target) -> Decision {
        let config = self.proxy.config();
        // The name in QUIC cannot be checked. Clients fall back to TCP.
        let claim = if target.is_web() {
            Claim::Nameless
        } else {
            Claim::Silent
        };
        let mut decision = self.vm.decide(&config.resolver, target, &claim).await;
        if decision.verdict.is_allowed
            && config.upstream.is_some()
            && target.class == AddressClass::Public
        {
            decision.verdict = Verdict::refuse("the node's upstream proxy carries only TCP");
        }
        decision
    }

    /// Drops the packet if the guest has no room for it, as any network does.
    fn deliver(&self, packet: &[u8]) {
        use rustix::net::{SendFlags, send};
        let _dropped = send(
            self.guest,
            packet,
            SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        );
    }
}

fn open(kind: Kind) -> io::Result<(Kind, UdpSocket)> {
    let protocol = if kind == Kind::Ping {
        ipproto::ICMP
    } else {
        ipproto::UDP
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        flags,
        Some(protocol),
    )?;
    Ok((kind, UdpSocket::from_std(socket.into())?))
}
