//! The results, which are stored as JSON and printed as tables.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

/// Summary of several measurements of one value.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Series {
    /// Number of measurements.
    pub n: usize,
    pub median: f64,
    /// The 99th percentile; the maximum if there are fewer than 100 measurements.
    pub p99: f64,
    /// The maximum.
    pub max: f64,
}

impl Series {
    /// Summarizes values in any order; `None` if there are none.
    pub fn of(mut values: Vec<f64>) -> Option<Self> {
        values.sort_by(f64::total_cmp);
        let n = values.len();
        let at = |share: f64| {
            values
                .get(((n as f64 * share).ceil() as usize).clamp(1, n.max(1)) - 1)
                .copied()
        };
        Some(Self {
            n,
            median: at(0.5)?,
            p99: at(0.99)?,
            max: *values.last()?,
        })
    }
}

/// A result of a scenario with forks.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Row {
    /// Name of the scenario.
    pub scenario: String,
    /// What was measured.
    pub what: String,
    /// Number of forks per request; 0 for reference values.
    pub forks: u32,
    /// Pause of the parent by QEMU's timestamps, in milliseconds.
    pub pause_ms: Option<Series>,
    /// Time from the arrival of the request until `cont` has returned for the last child, in milliseconds.
    pub running_ms: Option<Series>,
    /// Processor time of agents and children per fork, in milliseconds. Measured with paused guests.
    pub cpu_ms: Option<f64>,
    /// Host memory per fork, in MiB: its private memory, or in the scenario `many` the decrease of MemAvailable.
    pub memory_mib: Option<f64>,
    /// Size of a fork's stream, which contains devices and changed memory, in KiB.
    pub stream_kib: Option<f64>,
    /// Additional information.
    pub note: String,
}

/// Results of writes to one cluster.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Writes {
    /// Name of the cluster's software.
    pub who: String,
    /// Number of writers.
    pub writers: u32,
    /// Duration of a write, in milliseconds.
    pub ms: Series,
    /// Writes per second, of all writers together.
    pub per_second: f64,
    /// Processor time of the cluster's processes per write, in milliseconds.
    pub cpu_ms: f64,
}

/// A measured value with its limit.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Held {
    /// Name of the scenario.
    pub scenario: String,
    /// What was measured.
    pub what: String,
    /// The measured value.
    pub measured: f64,
    /// Unit of the value; empty for a ratio.
    pub unit: String,
    /// The limit.
    pub bound: f64,
    /// True for an upper limit, false for a lower limit.
    pub at_most: bool,
    /// Additional information.
    #[serde(default)]
    pub note: String,
}

impl Held {
    /// Creates a value with an upper limit.
    pub fn at_most(scenario: &str, what: &str, measured: f64, bound: f64, unit: &str) -> Self {
        Self {
            scenario: scenario.to_owned(),
            what: what.to_owned(),
            measured,
            unit: unit.to_owned(),
            bound,
            at_most: true,
            note: String::new(),
        }
    }

    /// Creates a value with a lower limit.
    pub fn at_least(scenario: &str, what: &str, measured: f64, bound: f64, unit: &str) -> Self {
        Self {
            at_most: false,
            ..Self::at_most(scenario, what, measured, bound, unit)
        }
    }

    /// Adds a note.
    pub fn noted(self, note: impl Into<String>) -> Self {
        Self {
            note: note.into(),
            ..self
        }
    }

    /// True if the value is within its limit.
    pub fn is_kept(&self) -> bool {
        match self.at_most {
            true => self.measured <= self.bound,
            false => self.measured >= self.bound,
        }
    }
}

/// All results of a run.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Report {
    /// Description of the machine, as names and values.
    pub machine: Vec<(String, String)>,
    /// True for a short run.
    pub quick: bool,
    /// Results of scenarios with forks.
    pub rows: Vec<Row>,
    /// Results of the comparison with etcd.
    #[serde(default)]
    pub writes: Vec<Writes>,
    /// Values with limits.
    #[serde(default)]
    pub held: Vec<Held>,
}

impl Report {
    /// Adds the results of another run. They replace results of the same scenarios.
    pub fn take(&mut self, other: Self) {
        for (name, value) in other.machine {
            self.machine.retain(|(known, _)| *known != name);
            self.machine.push((name, value));
        }
        if !other.writes.is_empty() {
            self.writes = other.writes;
        }
        let again = |scenario: &str| other.held.iter().any(|held| held.scenario == scenario);
        self.held.retain(|held| !again(&held.scenario));
        self.held.extend(other.held);
        let again = |scenario: &str| other.rows.iter().any(|row| row.scenario == scenario);
        self.rows.retain(|row| !again(&row.scenario));
        self.rows.extend(other.rows);
    }

    /// Formats the results as tables.
    pub fn table(&self) -> String {
        let mut text = String::new();
        // Writing to a string cannot fail.
        for (name, value) in &self.machine {
            let _ = writeln!(text, "{name:12} {value}");
        }
        self.forks(&mut text);
        self.written(&mut text);
        self.bounds(&mut text);
        text
    }

    fn forks(&self, text: &mut String) {
        if self.rows.is_empty() {
            return;
        }
        let _ = writeln!(
            text,
            "\n{:11} {:44} {:>5} {:>22} {:>22} {:>8} {:>8} {:>9}  note",
            "scenario",
            "what",
            "forks",
            "pause ms: median (p99)",
            "running ms: med. (p99)",
            "CPU ms",
            "MiB",
            "stream KiB"
        );
        for row in &self.rows {
            let series = |series: &Option<Series>| {
                series.as_ref().map_or_else(
                    || "-".to_owned(),
                    |s| format!("{:.1} ({:.1}) n={}", s.median, s.p99, s.n),
                )
            };
            let number = |value: Option<f64>| {
                value.map_or_else(|| "-".to_owned(), |value| format!("{value:.1}"))
            };
            let _ = writeln!(
                text,
                "{:11} {:44} {:>5} {:>22} {:>22} {:>8} {:>8} {:>9}  {}",
                row.scenario,
                row.what,
                row.forks,
                series(&row.pause_ms),
                series(&row.running_ms),
                number(row.cpu_ms),
                number(row.memory_mib),
                number(row.stream_kib),
                row.note
            );
        }
    }

    fn written(&self, text: &mut String) {
        if self.writes.is_empty() {
            return;
        }
        let _ = writeln!(
            text,
            "\n{:10} {:>7} {:>8} {:>9} {:>9} {:>9} {:>10} {:>10}",
            "who", "writers", "writes", "p50 ms", "p99 ms", "max ms", "writes/s", "CPU ms"
        );
        for row in &self.writes {
            let _ = writeln!(
                text,
                "{:10} {:>7} {:>8} {:>9.2} {:>9.2} {:>9.2} {:>10.0} {:>10.3}",
                row.who,
                row.writers,
                row.ms.n,
                row.ms.median,
                row.ms.p99,
                row.ms.max,
                row.per_second,
                row.cpu_ms
            );
        }
    }

    fn bounds(&self, text: &mut String) {
        if self.held.is_empty() {
            return;
        }
        let _ = writeln!(
            text,
            "\n{:8} {:58} {:>14} {:>18}  kept  note",
            "scenario", "what", "measured", "limit"
        );
        for held in &self.held {
            let word = if held.at_most { "at most" } else { "at least" };
            let kept = if held.is_kept() { "yes" } else { "NO" };
            let _ = writeln!(
                text,
                "{:8} {:58} {:>14} {:>18}  {kept:4}  {}",
                held.scenario,
                held.what,
                figure(held.measured, &held.unit),
                format!("{word} {}", figure(held.bound, &held.unit)),
                held.note
            );
        }
    }
}

/// Formats a value with its unit. Values below 10 have two decimal places, others have one.
fn figure(value: f64, unit: &str) -> String {
    let digits = if value < 10.0 { 2 } else { 1 };
    format!("{value:.digits$} {unit}").trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summarizes_many_and_few_values() {
        let series = Series::of((1..=200).map(f64::from).rev().collect()).unwrap();
        assert_eq!(
            (series.n, series.median, series.p99, series.max),
            (200, 100.0, 198.0, 200.0)
        );
        let few = Series::of(vec![3.0, 1.0]).unwrap();
        assert_eq!((few.median, few.p99), (1.0, 3.0));
        assert!(Series::of(vec![]).is_none());
    }

    #[test]
    fn upper_and_lower_limits_are_checked() {
        let most = |measured| Held::at_most("x", "y", measured, 1.15, "").is_kept();
        let least = |measured| Held::at_least("x", "y", measured, 1.5, "").is_kept();
        assert!(most(1.15) && !most(1.16));
        assert!(least(1.5) && !least(1.49));
    }
}
