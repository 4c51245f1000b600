//! The agent's metrics in Prometheus's text format ("exposition formats", version 0.0.4), at `/metrics` on the API's
//! port.

use std::collections::BTreeMap;

use client::failure::chain;

use crate::{
    metrics::{
        self, APPLIED, AVAILABLE, DISK, LAG, LEADER, MERGED, PRIVATE, QUORUM, READY, SHARED, TERM,
        VMS, set,
    },
    node::Node,
    vms::status::VmPhase,
};

/// The path of the metrics.
pub const PATH: &str = "metrics";
/// The content type of the metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Returns all metrics with current values.
pub async fn text(node: &Node) -> String {
    update_raft(node);
    update_work(node);
    update_host(node).await;
    metrics::render()
}

fn update_raft(node: &Node) {
    let status = node.cluster.raft.status();
    set(&TERM, status.term);
    set(
        &LEADER,
        u64::from(status.leader == Some(node.cluster.here())),
    );
    set(&QUORUM, status.quorum_ok.into());
    set(&APPLIED, status.applied);
    set(&LAG, status.last_log.saturating_sub(status.applied));
}

fn update_work(node: &Node) {
    for (state, count) in by_state(node.vms.observe().values().map(|status| &status.phase)) {
        VMS.with_label_values(&[state]).set(f64::from(count));
    }
    let ready: u32 = node.pool.ready().iter().map(|(_, count)| count).sum();
    set(&READY, ready.into());
    set(&metrics::THROTTLED, node.vms.count_throttled() as u64);
    set(&metrics::QUEUED, node.cluster.queue.count().into());
    set(
        &metrics::OPEN_OPERATIONS,
        node.operations.running().len() as u64,
    );
}

async fn update_host(node: &Node) {
    match node.host.memory(node.vms.pids()).await {
        Ok(memory) => {
            let guests = memory.guests.unwrap_or_default();
            set(&PRIVATE, guests.private_bytes);
            set(&SHARED, guests.shared_bytes);
            set(&MERGED, guests.merged_bytes);
            set(&AVAILABLE, memory.available_bytes);
        }
        Err(error) => tracing::warn!(error = chain(&error), "the metrics lack the memory figures"),
    }
    match node.host.free_bytes() {
        Ok(bytes) => set(&DISK, bytes),
        Err(error) => tracing::warn!(%error, "the metrics lack the free disk space"),
    }
    match node.egress.counts().await {
        Ok(counts) => metrics::egress(&counts),
        Err(error) => tracing::warn!(%error, "the metrics lack the guests' connections"),
    }
}

/// Counts the VMs in each state. States without a VM are included, so that their gauges return to zero.
fn by_state<'a>(vms: impl Iterator<Item = &'a VmPhase>) -> BTreeMap<&'static str, u32> {
    let all = ["absent", "booting", "ended", "paused", "running", "unknown"];
    let mut counts: BTreeMap<_, u32> = all.into_iter().map(|state| (state, 0)).collect();
    for phase in vms {
        let state = match phase {
            VmPhase::Unknown => "unknown",
            VmPhase::Absent => "absent",
            VmPhase::Booting { .. } => "booting",
            VmPhase::Running { .. } => "running",
            VmPhase::Paused { .. } => "paused",
            VmPhase::Ended { .. } => "ended",
        };
        *counts.entry(state).or_default() += 1;
    }
    counts
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn states_without_a_vm_are_counted_too() {
        let vms = [
            VmPhase::Running { boot: 1 },
            VmPhase::Running { boot: 2 },
            VmPhase::Absent,
        ];
        let counts = by_state(vms.iter());
        assert_eq!(
            (counts["running"], counts["absent"], counts["paused"]),
            (2, 1, 0)
        );
        assert_eq!(counts.len(), 6);
    }
}
