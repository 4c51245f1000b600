//! A VM as the proxy knows it, and the decisions about its connections.

use std::sync::{
    Arc,
    atomic::{AtomicU32, Ordering},
};

use domain::egress::{AddressClass, Hosts, Rights, Verdict};
use os::rate::Bandwidth;
use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    task::AbortHandle,
};

use crate::{
    control::Grant,
    journal::Journal,
    names::{Names, NodeRecords},
    resolver::Resolver,
    target::Target,
};

/// Memory for the datagrams and DNS messages of a VM that wait in the proxy, in bytes.
const PACKET_MEMORY: usize = 4 << 20;
/// What a waiting packet costs beside its payload, in bytes.
const PACKET_COST: usize = 256;

#[derive(Debug)]
pub struct Vm {
    pub uid: u32,
    pub grant: watch::Sender<Arc<Grant>>,
    pub bandwidth: Bandwidth,
    pub journal: Journal,
    pub names: Names,
    /// Open TCP connections.
    pub streams: Gauge,
    /// Open UDP and ping sockets. They are counted apart, so that a VM with too many connections still resolves names.
    pub sockets: Gauge,
    /// Open queries over UDP.
    pub queries: Gauge,
    /// Connections in which the proxy speaks HTTP/2.
    pub http2: Gauge,
    packet_memory: Arc<Semaphore>,
    /// The task that serves the VM's link.
    link: Mutex<Option<AbortHandle>>,
}

/// What a guest has said about the host that it means.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Claim {
    /// Nothing: the connection has only begun, or its protocol states no names.
    Silent,
    /// The name in TLS's `ClientHello` or in HTTP's `Host`.
    Name(String),
    /// No name, where there could be one.
    Nameless,
}

/// A verdict, and the name that it is about.
#[derive(Debug, Clone)]
pub struct Decision {
    pub verdict: Verdict,
    pub name: Option<String>,
}

impl Vm {
    pub fn new(uid: u32, grant: Grant, records: Arc<NodeRecords>) -> Self {
        Self {
            uid,
            bandwidth: Bandwidth::default(),
            grant: watch::Sender::new(Arc::new(grant)),
            journal: Journal::default(),
            names: Names::new(records),
            streams: Gauge::default(),
            sockets: Gauge::default(),
            queries: Gauge::default(),
            http2: Gauge::default(),
            packet_memory: Arc::new(Semaphore::new(PACKET_MEMORY)),
            link: Mutex::default(),
        }
    }

    /// Replaces the task that serves the VM's link, and ends the earlier one.
    pub fn set_link(&self, task: Option<AbortHandle>) {
        if let Some(earlier) = std::mem::replace(&mut *self.link.lock(), task) {
            earlier.abort();
        }
    }

    pub fn has_link(&self) -> bool {
        let link = self.link.lock();
        link.as_ref().is_some_and(|task| !task.is_finished())
    }

    /// Takes the memory for a packet that waits in the proxy. `None` if the packet must be dropped.
    pub fn reserve_packet(&self, length: usize) -> Option<OwnedSemaphorePermit> {
        let cost = u32::try_from(length + PACKET_COST).ok()?;
        let memory = Arc::clone(&self.packet_memory);
        memory.try_acquire_many_owned(cost).ok()
    }

    pub fn grant(&self) -> Arc<Grant> {
        Arc::clone(&self.grant.borrow())
    }

    /// Replaces the grant. Open connections are judged again if the rights or the secrets have changed.
    pub fn set_grant(&self, grant: Grant) {
        self.grant.send_if_modified(|current| {
            let is_new = **current != grant;
            *current = Arc::new(grant);
            is_new
        });
    }

    pub async fn decide(&self, resolver: &Resolver, target: &Target, claim: &Claim) -> Decision {
        let rights = &self.grant().rights;
        let bare = rights.judge(&target.named(None));
        match claim {
            Claim::Nameless => Decision {
                verdict: bare,
                name: None,
            },
            Claim::Name(name) => {
                let mut verdict = rights.judge(&target.named(Some(name)));
                if verdict.is_allowed
                    && !bare.is_allowed
                    && !self.has_address(resolver, name, target).await
                {
                    verdict = Verdict::refuse("the name does not have this address");
                }
                Decision {
                    verdict,
                    name: Some(name.clone()),
                }
            }
            Claim::Silent => {
                let mut found = self.by_known_names(rights, target);
                if found.is_none() && !bare.is_allowed && target.class == AddressClass::Public {
                    self.learn_allowed_names(resolver, rights, target).await;
                    found = self.by_known_names(rights, target);
                }
                // A denied name may share its address with others. On the web, the guest will say which one it means.
                let found = found
                    .filter(|one| one.verdict.is_allowed || !(bare.is_allowed && target.is_web()));
                found.unwrap_or(Decision {
                    verdict: bare,
                    name: None,
                })
            }
        }
    }

    /// Finds out whether an unknown address belongs to an exact name of the policy. A guest that was forked or resumed
    /// uses addresses that an earlier process has resolved.
    async fn learn_allowed_names(&self, resolver: &Resolver, rights: &Rights, target: &Target) {
        let exact: Vec<&str> = rights
            .allowed_names(target.socket.port())
            .filter_map(|hosts| match hosts {
                Hosts::Name(name) if rights.judge_name(name).is_allowed => Some(name.as_str()),
                _ => None,
            })
            .collect();

        self.names.inherit(target.address(), &exact);
        if self.names.of(target.address()).is_empty() {
            self.names.refresh(resolver, exact.into_iter()).await;
        }
    }

    /// Returns where `name` is now, if it does not have the address of `stale`. The policy must allow the name at both.
    pub async fn moved_to(
        &self,
        resolver: &Resolver,
        name: &str,
        stale: &Target,
    ) -> Option<Target> {
        if !self.allows_public(name, stale) || self.has_address(resolver, name, stale).await {
            return None;
        }

        let mut socket = stale.socket;
        socket.set_ip(self.names.address(name)?);
        Some(Target::new(stale.protocol, socket))
            .filter(|current| self.allows_public(name, current))
    }

    fn allows_public(&self, name: &str, target: &Target) -> bool {
        let verdict = self.grant().rights.judge(&target.named(Some(name)));
        verdict.is_allowed && target.class == AddressClass::Public
    }

    /// Judges an address as each of its names. Returns an allowed one if there is any.
    fn by_known_names(&self, rights: &Rights, target: &Target) -> Option<Decision> {
        self.names
            .of(target.address())
            .into_iter()
            .map(|name| Decision {
                verdict: rights.judge(&target.named(Some(&name))),
                name: Some(name),
            })
            .min_by_key(|one| !one.verdict.is_allowed)
    }

    /// Looks the name up if necessary, unless the policy keeps queries for it from leaving the host.
    pub async fn has_address(&self, resolver: &Resolver, name: &str, target: &Target) -> bool {
        let is_known = || self.names.of(target.address()).contains(&name.to_owned());
        if !is_known() && self.grant().rights.judge_name(name).is_allowed {
            self.names.refresh(resolver, std::iter::once(name)).await;
        }
        is_known()
    }

    /// Enters a decision into the journal.
    pub fn record(&self, target: &Target, decision: Decision, problem: Option<String>) {
        self.journal
            .add(target, decision.name.as_deref(), decision.verdict, problem);
    }
}

/// Counts things that are open.
#[derive(Debug, Default)]
pub struct Gauge(AtomicU32);

/// One of the things that a [`Gauge`] counts.
#[derive(Debug)]
pub struct Slot<'a>(&'a Gauge);

impl Gauge {
    /// Counts one more, unless `max` are open.
    pub fn take(&self, max: u32) -> Option<Slot<'_>> {
        let slot = Slot(self);
        (self.0.fetch_add(1, Ordering::Relaxed) < max).then_some(slot)
    }

    pub fn get(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        self.0.0.fetch_sub(1, Ordering::Relaxed);
    }
}
