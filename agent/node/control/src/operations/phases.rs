//! Records where the time of each operation goes on this node: for `op show`, tracing spans, metrics and the log.

use std::{collections::BTreeMap, convert::Infallible, sync::Arc, time::Duration};

use common::metrics;
use domain::{KEPT_OPERATIONS, OperationId, OperationKind};
use parking_lot::Mutex;
use qemu::fork_server::NoCopy;
use tokio::time::{Instant, sleep};
use tracing::Span;
use vms::launcher::ProcessOrigin;

/// Time after which an operation is logged as slow.
const SLOW: Duration = Duration::from_secs(10);

/// A part of an operation. docs/monitoring.md describes each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Phase {
    Commit,
    Queue,
    Capture,
    Peer,
    Transfer,
    Load,
    Start,
    Sync,
    Stop,
    Report,
}

impl Phase {
    /// The name that users see.
    pub fn name(self) -> &'static str {
        match self {
            Self::Commit => "commit",
            Self::Queue => "queue",
            Self::Capture => "capture",
            Self::Peer => "peer",
            Self::Transfer => "transfer",
            Self::Load => "load",
            Self::Start => "start",
            Self::Sync => "sync",
            Self::Stop => "stop",
            Self::Report => "report",
        }
    }
}

/// The time that an operation has spent in one phase.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PhaseTime {
    pub phase: Phase,
    pub duration: Duration,
    /// True if the operation is in this phase now.
    pub is_current: bool,
    /// How the node went about it. Often empty.
    pub note: String,
}

/// The phases of one operation.
#[derive(Debug)]
pub(super) struct Timeline {
    kind: &'static str,
    /// When this node learned of the operation.
    pub begun: Instant,
    progress: Mutex<Progress>,
}

#[derive(Debug)]
struct Progress {
    /// In the order in which the phases first began.
    times: Vec<PhaseTime>,
    /// When `times` was brought up to date.
    updated: Instant,
    /// The span of the current phase.
    span: Span,
    /// How many emulated guests got their processes in each way.
    origins: BTreeMap<ProcessOrigin, u32>,
}

impl Progress {
    fn update(&mut self) {
        let now = Instant::now();
        if let Some(current) = self.times.iter_mut().find(|time| time.is_current) {
            current.duration += now - self.updated;
        }
        self.updated = now;
    }

    fn end_phase(&mut self) {
        self.update();
        if let Some(current) = self.times.iter_mut().find(|time| time.is_current) {
            current.is_current = false;
            let took = current.duration;
            tracing::debug!(parent: &self.span, ?took, "a phase has ended");
        }
        self.span = Span::none();
    }
}

impl Timeline {
    /// Begins in [`Phase::Commit`].
    pub fn new(kind: OperationKind, begun: Instant) -> Self {
        let kind = match kind {
            OperationKind::Snapshot => "snapshot",
            OperationKind::Fork => "fork",
            OperationKind::Reset => "reset",
            OperationKind::Suspend => "suspend",
            OperationKind::Move => "move",
        };
        let progress = Progress {
            times: vec![PhaseTime {
                phase: Phase::Commit,
                duration: Duration::ZERO,
                is_current: true,
                note: String::new(),
            }],
            updated: begun,
            origins: BTreeMap::new(),
            span: tracing::debug_span!("phase", name = Phase::Commit.name()),
        };
        Self {
            kind,
            begun,
            progress: Mutex::new(progress),
        }
    }

    /// Ends the current phase and begins `phase`. The times of a repeated phase add up.
    pub fn enter(&self, phase: Phase) {
        let mut progress = self.progress.lock();
        progress.end_phase();

        progress.span = tracing::debug_span!("phase", name = phase.name());
        match progress.times.iter_mut().find(|time| time.phase == phase) {
            Some(time) => time.is_current = true,
            None => progress.times.push(PhaseTime {
                phase,
                duration: Duration::ZERO,
                is_current: true,
                note: String::new(),
            }),
        }
    }

    pub fn note_origin(&self, origin: Option<ProcessOrigin>) {
        // Under KVM there is no choice.
        if let Some(origin) = origin.filter(|origin| *origin != ProcessOrigin::Loaded(NoCopy::Kvm))
        {
            *self.progress.lock().origins.entry(origin).or_default() += 1;
        }
    }

    fn times(&self) -> Vec<PhaseTime> {
        let mut progress = self.progress.lock();
        progress.update();

        let mut times = progress.times.clone();
        if let Some(load) = times.iter_mut().find(|time| time.phase == Phase::Load) {
            let notes = progress.origins.iter().map(|(origin, count)| match origin {
                ProcessOrigin::Copied => format!("{count} copied from a fork server"),
                ProcessOrigin::Loaded(reason) => format!("{count} loaded, because {reason}"),
            });
            load.note = Vec::from_iter(notes).join("; ");
        }
        times
    }

    /// Logs the current phase once the operation is slow, and then at doubling intervals.
    pub async fn log_while_slow(&self) -> Infallible {
        let mut interval = SLOW;
        loop {
            sleep(interval).await;
            interval *= 2;
            let current = self.times().into_iter().find(|time| time.is_current);
            let phase = current.map(|time| time.phase.name());
            tracing::warn!(kind = self.kind, phase, age = ?self.begun.elapsed(), "an operation is slow");
        }
    }

    /// Ends the last phase, and records the operation in the metrics.
    pub fn finish(&self, outcome: &'static str) {
        self.progress.lock().end_phase();
        let times = self.times();
        let took = self.begun.elapsed();

        metrics::operation(self.kind, outcome, took);
        for time in &times {
            metrics::operation_phase(self.kind, time.phase.name(), time.duration);
        }

        if took >= SLOW
            && let Some(longest) = times.iter().max_by_key(|time| time.duration)
        {
            let phase = longest.phase.name();
            tracing::warn!(kind = self.kind, ?took, phase, phase_took = ?longest.duration, "a slow operation has ended");
        }
    }
}

/// The timelines of the newest operations, as many as the state keeps.
#[derive(Debug, Default)]
pub(super) struct Timelines(Mutex<BTreeMap<OperationId, Arc<Timeline>>>);

impl Timelines {
    pub fn add(&self, operation: OperationId, timeline: &Arc<Timeline>) {
        let mut timelines = self.0.lock();
        timelines.insert(operation, Arc::clone(timeline));
        if timelines.len() > KEPT_OPERATIONS {
            timelines.pop_first();
        }
    }

    /// Empty if this agent has not worked on the operation.
    pub fn of(&self, operation: OperationId) -> Vec<PhaseTime> {
        self.0
            .lock()
            .get(&operation)
            .map_or_else(Vec::new, |timeline| timeline.times())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_repeated_phase_adds_up() {
        let timeline = Timeline::new(OperationKind::Fork, Instant::now());
        for (phase, seconds) in [(Phase::Load, 1), (Phase::Start, 2), (Phase::Load, 4)] {
            timeline.enter(phase);
            sleep(Duration::from_secs(seconds)).await;
        }

        let times: Vec<_> = timeline
            .times()
            .iter()
            .map(|time| (time.phase.name(), time.duration.as_secs(), time.is_current))
            .collect();

        assert_eq!(
            times,
            [("commit", 0, false), ("load", 5, true), ("start", 2, false)]
        );
    }
}
