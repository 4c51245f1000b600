//! Serves one UDP or ping socket of a guest. Packets beyond the VM's rate wait in the queues of the sockets, and are lost
//! when those are full.

use std::{
    collections::BTreeMap,
    io,
    net::{SocketAddr, SocketAddrV4},
    os::fd::AsFd as _,
    time::Duration,
};

use domain::egress::{AddressClass, Verdict};
use futures::{StreamExt as _, stream::FuturesUnordered};
use netstack::{DatagramKind, IcmpReport};
use os::sys::icmp_errors;
use rustix::{
    io::Errno,
    net::{AddressFamily, SendFlags, SocketFlags, SocketType, ipproto, sendto, socket_with},
};
use tokio::{io::Interest, net::UdpSocket, time::sleep};

use crate::{
    control::Protocol,
    dns,
    guest_port::{GuestPort, MAX_PAYLOAD, Packet},
    proxy::Proxy,
    resolver::Transport,
    target::{DNS, Target},
    vm::{Claim, Decision, Vm},
};

/// The headers of IP and UDP count towards the VM's rate, so that empty packets are limited too.
const PACKET_OVERHEAD: usize = 28;
/// Maximum number of open queries of a socket. Further ones wait.
const MAX_QUERIES: usize = 256;
/// Maximum number of open queries of a VM. Further ones are dropped.
const MAX_VM_QUERIES: u32 = 512;
/// How often a packet is offered to the host's socket. Each ICMP error about an earlier packet fails one attempt.
const SEND_ATTEMPTS: usize = 4;
/// Number of destinations of a socket whose verdicts are remembered.
const MAX_PEERS: usize = 256;

// How long a silent socket is kept. The proxy does not learn when the guest closes it.
const UDP_IDLE: Duration = Duration::from_secs(240);
const PING_IDLE: Duration = Duration::from_secs(20);
/// For a socket that has only asked for names, or was refused.
const UNUSED_IDLE: Duration = Duration::from_secs(1);

/// Returns when the socket has been silent for long. The caller [admits](Proxy::admit_socket) it.
pub async fn serve(proxy: &Proxy, vm: &Vm, guest: GuestPort) {
    let mut flow = Flow {
        proxy,
        vm,
        guest,
        outside: None,
        peers: BTreeMap::new(),
    };
    let mut grants = vm.grant.subscribe();
    let mut queries = FuturesUnordered::new();

    loop {
        let idle = sleep(flow.idle_timeout());
        tokio::select! {
            biased;
            _ = grants.changed() => flow.peers.clear(),
            Some(answer) = queries.next() => flow.deliver_answer(answer).await,
            packet = flow.guest.packets.recv(), if queries.len() < MAX_QUERIES => {
                let Some(packet) = packet else { return };
                vm.bandwidth.outbound.acquire(packet.payload().len() + PACKET_OVERHEAD).await;

                if (packet.kind, packet.to) != (DatagramKind::Udp, DNS) {
                    flow.send(&packet).await;
                } else {
                    queries.push(resolve(proxy, vm, packet));
                }
                // A guest that keeps sending must still get its answers.
                flow.receive().await;
            }
            Some(()) = readable(flow.outside.as_ref()) => flow.receive().await,
            () = idle, if queries.is_empty() => return,
        }
    }
}

async fn resolve(proxy: &Proxy, vm: &Vm, query: Packet) -> Option<Vec<u8>> {
    let _slots = proxy.admit(&vm.queries, MAX_VM_QUERIES).ok()?;
    dns::answer(vm, &proxy.config(), query.payload(), Transport::Udp).await
}

/// Waits for a packet or an error from outside. Returns `None` if there is no socket.
async fn readable(outside: Option<&(DatagramKind, UdpSocket)>) -> Option<()> {
    let (_, socket) = outside?;
    // Waiting for readiness does not yield to other tasks by itself, and a peer can keep the socket readable.
    tokio::task::consume_budget().await;
    let ready = socket.ready(Interest::READABLE | Interest::ERROR).await;
    ready.ok().map(drop)
}

pub fn target(kind: DatagramKind, peer: SocketAddrV4) -> Target {
    match kind {
        DatagramKind::Udp => Target::new(Protocol::Udp, peer),
        DatagramKind::Ping => Target::new(Protocol::Ping, peer),
    }
}

struct Flow<'a> {
    proxy: &'a Proxy,
    vm: &'a Vm,
    guest: GuestPort,
    /// The socket on the host, from the first allowed packet on.
    outside: Option<(DatagramKind, UdpSocket)>,
    /// Where packets for an address go under the current policy. `None` if they are refused.
    peers: BTreeMap<SocketAddrV4, Option<SocketAddrV4>>,
}

impl Flow<'_> {
    fn idle_timeout(&self) -> Duration {
        match self.outside {
            Some((DatagramKind::Udp, _)) => UDP_IDLE,
            Some((DatagramKind::Ping, _)) => PING_IDLE,
            None => UNUSED_IDLE,
        }
    }

    async fn send(&mut self, packet: &Packet) {
        let kind = packet.kind;
        if self.outside.as_ref().is_some_and(|(own, _)| *own != kind) {
            return;
        }
        // The name server has no other ports, and a host in the node's network may have its address.
        if packet.to.ip() == DNS.ip() {
            return self.guest.reject(packet);
        }

        let route = self.route(kind, packet.to, true).await;
        let (Some(to), Some((_, outside))) = (route, &self.outside) else {
            return self.guest.reject(packet);
        };

        // This cannot wait for room: after an ICMP error, tokio takes the socket for writable forever.
        let send = || sendto(outside, packet.payload(), SendFlags::empty(), &to);
        let Err(error) = (1..SEND_ATTEMPTS).fold(send(), |sent, _| sent.or_else(|_| send())) else {
            return;
        };

        match IcmpReport::of_routing(error.kind()) {
            Some(report) => self.guest.report(report, kind, to, packet.payload()),
            // A full queue of the host's network card loses the packet, as any router does.
            None if matches!(error, Errno::AGAIN | Errno::NOBUFS) => {}
            None => self.guest.reject(packet),
        }
    }

    /// Passes an ICMP error to the guest, if one is waiting and the guest may talk to the peer that it is about.
    async fn receive_error(&mut self) -> Option<()> {
        let (kind, ref outside) = *self.outside.as_ref()?;
        let error = outside.try_io(Interest::ERROR, || icmp_errors::take(outside.as_fd()));
        let error = error.ok()??;
        let peer = self.route(kind, error.destination, false).await?;

        let inbound = &self.vm.bandwidth.inbound;
        inbound.acquire(error.payload.len() + PACKET_OVERHEAD).await;
        let report = IcmpReport {
            kind: error.kind,
            code: error.code,
        };
        self.guest.report(report, kind, peer, &error.payload);
        Some(())
    }

    /// Passes a packet from outside to the guest, if one is waiting and the guest may talk to its sender.
    async fn receive(&mut self) {
        self.receive_error().await;

        let Some((kind, outside)) = &self.outside else {
            return;
        };
        let kind = *kind;
        let mut payload = Vec::with_capacity(MAX_PAYLOAD);
        let Ok((length, SocketAddr::V4(from))) = outside.try_recv_buf_from(&mut payload) else {
            return;
        };

        payload.shrink_to_fit();
        if let Some(_memory) = self.vm.reserve_packet(length)
            && self.route(kind, from, false).await.is_some()
        {
            self.deliver(kind, from, &payload).await;
        }
    }

    async fn deliver_answer(&self, answer: Option<Vec<u8>>) {
        if let Some(answer) = answer {
            self.deliver(DatagramKind::Udp, DNS, &answer).await;
        }
    }

    async fn deliver(&self, kind: DatagramKind, from: SocketAddrV4, payload: &[u8]) {
        let inbound = &self.vm.bandwidth.inbound;
        inbound.acquire(payload.len() + PACKET_OVERHEAD).await;
        self.guest.deliver(kind, from, payload);
    }

    async fn route(
        &mut self,
        kind: DatagramKind,
        peer: SocketAddrV4,
        is_outgoing: bool,
    ) -> Option<SocketAddrV4> {
        if let Some(known) = self.peers.get(&peer) {
            return *known;
        }
        let target = target(kind, peer);
        let decision = Box::pin(self.decide(&target)).await;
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
}

fn open(kind: DatagramKind) -> io::Result<(DatagramKind, UdpSocket)> {
    let protocol = match kind {
        DatagramKind::Udp => ipproto::UDP,
        DatagramKind::Ping => ipproto::ICMP,
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let socket = socket_with(
        AddressFamily::INET,
        SocketType::DGRAM,
        flags,
        Some(protocol),
    )?;
    icmp_errors::enable(socket.as_fd())?;
    Ok((kind, UdpSocket::from_std(socket.into())?))
}
