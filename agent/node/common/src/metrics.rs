//! Records the agent's metrics. `api::metrics` serves them. Names end in their units. Times are in seconds, and each
//! histogram bucket is twice as large as the previous one.

use std::{sync::LazyLock, time::Duration};

use prometheus::{
    GaugeVec, HistogramOpts, HistogramVec, IntCounterVec, Opts, TextEncoder, core::Collector,
};
use qemu::machine::capture::Report;

/// Upper bound of the first bucket for times, seconds, and the number of buckets. The last one ends at about a minute.
const FIRST_BUCKET: f64 = 0.000_25;
const BUCKETS: i32 = 19;

/// Declares metrics by their name without the prefix, their labels, and their description. A metric appears once it has
/// a value.
macro_rules! metrics {
    ($new:ident -> $kind:ty; $($id:ident: $name:literal $labels:expr, $help:literal;)*) => {$(
        pub static $id: LazyLock<$kind> =
            LazyLock::new(|| register($new(Opts::new(concat!("fpagent_", $name), $help), &$labels)));
    )*};
}

metrics! { counter -> IntCounterVec;
    CALLS: "calls_total" ["call", "outcome"], "answered calls, by outcome";
    CAPTURE_BYTES: "capture_bytes_total" ["when"], "memory copied by captures, ahead of the pause and while paused";
    BOOTS: "boots_total" ["method"], "complete boots of VMs, by method: from a starter, or cold";
    STARTERS: "starters_total" ["event"], "starters that were made, have failed, or were found damaged";
    CHILDREN: "fork_children_total" ["outcome"], "children of forks, by outcome";
    EGRESS: "egress_decisions_total" ["protocol", "outcome"],
        "connections and DNS queries of guests, allowed and refused";
    OPERATIONS: "operations_total" ["kind", "outcome"], "operations that have ended on this node, by outcome";
    PAGED_OUT: "paged_out_bytes_total" [], "memory of guests that was moved to disk";
    FETCHED: "fetched_bytes_total" [], "files fetched from other nodes";
    UPLOADED: "store_uploaded_bytes_total" [], "files written to the store";
    DOWNLOADED: "store_downloaded_bytes_total" [], "files read from the store";
    UPLOAD_FAILURES: "store_upload_failures_total" [], "failed attempts to upload to the store";
    DAMAGED_UPLOADS: "store_damaged_files_total" [], "files that a download found missing or damaged in the store";
    EARLY_FETCHES: "early_fetches_total" ["reason"],
        "requests for parts of files in use: awaited by a guest, or predicted by a working set";
    VOLUME_EVENTS: "volume_events_total" ["event"], "volumes that a drain has moved, failed moves, and failed servers";
    EVICTED: "evicted_bytes_total" [], "disk space freed by evicting spare copies and caches";
}

metrics! { histogram -> HistogramVec;
    CALL_TIME: "call_seconds" ["call"], "time until the answer of a call began";
    COMMIT_TIME: "raft_commit_seconds" [], "time until a change was committed and applied";
    PLAN_TIME: "reconcile_seconds" [], "time to observe the VMs and plan the next steps";
    CAPTURE_TIME: "capture_seconds" ["phase"],
        "duration of captures, by phase; pause is the time that the guest is paused";
    OPERATION_TIME: "operation_seconds" ["kind"], "duration of operations on this node";
    PHASE_TIME: "operation_phase_seconds" ["kind", "phase"], "duration of the phases of operations on this node";
    QUEUE_TIME: "queue_seconds" ["outcome"],
        "time that requests waited for capacity, by outcome: served, timeout, or full queue";
    CHILD_TIME: "fork_child_seconds" ["step"], "time from a fork's request until a child is running or ready";
}

metrics! { gauge -> GaugeVec;
    TERM: "raft_term" [], "current Raft term";
    LEADER: "raft_leader" [], "1 if this node is the leader, else 0";
    QUORUM: "raft_quorum" [], "1 if a majority of the voters answers, else 0";
    APPLIED: "raft_applied_index" [], "index of the last log entry that this node has applied";
    LAG: "raft_lag_entries" [], "log entries that this node has stored but not yet applied";
    VMS: "vms" ["state"], "VMs on this node, by the state of their process";
    OPEN_OPERATIONS: "operations" [], "operations that run on this node or wait for their turn";
    QUEUED: "queued_requests" [], "requests that wait on this node for capacity in the cluster";
    QUEUED_MEMORY: "queued_memory_bytes" [], "memory that the requests in this node's queue need";
    PLACEABLE_MEMORY: "placeable_memory_bytes" [], "memory that new VMs can get on this node";
    THROTTLED: "held_vms" [], "guests that are held because memory is short";
    READY: "ready_forks" [], "forks that are kept ready for future requests";
    PRIVATE: "guest_memory_private_bytes" [], "private memory of QEMU processes";
    SHARED: "guest_memory_shared_bytes" [], "memory that QEMU processes share";
    MERGED: "guest_memory_merged_bytes" [], "memory of QEMU processes that the kernel has merged";
    AVAILABLE: "host_memory_available_bytes" [], "available memory of the host";
    EGRESS_OPEN: "egress_connections" [], "open connections and UDP sockets of guests";
    DISK: "disk_free_bytes" [], "free disk space in the data directory's file system";
    DISK_EXCESS: "disk_excess_bytes" [], "disk space that the node wants to free; 0 below --evict-above";
    SINGLE_COPIES: "single_copy_objects" ["kind"], "suspended VMs, named snapshots and images here that one node's loss would lose";
    MISSING_COPIES: "missing_second_copies" [], "snapshots and images here that should have a second copy, and have none online";
    BACKLOG_AGE: "backlog_age_seconds" ["work"], "age of the oldest snapshot that waits for its sync, second copy or upload";
    VOLUME_BYTES: "volume_bytes" [], "size of the volumes in this node's data directory";
    VOLUME_SERVERS: "volume_servers" [], "running servers of volumes";
    VOLUME_CONNECTIONS: "volume_connections" [], "connections to this node's servers of volumes";
    STORE_WAITING: "store_waiting_bytes" [], "files that this node has yet to upload";
    STORE_BYTES: "store_bytes" [], "files and backups that the state has in the store";
    STORE_FAILING: "store_failing" ["work"], "1 while this node's uploads, or the cluster's backups or deletions, fail";
    BACKUP_AGE: "store_backup_age_seconds" [], "age of the newest backup in the store; an idle cluster writes none";
}

const NO_LABELS: &[&str] = &[];

fn counter(options: Opts, labels: &[&str]) -> prometheus::Result<IntCounterVec> {
    IntCounterVec::new(options, labels)
}

fn gauge(options: Opts, labels: &[&str]) -> prometheus::Result<GaugeVec> {
    GaugeVec::new(options, labels)
}

fn histogram(options: Opts, labels: &[&str]) -> prometheus::Result<HistogramVec> {
    let buckets = (0..BUCKETS).map(|step| FIRST_BUCKET * f64::from(1 << step));
    HistogramVec::new(
        HistogramOpts::from(options).buckets(buckets.collect()),
        labels,
    )
}

#[expect(
    clippy::expect_used,
    reason = "the names and labels are the constants above"
)]
fn register<M: Collector + Clone + 'static>(metric: prometheus::Result<M>) -> M {
    let registered =
        metric.and_then(|metric| prometheus::register(Box::new(metric.clone())).map(|()| metric));
    registered.expect("each metric has a valid name of its own")
}

/// Returns all metrics in Prometheus's text format.
pub fn render() -> String {
    declare_rare_events();

    let mut text = String::new();
    if let Err(error) = TextEncoder.encode_utf8(&prometheus::gather(), &mut text) {
        tracing::warn!(%error, "the metrics are incomplete");
    }
    text
}

/// Gives the counters of rare events the value 0. Otherwise Prometheus would not see the first event as an increase.
fn declare_rare_events() {
    for event in ["failed", "damaged"] {
        STARTERS.with_label_values(&[event]);
    }
    for event in ["move-failed", "server-failed"] {
        VOLUME_EVENTS.with_label_values(&[event]);
    }
    PAGED_OUT.with_label_values(NO_LABELS);
    EVICTED.with_label_values(NO_LABELS);
    UPLOADED.with_label_values(NO_LABELS);
    DOWNLOADED.with_label_values(NO_LABELS);
    UPLOAD_FAILURES.with_label_values(NO_LABELS);
    DAMAGED_UPLOADS.with_label_values(NO_LABELS);
    for outcome in ["served", "timeout", "full"] {
        QUEUE_TIME.with_label_values(&[outcome]);
    }
    for kind in ["snapshot", "fork", "reset", "suspend", "move"] {
        OPERATIONS.with_label_values(&[kind, "failed"]);
    }
}

/// Sets a gauge without labels.
pub fn set(gauge: &GaugeVec, value: u64) {
    gauge.with_label_values(NO_LABELS).set(value as f64);
}

fn observe(histogram: &HistogramVec, labels: &[&str], time: Duration) {
    histogram
        .with_label_values(labels)
        .observe(time.as_secs_f64());
}

/// Records an answered call.
pub fn call(call: &str, outcome: &'static str, took: Duration) {
    CALLS.with_label_values(&[call, outcome]).inc();
    observe(&CALL_TIME, &[call], took);
}

/// Records the time until a change was committed and applied.
pub fn commit(took: Duration) {
    observe(&COMMIT_TIME, &[], took);
}

/// Records the duration of a reconciler run.
pub fn planned(took: Duration) {
    observe(&PLAN_TIME, &[], took);
}

/// Records a boot whose guest has become ready.
pub fn boot(method: &str) {
    BOOTS.with_label_values(&[method]).inc();
}

/// Records that a starter was made or given up.
pub fn starter(event: &str) {
    STARTERS.with_label_values(&[event]).inc();
}

/// Records a move of a volume, or a failure of its server.
pub fn volume(event: &str) {
    VOLUME_EVENTS.with_label_values(&[event]).inc();
}

/// Records a capture of a guest.
pub fn capture(report: &Report) {
    for (phase, time) in [
        ("pause", report.pause),
        ("ahead", report.ahead),
        ("stop", report.stop),
        ("disk", report.disk),
        ("devices", report.devices),
        ("scan", report.scan),
        ("copy", report.copy),
        ("cont", report.cont),
        ("write", report.write),
    ] {
        observe(&CAPTURE_TIME, &[phase], time);
    }
    CAPTURE_BYTES
        .with_label_values(&["ahead"])
        .inc_by(report.ahead_bytes);
    CAPTURE_BYTES
        .with_label_values(&["paused"])
        .inc_by(report.paused_bytes);
}

/// Records a child of a fork: the times until it was running and ready (0 if it did not become ready), or its failure.
pub fn child(running: Duration, ready: Duration, failed: bool) {
    let outcome = if failed { "failed" } else { "running" };
    CHILDREN.with_label_values(&[outcome]).inc();
    if failed {
        return;
    }
    observe(&CHILD_TIME, &["running"], running);
    if !ready.is_zero() {
        observe(&CHILD_TIME, &["ready"], ready);
    }
}

/// Takes over the figures of the egress proxy, which counts while no agent runs.
pub fn egress(counts: &egress::control::Counts) {
    for (protocol, is_allowed, total) in &counts.decisions {
        let outcome = if *is_allowed { "allowed" } else { "refused" };
        let counter = EGRESS.with_label_values(&[protocol.name(), outcome]);
        // A smaller total comes from a new proxy.
        if *total < counter.get() {
            counter.reset();
        }
        counter.inc_by(total.saturating_sub(counter.get()));
    }
    set(&EGRESS_OPEN, counts.open);
}

/// Records bytes of a file that came from another node.
pub fn fetched(bytes: usize) {
    FETCHED.with_label_values(NO_LABELS).inc_by(bytes as u64);
}

/// Counts a request for a part of a file that is fetched before the rest.
pub fn fetched_early(reason: &str) {
    EARLY_FETCHES.with_label_values(&[reason]).inc();
}

/// Records bytes of a file that were written to the bucket.
pub fn uploaded(bytes: usize) {
    UPLOADED.with_label_values(NO_LABELS).inc_by(bytes as u64);
}

/// Records bytes of a file that came from the bucket.
pub fn downloaded(bytes: usize) {
    DOWNLOADED.with_label_values(NO_LABELS).inc_by(bytes as u64);
}

pub fn upload_failed() {
    UPLOAD_FAILURES.with_label_values(NO_LABELS).inc();
}

pub fn damaged_upload() {
    DAMAGED_UPLOADS.with_label_values(NO_LABELS).inc();
}

/// Records disk space that an eviction has freed.
pub fn evicted(bytes: u64) {
    EVICTED.with_label_values(NO_LABELS).inc_by(bytes);
}

/// Records an operation that has ended.
pub fn operation(kind: &str, outcome: &str, took: Duration) {
    OPERATIONS.with_label_values(&[kind, outcome]).inc();
    observe(&OPERATION_TIME, &[kind], took);
}

/// Records a phase of an operation that has ended.
pub fn operation_phase(kind: &str, phase: &str, took: Duration) {
    observe(&PHASE_TIME, &[kind, phase], took);
}

/// Records the end of a request's wait for room.
pub fn left_queue(outcome: &str, waited: Duration) {
    observe(&QUEUE_TIME, &[outcome], waited);
}

/// Records memory of a guest that was moved to disk.
pub fn paged_out(bytes: u64) {
    PAGED_OUT.with_label_values(NO_LABELS).inc_by(bytes);
}
