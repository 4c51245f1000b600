//! Serves one TCP connection of a guest: decides, connects, checks the name in the first bytes, and relays.

use std::{io, net::SocketAddrV4, sync::Arc, time::Duration};

use domain::egress::{AddressClass, Verdict};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, join},
    sync::watch,
    time::timeout,
};

use crate::{
    control::{Grant, Protocol},
    dns,
    guest_stream::GuestStream,
    http::{self, Site, Stream},
    opening::{self, Opening},
    proxy::{Config, Proxy},
    relay::{finish, relay, supervise},
    resolver::{Transport, read_message, write_message},
    server_stream::ServerStream,
    target::{DNS, Target},
    upstream::{self, Forwarding, UpstreamProxy},
    vm::{Claim, Decision, Vm},
};

/// How long a guest may take for the rest of an opening.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a guest may take to begin an opening on which the choice of the server depends.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum number of a VM's connections in which the proxy speaks HTTP/2. Each can buffer megabytes.
const MAX_HTTP2: u32 = 32;

/// Serves a connection that the guest has asked for, and that is not accepted yet.
pub async fn serve(
    proxy: &Proxy,
    vm: &Arc<Vm>,
    to: SocketAddrV4,
    guest: GuestStream,
) -> io::Result<()> {
    let config = proxy.config();
    let target = Target::new(Protocol::Tcp, to);
    let _slots = match proxy.admit(&vm.streams, config.max_connections) {
        Ok(slots) => slots,
        Err(verdict) => {
            vm.journal.add(&target, None, verdict, None);
            return Ok(());
        }
    };

    if to == DNS {
        return Box::pin(serve_dns(vm, &config, guest)).await;
    }
    // The name server has no other ports, and a host in the node's network may have its address.
    if to.ip() == DNS.ip() {
        return Ok(());
    }

    let grants = vm.grant.subscribe();
    let flow = Flow {
        vm,
        config: &config,
        target: Mutex::new(target),
        claim: Mutex::new(Claim::Silent),
    };
    tokio::select! {
        carried = flow.carry(guest) => carried,
        () = flow.until_refused(grants) => Ok(()),
    }
}

async fn serve_dns(vm: &Vm, config: &Config, mut guest: GuestStream) -> io::Result<()> {
    guest.accept().await?;
    while let Ok(query) = read_message(&mut guest).await
        && let Some(_query_memory) = vm.reserve_packet(query.len())
        && let Some(answer) = dns::answer(vm, config, &query, Transport::Tcp).await
        && let Some(_answer_memory) = vm.reserve_packet(answer.len())
    {
        vm.bandwidth.outbound.acquire(query.len()).await;
        vm.bandwidth.inbound.acquire(answer.len()).await;
        write_message(&mut guest, &answer).await?;
    }
    finish(&mut guest).await
}

struct Flow<'a> {
    vm: &'a Arc<Vm>,
    config: &'a Config,
    /// Changes if the guest states a name that has moved to another address.
    target: Mutex<Target>,
    claim: Mutex<Claim>,
}

/// The server's side before the guest's first bytes.
enum Early {
    /// Connected, for the name that the address had last.
    Connected(ServerStream, Option<String>),
    /// Not connected, because the server depends on those bytes.
    Deferred,
    /// The upstream proxy offers no tunnel, but may forward plain HTTP.
    NoTunnel,
}

/// The server's side of an established connection.
struct Server {
    stream: ServerStream,
    forwarding: Option<Forwarding>,
}

impl From<ServerStream> for Server {
    fn from(stream: ServerStream) -> Self {
        Self {
            stream,
            forwarding: None,
        }
    }
}

/// A connection that is allowed and established.
struct Opened {
    server: Server,
    opening: Opening,
    /// The bytes that were read from the guest.
    first: Vec<u8>,
    decision: Decision,
}

impl Flow<'_> {
    fn target(&self) -> Target {
        *self.target.lock()
    }

    /// The upstream proxy, if this connection must use one.
    fn upstream(&self) -> Option<&UpstreamProxy> {
        if self.target().class != AddressClass::Public {
            return None;
        }
        self.config.upstream.as_ref()
    }

    async fn decide(&self) -> Decision {
        let claim = self.claim.lock().clone();
        Box::pin(
            self.vm
                .decide(&self.config.resolver, &self.target(), &claim),
        )
        .await
    }

    /// Returns when a new policy no longer allows the connection.
    async fn until_refused(&self, mut grants: watch::Receiver<Arc<Grant>>) {
        while grants.changed().await.is_ok() {
            let mut decision = self.decide().await;
            if !decision.verdict.is_allowed {
                decision
                    .verdict
                    .rule
                    .insert_str(0, "ended by a new policy: ");
                return self.vm.record(&self.target(), decision, None);
            }
        }
    }

    async fn carry(&self, mut guest: GuestStream) -> io::Result<()> {
        // The steps before and instead of the relay are boxed: an idle connection should not hold their memory.
        let Some(Opened {
            server,
            opening,
            first,
            decision,
        }) = Box::pin(self.open(&mut guest)).await?
        else {
            return Ok(());
        };

        let rights = &self.vm.grant().rights;
        let port = self.target().socket.port();
        match opening {
            Opening::Tls {
                name: Some(name),
                protocols,
            } if !rights.headers(&name, port).is_empty() => {
                let stream = replay(&guest, first);
                let server = server.stream;
                let forwarding = self.intercept(stream, server.clone(), name, protocols, decision);
                supervise(guest, server, Box::pin(forwarding)).await
            }
            Opening::Http { name, .. }
                if server.forwarding.is_some() || (name.is_some() && self.depends_on_name()) =>
            {
                self.vm.record(&self.target(), decision, None);
                let stream = replay(&guest, first);
                let site = Site {
                    forwarding: server.forwarding,
                    ..self.site(name)
                };
                let throttled = self.vm.bandwidth.throttle(server.stream.clone());
                let forwarding = Box::pin(http::forward(site, stream, throttled, false));
                supervise(guest, server.stream, forwarding).await
            }
            _ => {
                self.vm.record(&self.target(), decision, None);
                relay(guest, server.stream, first, &self.vm.bandwidth).await
            }
        }
    }

    /// Returns `None` if the connection is refused or the server cannot be reached.
    async fn open(&self, guest: &mut GuestStream) -> io::Result<Option<Opened>> {
        let Some(mut early) = self.connect_early(guest).await else {
            return Ok(None);
        };
        guest.accept().await?;

        let (opening, first) = self.read_opening(guest, &early).await?;
        let claim = match &opening {
            Opening::Tls { name, .. } | Opening::Http { name, .. } => {
                name.clone().map_or(Claim::Nameless, Claim::Name)
            }
            Opening::Other if self.target().is_web() => Claim::Nameless,
            Opening::Other => Claim::Silent,
        };
        if let Some(current) = self.moved_target(&claim).await {
            *self.target.lock() = current;
            if matches!(early, Early::Connected(..)) {
                early = Early::Deferred;
            }
        }
        *self.claim.lock() = claim;

        let decision = self.decide().await;
        if !decision.verdict.is_allowed {
            self.vm.record(&self.target(), decision, None);
            return Ok(None);
        }

        match self.connect(early, &opening, &decision).await {
            Ok(server) => Ok(Some(Opened {
                server,
                opening,
                first,
                decision,
            })),
            Err(error) => {
                self.vm
                    .record(&self.target(), decision, Some(error.to_string()));
                Ok(None)
            }
        }
    }

    /// Connects before the guest's handshake ends, so that an unreachable port does not seem open. Records a refusal
    /// or a failure, and returns `None` for it.
    async fn connect_early(&self, guest: &GuestStream) -> Option<Early> {
        let target = self.target();
        let decision = self.decide().await;
        if self.awaits_name(&decision) {
            return Some(Early::Deferred);
        }
        if !decision.verdict.is_allowed {
            self.vm.record(&target, decision, None);
            return None;
        }

        let proxy = self.upstream();
        match upstream::connect(proxy, target.socket, decision.name.as_deref()).await {
            Ok(server) => Some(Early::Connected(server, decision.name)),
            Err(error) if proxy.is_some() && error.kind() == io::ErrorKind::PermissionDenied => {
                Some(Early::NoTunnel)
            }
            Err(error) => {
                self.vm.record(&target, decision, Some(error.to_string()));
                guest.fail(&error);
                None
            }
        }
    }

    /// True if the guest must first state a name: for the upstream proxy, or because an unknown address may be one that
    /// the guest has cached for an allowed name.
    fn awaits_name(&self, decision: &Decision) -> bool {
        let target = self.target();
        if !target.is_web() || target.class != AddressClass::Public {
            return false;
        }
        if decision.verdict.is_allowed {
            return self.upstream().is_some();
        }

        let rights = &self.vm.grant().rights;
        decision.name.is_none() && rights.allowed_names(target.socket.port()).next().is_some()
    }

    /// Returns the current address of the stated name, if the guest's address is of no use without that name.
    async fn moved_target(&self, claim: &Claim) -> Option<Target> {
        let Claim::Name(name) = claim else {
            return None;
        };
        let target = self.target();
        let bare = self.vm.grant().rights.judge(&target.named(None));
        if bare.is_allowed && self.upstream().is_none() {
            return None;
        }

        self.vm.moved_to(&self.config.resolver, name, &target).await
    }

    /// Returns the early connection if it suits the opening, and otherwise makes a new one.
    async fn connect(
        &self,
        early: Early,
        opening: &Opening,
        decision: &Decision,
    ) -> io::Result<Server> {
        let target = self.target();
        let Some(proxy) = self.upstream() else {
            return match early {
                Early::Connected(server, _) => Ok(server.into()),
                _ => Ok(upstream::connect(None, target.socket, None).await?.into()),
            };
        };

        // The proxy resolves a name itself. So it gets only a name that has the address which the policy has allowed.
        let resolver = &self.config.resolver;
        let name = match decision.name.as_deref() {
            Some(name) if self.vm.has_address(resolver, name, &target).await => Some(name),
            _ => None,
        };

        let is_plain = matches!(
            opening,
            Opening::Http {
                is_websocket: false,
                ..
            }
        );
        let lacks_tunnel = target.socket.port() == 80 || matches!(early, Early::NoTunnel);
        if is_plain && lacks_tunnel && proxy.speaks_http() {
            let (stream, forwarding) = proxy.forward(target.socket, name).await?;
            return Ok(Server {
                stream,
                forwarding: Some(forwarding),
            });
        }

        match early {
            Early::Connected(server, guess) if guess.as_deref() == name => Ok(server.into()),
            _ => Ok(upstream::connect(Some(proxy), target.socket, name)
                .await?
                .into()),
        }
    }

    /// True if another name at the same address could get another verdict.
    fn depends_on_name(&self) -> bool {
        let rights = &self.vm.grant().rights;
        rights.denies_names(self.target().socket.port())
            || !rights.judge(&self.target().named(None)).is_allowed
    }

    /// Reads the guest's first bytes, unless the server speaks first. Waits for more only if the policy needs a name.
    async fn read_opening(
        &self,
        guest: &mut GuestStream,
        early: &Early,
    ) -> io::Result<(Opening, Vec<u8>)> {
        let server_speaks = async {
            match early {
                Early::Connected(server, _) => return server.socket.peek(&mut [0]).await,
                Early::NoTunnel => tokio::time::sleep(OPENING_TIMEOUT).await,
                Early::Deferred => tokio::time::sleep(SILENCE_TIMEOUT).await,
            }
            Ok(0)
        };
        // The allocation is small, because an idle connection waits here.
        let mut first = Vec::with_capacity(1);
        tokio::select! {
            biased;
            read = guest.read_buf(&mut first) => drop(read?),
            peeked = server_speaks => return peeked.map(|_| (Opening::Other, Vec::new())),
        }
        let needs_name = self.depends_on_name()
            || self.upstream().is_some()
            || !self.vm.grant().rights.policy.headers.is_empty();
        let limit = if needs_name {
            OPENING_TIMEOUT
        } else {
            Duration::ZERO
        };
        let reading = async {
            loop {
                first.reserve_exact(4096);
                match opening::parse(&first) {
                    None if matches!(guest.read_buf(&mut first).await, Ok(1..)) => {}
                    opening => return opening,
                }
            }
        };
        let opening = timeout(limit, reading).await.ok().flatten();
        Ok((opening.unwrap_or(Opening::Other), first))
    }

    async fn intercept(
        &self,
        guest: impl Stream,
        server: ServerStream,
        name: String,
        mut protocols: Vec<Vec<u8>>,
        decision: Decision,
    ) -> io::Result<()> {
        let Some(tls) = &self.config.interceptor else {
            let verdict =
                Verdict::refuse("the node cannot read the cluster's secrets: see `fpagent status`");
            self.vm.record(
                &self.target(),
                Decision {
                    verdict,
                    ..decision
                },
                None,
            );
            return Err(io::ErrorKind::PermissionDenied.into());
        };

        let http2_slot = self.vm.http2.take(MAX_HTTP2);
        if http2_slot.is_none() {
            protocols.retain(|protocol| protocol != b"h2");
        }

        // The server comes first, because the guest is offered the protocol that the server chooses.
        let server = self.vm.bandwidth.throttle(server);
        match tls.connect(server, &name, protocols).await {
            Ok(server) => {
                let protocol = server.get_ref().1.alpn_protocol();
                let is_http2 = protocol == Some(b"h2");
                if !is_http2 {
                    drop(http2_slot);
                }
                let guest = tls.accept(guest, &name, protocol).await;
                let problem = guest
                    .as_ref()
                    .err()
                    .map(|error| format!("TLS with the guest: {error}"));
                self.vm.record(&self.target(), decision, problem);

                let site = Site {
                    is_verified: true,
                    ..self.site(Some(name))
                };
                http::forward(site, guest?, server, is_http2).await
            }
            Err(error) => {
                let problem = format!("TLS with {name}: {error}");
                self.vm
                    .record(&self.target(), decision, Some(problem.clone()));
                http::fail(tls.accept(guest, &name, None).await?, problem).await
            }
        }
    }

    fn site(&self, name: Option<String>) -> Site {
        Site {
            vm: Arc::clone(self.vm),
            target: self.target(),
            name,
            is_verified: false,
            forwarding: None,
        }
    }
}

/// Returns a stream that begins with `first` again.
fn replay(guest: &GuestStream, first: Vec<u8>) -> impl Stream + use<> {
    join(io::Cursor::new(first).chain(guest.clone()), guest.clone())
}
