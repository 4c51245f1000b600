//! What a VM was allowed and refused, and the totals of all VMs.

use std::{
    collections::VecDeque,
    sync::atomic::{AtomicU64, Ordering},
    time::SystemTime,
};

use domain::egress::Verdict;
use parking_lot::Mutex;

use crate::{
    control::{Connection, Protocol},
    target::Target,
};

/// Number of entries that are kept for a VM.
const KEPT: usize = 256;

/// Entries of all journals: by protocol, refused and allowed.
static TOTALS: [[AtomicU64; 2]; Protocol::ALL.len()] =
    [const { [const { AtomicU64::new(0) }; 2] }; _];

pub fn totals() -> Vec<(Protocol, bool, u64)> {
    let mut totals = Vec::new();
    for protocol in Protocol::ALL {
        for is_allowed in [true, false] {
            let count = counter(protocol, is_allowed).load(Ordering::Relaxed);
            totals.push((protocol, is_allowed, count));
        }
    }
    totals
}

fn counter(protocol: Protocol, is_allowed: bool) -> &'static AtomicU64 {
    &TOTALS[protocol as usize][usize::from(is_allowed)]
}

#[derive(Debug, Default)]
pub struct Journal(Mutex<VecDeque<Connection>>);

impl Journal {
    pub fn add(
        &self,
        target: &Target,
        name: Option<&str>,
        verdict: Verdict,
        problem: Option<String>,
    ) {
        counter(target.protocol, verdict.is_allowed).fetch_add(1, Ordering::Relaxed);
        let now = SystemTime::UNIX_EPOCH
            .elapsed()
            .unwrap_or_default()
            .as_micros() as u64;
        let mut entries = self.0.lock();
        let at_us = entries.back().map_or(now, |last| now.max(last.at_us + 1));
        if entries.len() == KEPT {
            entries.pop_front();
        }
        entries.push_back(Connection {
            at_us,
            protocol: target.protocol,
            address: target.address(),
            port: target.socket.port(),
            name: name.map(str::to_owned),
            is_allowed: verdict.is_allowed,
            rule: verdict.rule,
            problem,
        });
    }

    pub fn mentions(&self, name: Option<&str>) -> bool {
        let entries = self.0.lock();
        entries.iter().any(|entry| entry.name.as_deref() == name)
    }

    pub fn after(&self, at_us: u64) -> Vec<Connection> {
        self.0
            .lock()
            .iter()
            .filter(|entry| entry.at_us > at_us)
            .cloned()
            .collect()
    }
}
