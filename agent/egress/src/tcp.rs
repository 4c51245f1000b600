//! Serves one TCP connection of a guest: decides, connects, checks the name in the first bytes, and relays.

use std::{io, sync::Arc, time::Duration};

use domain::egress::{AddressClass, Hosts, Verdict};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, join},
    net::{TcpStream, UnixStream},
    sync::watch,
    time::timeout,
};

use crate::{
    control::{Grant, Protocol},
    dns,
    http::{self, Site, Stream},
    opening::{self, Opening},
    proxy::{Config, Proxy},
    relay::{finish, relay},
    request::{self, Kind},
    resolver::{Transport, read_message, write_message},
    target::{DNS, Target},
    upstream,
    vm::{Claim, Decision, Vm, too_many},
};

/// How long a guest may take for the rest of an opening, and for one on which its verdict depends.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);

pub async fn serve(proxy: &Proxy, vm: &Arc<Vm>, mut guest: UnixStream) -> io::Result<()> {
    let config = proxy.config();
    let slot = vm.streams.take(config.max_connections);
    let mut header = [0; request::HEADER];
    // Without a slot nothing bounds the number of waiting connections, so they do not wait long.
    let limit = if slot.is_some() {
        OPENING_TIMEOUT
    } else {
        Duration::from_millis(10)
    };
    timeout(limit, guest.read_exact(&mut header)).await??;
    let Some((Kind::Tcp, to, _)) = request::parse(&header) else {
        return Ok(());
    };
    let target = Target::new(Protocol::Tcp, to);
    if slot.is_none() {
        vm.journal
            .add(&target, None, too_many(config.max_connections), None);
        return Ok(());
    }
    if to == DNS {
        return Box::pin(serve_dns(vm, &config, guest)).await;
    }
    let grants = vm.grant.subscribe();
    let flow = Flow {
        vm,
        config: &config,
        target,
        claim: Mutex::new(Claim::Silent),
    };
    tokio::select! {
        carried = flow.carry(guest) => carried,
        () = flow.until_refused(grants) => Ok(()),
    }
}

/// Lets QEMU see that the connection is established.
async fn accept(guest: &mut UnixStream) -> io::Result<()> {
    guest
        .read_exact(&mut vec![0; request::PADDING])
        .await
        .map(drop)
}

async fn serve_dns(vm: &Vm, config: &Config, mut guest: UnixStream) -> io::Result<()> {
    accept(&mut guest).await?;
    while let Ok(query) = read_message(&mut guest).await
        && let Some(answer) = dns::answer(vm, &config.resolver, &query, Transport::Tcp).await
    {
        write_message(&mut guest, &answer).await?;
    }
    finish(&mut guest).await
}

struct Flow<'a> {
    vm: &'a Arc<Vm>,
    config: &'a Config,
    target: Target,
    claim: Mutex<Claim>,
}

/// A connection that is allowed and established.
struct Opened {
    server: TcpStream,
    opening: Opening,
    /// The bytes that were read from the guest.
    first: Vec<u8>,
    decision: Decision,
}

impl Flow<'_> {
    async fn decide(&self) -> Decision {
        let claim = self.claim.lock().clone();
        Box::pin(self.vm.decide(&self.config.resolver, &self.target, &claim)).await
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
                return self.vm.record(&self.target, decision, None);
            }
        }
    }

    async fn carry(&self, mut guest: UnixStream) -> io::Result<()> {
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
        let port = self.target.socket.port();
        match opening {
            Opening::Tls {
                name: Some(name),
                protocols,
            } if !rights.headers(&name, port).is_empty() => {
                let (stream, mut guest) = replay(guest, first)?;
                Box::pin(self.intercept(stream, server, name, protocols, decision)).await?;
                finish(&mut guest).await
            }
            Opening::Http { name: Some(name) } if self.depends_on_name() => {
                self.vm.record(&self.target, decision, None);
                let (stream, mut guest) = replay(guest, first)?;
                Box::pin(http::forward(self.site(name, false), stream, server, false)).await?;
                finish(&mut guest).await
            }
            _ => {
                self.vm.record(&self.target, decision, None);
                relay(guest, server, first).await
            }
        }
    }

    /// Returns `None` if the connection is refused or the server cannot be reached.
    async fn open(&self, guest: &mut UnixStream) -> io::Result<Option<Opened>> {
        let decision = self.decide().await;
        // Connect first, so that the guest sees the server's own answer: an unreachable port is not "open".
        let server = match self.may_be_allowed_later(&decision) {
            true => None,
            false => match self.connect(&decision).await {
                None => return Ok(None),
                server => server,
            },
        };
        accept(guest).await?;
        let (opening, first) = self.read_opening(guest, server.as_ref()).await?;
        *self.claim.lock() = match &opening {
            Opening::Tls { name, .. } | Opening::Http { name } => {
                name.clone().map_or(Claim::Nameless, Claim::Name)
            }
            Opening::Other if self.target.is_web() => Claim::Nameless,
            Opening::Other => Claim::Silent,
        };
        let decision = self.decide().await;
        let server = match server.filter(|_| decision.verdict.is_allowed) {
            None => self.connect(&decision).await,
            server => server,
        };
        Ok(server.map(|server| Opened {
            server,
            opening,
            first,
            decision,
        }))
    }

    /// True if an unknown address could belong to a name below a wildcard. A fork may use what its parent has resolved.
    fn may_be_allowed_later(&self, decision: &Decision) -> bool {
        let Target { socket, class, .. } = self.target;
        let is_unknown = !decision.verdict.is_allowed && decision.name.is_none();
        let is_wildcard = |hosts: &Hosts| matches!(hosts, Hosts::Below(_));
        is_unknown
            && self.target.is_web()
            && class == AddressClass::Public
            && self
                .vm
                .grant()
                .rights
                .allowed_names(socket.port())
                .any(is_wildcard)
    }

    /// Connects to the server. Records the decision if it is a refusal, or if that fails.
    async fn connect(&self, decision: &Decision) -> Option<TcpStream> {
        let mut problem = None;
        if decision.verdict.is_allowed {
            let proxy = self
                .config
                .upstream
                .as_ref()
                .filter(|_| self.target.class == AddressClass::Public);
            match upstream::connect(proxy, self.target.socket, decision.name.as_deref()).await {
                Ok(server) => return Some(server),
                Err(error) => problem = Some(error.to_string()),
            }
        }
        self.vm.record(&self.target, decision.clone(), problem);
        None
    }

    /// True if another name at the same address could get another verdict.
    fn depends_on_name(&self) -> bool {
        let rights = &self.vm.grant().rights;
        rights.denies_names(self.target.socket.port())
            || !rights.judge(&self.target.named(None)).is_allowed
    }

    /// Reads the guest's first bytes, unless the server speaks first. Waits for more only if the policy needs a name.
    async fn read_opening(
        &self,
        guest: &mut UnixStream,
        server: Option<&TcpStream>,
    ) -> io::Result<(Opening, Vec<u8>)> {
        let server_speaks = async {
            match server {
                Some(server) => drop(server.peek(&mut [0]).await),
                None => tokio::time::sleep(OPENING_TIMEOUT).await,
            }
        };
        // The allocation is small, because an idle connection waits here.
        let mut first = Vec::with_capacity(1);
        tokio::select! {
            biased;
            read = guest.read_buf(&mut first) => drop(read?),
            () = server_speaks => return Ok((Opening::Other, Vec::new())),
        }
        let needs_name =
            self.depends_on_name() || !self.vm.grant().rights.policy.headers.is_empty();
        let limit = if needs_name {
            OPENING_TIMEOUT
        } else {
            Duration::ZERO
        };
        let reading = async {
            loop {
                first.reserve(4096);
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
        server: TcpStream,
        name: String,
        protocols: Vec<Vec<u8>>,
        decision: Decision,
    ) -> io::Result<()> {
        let Some(tls) = &self.config.interceptor else {
            let verdict =
                Verdict::refuse("the node cannot read the cluster's secrets: see `fpagent status`");
            self.vm.record(
                &self.target,
                Decision {
                    verdict,
                    ..decision
                },
                None,
            );
            return Err(io::ErrorKind::PermissionDenied.into());
        };
        match tls.connect(server, &name, protocols).await {
            Ok(server) => {
                let protocol = server.get_ref().1.alpn_protocol();
                let is_http2 = protocol == Some(b"h2");
                let guest = tls.accept(guest, &name, protocol).await;
                let problem = guest
                    .as_ref()
                    .err()
                    .map(|error| format!("TLS with the guest: {error}"));
                self.vm.record(&self.target, decision, problem);
                http::forward(self.site(name, true), guest?, server, is_http2).await
            }
            Err(error) => {
                let problem = format!("TLS with {name}: {error}");
                self.vm
                    .record(&self.target, decision, Some(problem.clone()));
                http::fail(tls.accept(guest, &name, None).await?, problem).await
            }
        }
    }

    fn site(&self, name: String, is_verified: bool) -> Site {
        Site {
            vm: Arc::clone(self.vm),
            target: self.target,
            name,
            is_verified,
        }
    }
}

/// Returns a stream that begins with `first` again, and a second handle with which to [`finish`] the connection.
fn replay(guest: UnixStream, first: Vec<u8>) -> io::Result<(impl Stream, UnixStream)> {
    let guest = guest.into_std()?;
    let second = UnixStream::from_std(guest.try_clone()?)?;
    let (read, write) = UnixStream::from_std(guest)?.into_split();
    Ok((join(io::Cursor::new(first).chain(read), write), second))
}
