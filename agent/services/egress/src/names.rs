//! Remembers which names have which addresses. Connections carry only addresses, and rules may name hosts.

use std::{
    collections::{BTreeMap, VecDeque},
    net::Ipv4Addr,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::resolver::Resolver;

/// Number of addresses that are remembered for a VM.
const KEPT: usize = 512;
/// Number of addresses that are remembered for all VMs together, also after their processes have ended.
const KEPT_BY_NODE: usize = 8192;
/// How long an address is remembered. Programs use addresses longer than DNS permits.
const LIFETIME: Duration = Duration::from_secs(3600);
/// Minimum time between two lookups of a name that the guest has not asked for.
const REFRESH_AFTER: Duration = Duration::from_secs(30);
/// How long a connection waits for such lookups. Enough to pass over two name servers that do not answer.
const REFRESH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
struct Record {
    address: Ipv4Addr,
    name: String,
    learned: Instant,
}

/// The latest `CAPACITY` addresses that name servers have given, the newest first.
#[derive(Debug, Default)]
pub struct Records<const CAPACITY: usize>(Mutex<VecDeque<Record>>);

pub type NodeRecords = Records<KEPT_BY_NODE>;

impl<const CAPACITY: usize> Records<CAPACITY> {
    fn learn(&self, name: &str, addresses: &[Ipv4Addr]) {
        let mut records = self.0.lock();
        records.retain(|old| !addresses.contains(&old.address) || old.name != name);
        for address in addresses.iter().rev() {
            records.truncate(CAPACITY - 1);
            records.push_front(Record {
                address: *address,
                name: name.to_owned(),
                learned: Instant::now(),
            });
        }
    }

    fn names(&self, address: Ipv4Addr) -> Vec<String> {
        let records = self.0.lock();
        records
            .iter()
            .filter(|record| record.address == address && record.learned.elapsed() < LIFETIME)
            .map(|record| record.name.clone())
            .collect()
    }

    fn address(&self, name: &str) -> Option<Ipv4Addr> {
        let records = self.0.lock();
        let newest = records.iter().find(|record| record.name == name)?;
        Some(newest.address)
    }
}

/// The names that one VM knows.
#[derive(Debug)]
pub struct Names {
    own: Records<KEPT>,
    node: Arc<NodeRecords>,
    /// Locked during a refresh, so that other connections wait for its result.
    refreshed: tokio::sync::Mutex<BTreeMap<String, Instant>>,
}

impl Names {
    pub fn new(node: Arc<NodeRecords>) -> Self {
        Self {
            own: Records::default(),
            node,
            refreshed: Default::default(),
        }
    }

    pub fn learn(&self, name: &str, addresses: &[Ipv4Addr]) {
        self.own.learn(name, addresses);
        self.node.learn(name, addresses);
    }

    /// The names that have an address, the one resolved last first.
    pub fn of(&self, address: Ipv4Addr) -> Vec<String> {
        self.own.names(address)
    }

    /// The address that a name had last.
    pub fn address(&self, name: &str) -> Option<Ipv4Addr> {
        self.own.address(name)
    }

    /// Learns those of `names` that had `address` for another process of this node, such as the VM's parent. The caller
    /// must know the names beforehand, so that no VM finds out what others resolve.
    pub fn inherit(&self, address: Ipv4Addr, names: &[&str]) {
        for name in self.node.names(address) {
            if names.contains(&name.as_str()) {
                self.own.learn(&name, &[address]);
            }
        }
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

#[cfg(test)]
mod tests {
    use proptest::{collection::vec, prelude::*};

    use super::*;

    proptest! {
        #[test]
        fn a_full_table_keeps_the_addresses_that_were_learned_last(answers in vec(0..12_u32, 40)) {
            let records = Records::<4>::default();
            let mut latest = Vec::new();
            for address in answers {
                records.learn("example.net", &[address.into()]);
                latest.retain(|earlier| *earlier != address);
                latest.insert(0, address);
            }

            for (age, address) in latest.into_iter().enumerate() {
                prop_assert_eq!(records.names(address.into()).len(), usize::from(age < 4));
            }
        }
    }
}
