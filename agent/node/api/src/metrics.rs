//! The agent's metrics in Prometheus's text format ("exposition formats", version 0.0.4), at `/metrics` on the API's
//! port.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::failure::chain;
use common::metrics::{
    self, APPLIED, AVAILABLE, DISK, LAG, LEADER, MERGED, PRIVATE, QUORUM, READY, SHARED, TERM, VMS,
    set,
};
use control::node::Node;
use domain::{Bucket, Holding, NodeId, Safety, Snapshot, State};
use tokio::task::spawn_blocking;
use vms::status::VmPhase;

/// The path of the metrics.
pub const PATH: &str = "metrics";
/// The content type of the metrics.
pub const CONTENT_TYPE: &str = "text/plain; version=0.0.4";

/// Returns all metrics with current values.
pub async fn text(node: &Arc<Node>) -> String {
    update_raft(node);
    update_work(node);
    update_demand(node);
    update_host(node).await;

    // These visit all snapshots and files, which must not block other calls.
    let node = Arc::clone(node);
    let updated = spawn_blocking(move || {
        update_copies(&node);
        update_backlog(&node);
        update_store(&node);
        update_volumes(&node);
    });
    if let Err(error) = updated.await {
        tracing::warn!(%error, "the metrics lack the copies and the store");
    }

    metrics::render()
}

fn update_raft(node: &Node) {
    let status = node.cluster.raft.status();
    set(&TERM, status.term);
    set(
        &LEADER,
        u64::from(status.leader == Some(node.cluster.here())),
    );
    set(&QUORUM, node.cluster.has_quorum().into());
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

/// The sums over all nodes tell a scaler whether the cluster needs more hosts, or fewer.
fn update_demand(node: &Node) {
    let cluster = &node.cluster;
    let placeable = node
        .host
        .room()
        .map(|room| cluster.state().placeable_bytes(cluster.here(), room));
    set(&metrics::PLACEABLE_MEMORY, placeable.unwrap_or(0));
    set(&metrics::QUEUED_MEMORY, cluster.queue.memory_bytes());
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

/// Each object counts on one node, so that the sums are those of the cluster.
fn update_copies(node: &Node) {
    let state = node.cluster.state();
    let here = node.cluster.here();
    let online = node.cluster.heartbeats.online();
    let is_online = |node| online.as_ref().is_none_or(|online| online.contains(&node));
    let counts_here =
        |nodes: &BTreeSet<NodeId>| nodes.iter().find(|node| is_online(**node)) == Some(&here);

    let snapshots: Vec<_> = state
        .snapshots
        .values()
        .filter(|snapshot| counts_here(&snapshot.nodes))
        .collect();
    let images = state
        .images
        .values()
        .filter(|image| counts_here(&image.nodes));
    let missing = (snapshots
        .iter()
        .map(|snapshot| Holding::Snapshot(snapshot.id)))
    .chain(images.map(|image| Holding::Image(image.id)))
    .filter(|object| state.nodes.len() > 1 && state.lacks_second_copy(*object, is_online));
    set(&metrics::MISSING_COPIES, missing.count() as u64);

    let suspensions = state.vms.of(here).filter_map(|vm| state.suspension_of(vm));
    set_single_copies(
        &state,
        "vm",
        suspensions.map(|snapshot| Holding::Snapshot(snapshot.id)),
    );

    let named = snapshots
        .iter()
        .filter(|snapshot| snapshot.is_named() && !snapshot.is_build_cache());
    set_single_copies(
        &state,
        "snapshot",
        named.map(|snapshot| Holding::Snapshot(snapshot.id)),
    );

    let images = state
        .images
        .values()
        .filter(|image| counts_here(&image.nodes));
    set_single_copies(
        &state,
        "image",
        images.map(|image| Holding::Image(image.id)),
    );
}

/// A snapshot's copy and its upload wait for its sync, so these ages include that time.
fn update_backlog(node: &Node) {
    let state = node.cluster.state();
    let here = node.cluster.here();
    let has_store = state.writable_bucket().is_some();

    let set_age = |work, is_waiting: &dyn Fn(&Snapshot) -> bool| {
        let waiting = state
            .snapshots
            .values()
            .filter(|snapshot| snapshot.nodes.contains(&here) && is_waiting(snapshot));
        let oldest = waiting.map(|snapshot| snapshot.created_at).min();
        let age_ms = oldest.map_or(0, |created_at| {
            node.cluster.now().saturating_sub(created_at)
        });
        metrics::BACKLOG_AGE
            .with_label_values(&[work])
            .set(age_ms as f64 / 1e3);
    };

    set_age("sync", &|snapshot| {
        snapshot
            .content
            .as_ref()
            .is_some_and(|content| content.safety == Safety::Memory)
    });
    set_age("copy", &|snapshot| {
        state.nodes.len() > 1 && state.lacks_second_copy(Holding::Snapshot(snapshot.id), |_| true)
    });
    set_age("upload", &|snapshot| {
        has_store && !snapshot.is_in_bucket && state.belongs_in_bucket(snapshot)
    });
}

fn set_single_copies(state: &State, kind: &str, objects: impl Iterator<Item = Holding>) {
    let count = objects
        .filter(|object| state.has_single_copy(*object))
        .count();
    metrics::SINGLE_COPIES
        .with_label_values(&[kind])
        .set(count as f64);
}

fn update_volumes(node: &Node) {
    let state = node.cluster.state();
    let here = state.volumes_to_move(node.cluster.here());
    set(
        &metrics::VOLUME_BYTES,
        here.map(|volume| volume.used_bytes).sum(),
    );

    let connections = node.volumes.servers.slots.connections();
    set(&metrics::VOLUME_SERVERS, connections.len() as u64);
    set(
        &metrics::VOLUME_CONNECTIONS,
        connections.iter().sum::<usize>() as u64,
    );
}

fn update_store(node: &Node) {
    let state = node.cluster.state();
    let bucket = state.bucket.as_ref();
    let uploads = node.storage.transfers.uploads.status();
    set(
        &metrics::STORE_WAITING,
        bucket.map_or(0, |_| uploads.pending_bytes),
    );
    set(&metrics::STORE_BYTES, bucket.map_or(0, stored_bytes));

    for (work, is_failing) in [
        ("uploads", bucket.is_some() && uploads.last_error.is_some()),
        (
            "backups",
            bucket.is_some_and(|bucket| !bucket.backups.problem.is_empty()),
        ),
    ] {
        metrics::STORE_FAILING
            .with_label_values(&[work])
            .set(is_failing.into());
    }

    match bucket.and_then(|bucket| bucket.backups.newest()) {
        Some((_, backup)) => set(
            &metrics::BACKUP_AGE,
            node.cluster.now().saturating_sub(backup.taken_at) / 1000,
        ),
        None => metrics::BACKUP_AGE.reset(),
    }
}

fn stored_bytes(bucket: &Bucket) -> u64 {
    let files = bucket.files.values().map(|file| file.stored_bytes);
    files
        .chain(
            bucket
                .backups
                .kept
                .values()
                .map(|backup| backup.stored_bytes),
        )
        .sum()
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
