//! Remembers which names have which addresses, for one VM. Connections carry only addresses, and rules may name hosts.

use std::{
    collections::{BTreeMap, VecDeque},
    net::Ipv4Addr,
    time::Duration,
};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::resolver::Resolver;

/// Number of addresses that are remembered.
const KEPT: usize = 512;
/// How long an address is remembered. Programs use addresses longer than DNS permits.
const LIFETIME: Duration = Duration::from_secs(3600);
/// Minimum time between two lookups of a name that the guest has not asked for.
const REFRESH_AFTER: Duration = Duration::from_secs(30);
/// How long a connection waits for such lookups.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct Names {
    /// The newest entry is the first.
    known: Mutex<VecDeque<(Ipv4Addr, String, Instant)>>,
    /// Locked during a refresh, so that other connections wait for its result.
    refreshed: tokio::sync::Mutex<BTreeMap<String, Instant>>,
}

impl Names {
    pub fn learn(&self, name: &str, addresses: &[Ipv4Addr]) {
        let mut known = self.known.lock();
        known.retain(|(address, old, _)| old != name || !addresses.contains(address));
        for address in addresses {
            known.truncate(KEPT - 1);
            known.push_front((*address, name.to_owned(), Instant::now()));
        }
    }

    /// The names that have an address, the one resolved last first.
    pub fn of(&self, address: Ipv4Addr) -> Vec<String> {
        let known = self.known.lock();
        let found = known
            .iter()
            .filter(|(own, _, at)| *own == address && at.elapsed() < LIFETIME);
        found.map(|(_, name, _)| name.clone()).collect()
    }

    /// Looks up names unless that was done recently. A fork may use an address that its parent has resolved.
    pub async fn refresh(&self, resolver: &Resolver, names: impl Iterator<Item = &str>) {
        let mut refreshed = self.refreshed.lock().await;
        refreshed.retain(|_, at| at.elapsed() < REFRESH_AFTER);
        let room = KEPT - refreshed.len();
        let due: Vec<&str> = names
            .filter(|name| !refreshed.contains_key(*name))
            .take(room)
            .collect();
        refreshed.extend(due.iter().map(|name| ((*name).to_owned(), Instant::now())));
        let lookups = due.into_iter().map(|name| self.lookup(resolver, name));
        join_all(lookups).await;
    }

    async fn lookup(&self, resolver: &Resolver, name: &str) {
        // Without an answer the name has no address, and the connection is refused.
        if let Ok(Ok(addresses)) = timeout(REFRESH_TIMEOUT, resolver.lookup(name)).await {
            self.learn(name, &addresses);
        }
    }
}
