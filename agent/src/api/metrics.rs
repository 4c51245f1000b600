//! The agent's metrics in Prometheus's text format ("exposition formats", version 0.0.4), at `/metrics` on the API's
//! port.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::failure::chain;
use metrics::gauge;
use raft::ticks::next_tick;

use crate::{
    metrics::{
        APPLIED, AVAILABLE, DISK, LAG, LEADER, MERGED, PRIVATE, QUORUM, READY, SHARED, TERM, VMS,
    },
    node::Node,
    vms::status::VmPhase,
};

/// The path of the metrics.
pub const PATH: &str = "metrics";
/// The content type of the metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4";
/// Interval at which measurements are aggregated, even if nobody reads them.
const PAUSE: Duration = Duration::from_secs(5);

/// Aggregates measurements until the node stops. Without this, their memory would grow while nobody reads the metrics.
pub async fn keep(node: Arc<Node>) {
    loop {
        tokio::select! {
            () = node.cancel.cancelled() => return,
            () = next_tick(PAUSE) => node.metrics.run_upkeep(),
        }
    }
}

/// Returns all metrics with current values.
pub async fn text(node: &Node) -> String {
    let status = node.cluster.raft.status();
    gauge!(TERM).set(status.term as f64);
    gauge!(LEADER).set(f64::from(u8::from(
        status.leader == Some(node.cluster.here()),
    )));
    gauge!(QUORUM).set(f64::from(u8::from(status.quorum_ok)));
    gauge!(APPLIED).set(status.applied as f64);
    gauge!(LAG).set(status.last_log.saturating_sub(status.applied) as f64);
    for (state, count) in by_state(node.vms.observe().values().map(|seen| &seen.phase)) {
        gauge!(VMS, "state" => state).set(f64::from(count));
    }
    let ready: u32 = node
        .hypervisor
        .pool
        .ready()
        .iter()
        .map(|(_, count)| count)
        .sum();
    gauge!(READY).set(f64::from(ready));
    match node.host.memory(node.vms.pids()).await {
        Ok(memory) => {
            let guests = memory.guests.unwrap_or_default();
            gauge!(PRIVATE).set(guests.private_bytes as f64);
            gauge!(SHARED).set(guests.shared_bytes as f64);
            gauge!(MERGED).set(guests.merged_bytes as f64);
            gauge!(AVAILABLE).set(memory.available_bytes as f64);
        }
        Err(error) => tracing::warn!(error = chain(&error), "the metrics lack the memory figures"),
    }
    match node.host.free_bytes() {
        Ok(bytes) => gauge!(DISK).set(bytes as f64),
        Err(error) => tracing::warn!(%error, "the metrics lack the free disk space"),
    }
    node.metrics.render()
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
