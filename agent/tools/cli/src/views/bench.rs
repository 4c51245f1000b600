//! The results of `bench`, as they are printed.

use std::time::Duration;

use proto::v1::Node;
use serde::Serialize;
use units::show_size;

use super::{cell, milliseconds};
use crate::output::{Column, Row, column, printable};

#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BenchView {
    pub host: HostView,
    pub image: String,
    pub memory_bytes: u64,
    /// `None` if the busy guest was not measured.
    pub busy: Option<BusyView>,
    pub speed: Option<SpeedView>,
    pub sustained: Option<SustainedView>,
    pub items: Vec<CaseView>,
}

impl BenchView {
    /// The lines above the table.
    pub fn lines(&self) -> Vec<(&'static str, String)> {
        let mut lines = self.host.lines();
        lines.push((
            "guests",
            format!("{}, 1 CPU, {}", self.image, show_size(self.memory_bytes)),
        ));
        lines.extend(self.busy.as_ref().map(|busy| ("busy", busy.text())));
        lines.extend(self.speed.as_ref().map(|speed| ("speed", speed.text())));
        lines.extend(
            self.sustained
                .as_ref()
                .map(|sustained| ("sustained", sustained.text())),
        );

        lines
            .into_iter()
            .map(|(name, text)| (name, printable(&text).into_owned()))
            .collect()
    }
}

/// The node that was measured.
#[derive(Debug, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct HostView {
    pub node: String,
    /// Empty if the node does not report it.
    processor: String,
    pub cpus: u32,
    memory_bytes: u64,
    accelerator: String,
    qemu_version: String,
    agent_version: String,
    problems: Vec<String>,
}

impl From<Node> for HostView {
    fn from(node: Node) -> Self {
        let capacity = node.capacity.unwrap_or_default();
        Self {
            node: node.name,
            processor: capacity.processor,
            cpus: capacity.cpus,
            memory_bytes: capacity.memory_bytes,
            accelerator: capacity.accelerators.into_iter().next().unwrap_or_default(),
            qemu_version: capacity.qemu_version,
            agent_version: capacity.agent_version,
            problems: capacity.problems,
        }
    }
}

impl HostView {
    fn lines(&self) -> Vec<(&'static str, String)> {
        let accelerator = if self.accelerator == "kvm" {
            "KVM"
        } else {
            "software emulation"
        };
        let mut lines = vec![
            (
                "host",
                format!(
                    "{}, {} CPUs, {}",
                    self.node,
                    self.cpus,
                    show_size(self.memory_bytes)
                ),
            ),
            ("processor", self.processor.clone()),
            (
                "software",
                format!(
                    "fpagent {}, QEMU {} with {accelerator}",
                    self.agent_version, self.qemu_version
                ),
            ),
            ("problems", self.problems.join("; ")),
        ];

        lines.retain(|(_, text)| !text.is_empty());
        lines
    }
}

/// The work that the busy guest did.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct BusyView {
    pub filled_bytes: u64,
    pub written_bytes_per_second: u64,
}

impl BusyView {
    fn text(&self) -> String {
        format!(
            "filled {}, then wrote {}/s",
            show_size(self.filled_bytes),
            show_size(self.written_bytes_per_second)
        )
    }
}

/// How long a fork and its parent took to fill new memory.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SpeedView {
    filled_bytes: u64,
    parent_ms: f64,
    fork_ms: f64,
}

impl SpeedView {
    pub fn new(filled_bytes: u64, parent_ms: f64, fork_ms: f64) -> Self {
        Self {
            filled_bytes,
            parent_ms: milliseconds(parent_ms),
            fork_ms: milliseconds(fork_ms),
        }
    }

    fn text(&self) -> String {
        format!(
            "a fork fills {} in {:.0} ms, its parent in {:.0} ms",
            show_size(self.filled_bytes),
            self.fork_ms,
            self.parent_ms
        )
    }
}

/// What a node achieves while it is never idle.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct SustainedView {
    clients: u32,
    forks_per_second: f64,
    /// The longest time that a snapshot has waited for its sync.
    backlog_ms: f64,
}

impl SustainedView {
    pub fn new(clients: u32, forks_per_second: f64, backlog: Duration) -> Self {
        Self {
            clients,
            forks_per_second,
            backlog_ms: milliseconds(backlog.as_secs_f64() * 1e3),
        }
    }

    fn text(&self) -> String {
        format!(
            "{:.1} forks a second from {} clients; the backlog was at most {:.1} s old",
            self.forks_per_second,
            self.clients,
            self.backlog_ms / 1e3
        )
    }
}

/// A way to fork a guest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "camelCase")]
pub enum Case {
    /// The first fork after the boot.
    First,
    /// Further forks of the running guest.
    Next,
    /// Forks of one snapshot.
    Snapshot,
    /// Many forks with one request.
    Burst,
}

impl Case {
    pub fn title(self, forks: u32) -> String {
        match self {
            Self::First => "first".to_owned(),
            Self::Next => "next".to_owned(),
            Self::Snapshot => "of a snapshot".to_owned(),
            Self::Burst => format!("{forks} at once"),
        }
    }
}

/// The requests of one case. A request's times are those of its last fork.
#[derive(Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct CaseView {
    pub guest: &'static str,
    pub case: Case,
    /// Number of forks in each request.
    pub forks: u32,
    /// `None` for forks of a snapshot.
    pub pause_ms: Option<Times>,
    pub running_ms: Option<Times>,
    pub answered_ms: Option<Times>,
    /// The mean over all forks.
    pub private_bytes: u64,
    /// Why a pause was longer than expected; empty if none was.
    pub note: String,
}

impl Row for CaseView {
    const COLUMNS: &'static [Column<Self>] = &[
        column("GUEST", |case| case.guest.to_owned()),
        column("FORK", |case| case.case.title(case.forks)),
        column("PAUSE", |case| cell(&case.pause_ms, Times::text)),
        column("RUNS", |case| cell(&case.running_ms, Times::text)),
        column("ANSWERS", |case| cell(&case.answered_ms, Times::text)),
        column("MEMORY", |case| show_size(case.private_bytes)),
    ];
}

/// Measurements of one time, in milliseconds.
#[derive(Debug, Serialize)]
pub struct Times {
    median: f64,
    max: f64,
    /// In the order in which they were taken.
    samples: Vec<f64>,
}

impl Times {
    /// Returns `None` without samples.
    pub fn of(samples: impl IntoIterator<Item = f64>) -> Option<Self> {
        let samples: Vec<f64> = samples.into_iter().map(milliseconds).collect();
        let mut sorted = samples.clone();
        sorted.sort_by(f64::total_cmp);

        let max = *sorted.last()?;
        let median = f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2]);
        Some(Self {
            median: milliseconds(median),
            max,
            samples,
        })
    }

    fn text(&self) -> String {
        let Self {
            median,
            max,
            samples,
        } = self;
        let digits = usize::from(*median < 20.0);

        if samples.len() == 1 {
            format!("{median:.digits$} ms")
        } else {
            format!("{median:.digits$} ms ({max:.digits$})")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Times;

    fn text(samples: &[f64]) -> Option<String> {
        Times::of(samples.to_vec()).map(|times| times.text())
    }

    #[test]
    fn times_show_their_median_and_maximum() {
        assert_eq!(text(&[]), None);
        assert_eq!(text(&[2.54]).as_deref(), Some("2.5 ms"));
        assert_eq!(text(&[900.0, 30.0, 40.0]).as_deref(), Some("40 ms (900)"));
        assert_eq!(text(&[9.0, 1.0, 2.0, 3.0]).as_deref(), Some("2.5 ms (9.0)"));
    }
}
