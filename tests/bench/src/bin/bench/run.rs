//! Runs the scenarios on a cluster of real agents.

use std::{
    path::Path,
    thread::sleep,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};
use serde_json::Value;

use crate::{
    builtin, host,
    report::{Report, Row, Series},
    scenario::{self, Guest, Scenario},
    yardstick::{self, Floor},
};

/// Node with the VMs. Requests are sent through another node that is not the leader, if possible.
const HOLDER: &str = "node2";
/// Pause between two measurements, in which deleted VMs disappear.
const REST: Duration = Duration::from_millis(300);

/// Runs all scenarios whose name or settings contain `only`, and adds the results to `report`.
pub fn run(report: &mut Report, only: &str, prototypes: Option<&Path>) -> anyhow::Result<()> {
    for scenario in scenario::all(report.quick) {
        let said = format!("{scenario:?}").to_lowercase();
        if !said.contains(&only.to_lowercase()) {
            continue;
        }
        eprintln!("==> {said}");
        let begun = Instant::now();
        // Each scenario has a cluster of its own, so that leftovers do not affect the next scenario.
        let mut bench = Bench::new()?;
        if report.machine.is_empty() {
            report.machine = host::describe(bench.cluster.folder())?;
        }
        let rows = match &scenario {
            Scenario::Repeated {
                memory_mib,
                fill_mib,
                rounds,
            } => bench.builtin(&format!(
                "--memory {memory_mib}M --fill {fill_mib}M --rounds {rounds} --forks 0"
            )),
            Scenario::Deep {
                guest,
                depths,
                rounds,
            } => bench.deep(*guest, depths, *rounds),
            Scenario::Ready { rounds, burst } => bench.ready(*rounds, *burst),
            Scenario::Inside { rounds, mib } => bench.inside(*rounds, *mib),
            Scenario::Burst { forks } => {
                bench.builtin(&format!("--memory 256M --rounds 0 --forks {forks}"))
            }
            Scenario::Many { forks } => bench.many(*forks),
            Scenario::Yardsticks { rounds } => yardstick::measure(&bench, *rounds, prototypes),
        };
        eprintln!("    took {:.0} s", begun.elapsed().as_secs_f64());
        bench.cluster.prints_logs = rows.is_err();
        for mut row in rows.with_context(|| format!("{scenario:?}"))? {
            row.scenario = scenario.name().to_owned();
            report.rows.push(row);
        }
    }
    Ok(())
}

/// The cluster that is measured.
pub struct Bench {
    pub cluster: Cluster,
    leader: usize,
    pub other: usize,
}

/// Results of several forks.
#[derive(Default)]
struct Costs {
    pause: Vec<f64>,
    running: Vec<f64>,
    stream: Vec<f64>,
    notes: Vec<String>,
}

impl Costs {
    fn add(&mut self, fork: &Value) -> anyhow::Result<()> {
        let mut last = 0.0_f64;
        for child in fork["children"].as_array().context("no children")? {
            anyhow::ensure!(child["error"] == "", "{child}");
            last = last.max(child["runningMs"].as_f64().context("no runningMs")?);
        }
        self.running.push(last);
        if let Some(capture) = fork["capture"].as_object() {
            self.pause
                .push(fork["pauseMs"].as_f64().context("no pause")?);
            self.notes.extend(
                capture
                    .get("note")
                    .and_then(Value::as_str)
                    .filter(|note| !note.is_empty())
                    .map(str::to_owned),
            );
        }
        Ok(())
    }

    fn row(self, what: impl Into<String>) -> Row {
        let count = self.stream.len();
        Row {
            what: what.into(),
            forks: 1,
            pause_ms: Series::of(self.pause),
            running_ms: Series::of(self.running),
            stream_kib: (count > 0).then(|| self.stream.iter().sum::<f64>() / count as f64),
            note: self.notes.into_iter().next().unwrap_or_default(),
            ..Row::default()
        }
    }
}

fn median(row: &Row) -> Option<f64> {
    row.running_ms.as_ref().map(|series| series.median)
}

/// Formats the ratio of two values, followed by `of`. Empty if a value is missing.
fn ratio(one: Option<f64>, other: Option<f64>, of: &str) -> String {
    match (one, other) {
        (Some(one), Some(other)) => format!("{:.2} {of}", one / other),
        _ => String::new(),
    }
}

impl Bench {
    fn new() -> anyhow::Result<Self> {
        let mut cluster = Cluster::start(3)?;
        cluster.prints_logs = false;
        let leader = cluster.leader()?;
        let other = (1..=3)
            .find(|node| *node != leader && *node != 2)
            .context("no third node")?;
        Ok(Self {
            cluster,
            leader,
            other,
        })
    }

    pub fn fp(&self, args: &[&str]) -> anyhow::Result<()> {
        self.cluster.node(self.other).fp(args)?.success()
    }

    pub fn json(&self, args: &[&str]) -> anyhow::Result<Value> {
        self.cluster.node(self.other).json(args)
    }

    /// Boots a VM with this load.
    pub fn boot(&self, name: &str, guest: Guest) -> anyhow::Result<()> {
        let words = if guest == Guest::Recording {
            "fp.pulse"
        } else {
            ""
        };
        self.cluster.import(name, words)?;
        self.fp(&[
            "vm", "create", name, "--image", name, "--node", HOLDER, "--wait",
        ])?;

        if guest == Guest::Idle {
            return Ok(());
        }
        self.cluster.wait_pulses(name, 10)
    }

    pub fn remove(&self, names: &[String]) -> anyhow::Result<()> {
        let names: Vec<&str> = names.iter().map(String::as_str).collect();
        self.fp(&[&["vm", "rm", "--force"], &names[..]].concat())?;
        sleep(REST);
        Ok(())
    }

    /// Creates a fork through the node `through`. Returns the command's output and the children's names.
    pub fn fork(&self, through: usize, args: &[&str]) -> anyhow::Result<(Value, Vec<String>)> {
        let fork = self
            .cluster
            .node(through)
            .json(&[&["fork"], args].concat())?;
        let children = fork["children"].as_array().context("no children")?;
        let names = children
            .iter()
            .filter_map(|child| child["name"].as_str())
            .map(str::to_owned)
            .collect();
        Ok((fork, names))
    }

    /// Creates a fork with one child, adds its results to `costs`, and deletes the child.
    fn once(&self, costs: &mut Costs, through: usize, source: &str) -> anyhow::Result<()> {
        let (fork, names) = self.fork(through, &[source])?;
        costs.add(&fork)?;
        let shown = self.cluster.node(through).json(&[
            "snapshot",
            "show",
            fork["snapshot"].as_str().context("no snapshot")?,
        ])?;
        costs.stream.extend(
            shown["streamBytes"]
                .as_f64()
                .or_else(|| shown["streamBytes"].as_str()?.parse().ok())
                .map(|bytes| bytes / 1024.0),
        );
        self.remove(&names)
    }

    fn builtin(&self, options: &str) -> anyhow::Result<Vec<Row>> {
        builtin::measure(
            &self.cluster,
            self.other,
            &format!("--node {HOLDER} {options}"),
        )
    }

    fn deep(&self, guest: Guest, depths: &[u32], rounds: u32) -> anyhow::Result<Vec<Row>> {
        self.boot("d0", guest)?;
        let (mut line, mut rows) = (vec!["d0".to_owned()], Vec::new());
        for depth in 1..=depths.iter().copied().max().unwrap_or_default() {
            let parent = line[line.len() - 1].clone();
            // The VM that is forked at depth N is itself N - 1 forks away from the booted VM.
            if depths.contains(&depth) {
                let mut costs = Costs::default();
                for _ in 0..rounds {
                    self.once(&mut costs, self.other, &parent)?;
                }
                let what = if guest == Guest::Recording {
                    ""
                } else {
                    "an idle guest at "
                };
                rows.push(costs.row(format!("{what}depth {depth}, forked {rounds} times")));
            }
            let child = format!("d{depth}");
            self.fork(self.other, &[&parent, "--name", &child])?;
            self.fp(&["vm", "pause", &parent])?;
            line.push(child);
            if guest == Guest::Recording {
                self.cluster.wait_pulses(&line[line.len() - 1], 3)?;
            } else {
                sleep(REST);
            }
        }
        self.remove(&line)?;
        Ok(rows)
    }

    /// Measures forks of a snapshot with each kind of preparation.
    fn ready(&mut self, rounds: u32, burst: u32) -> anyhow::Result<Vec<Row>> {
        self.boot("parent", Guest::Recording)?;
        self.fp(&["snapshot", "create", "parent", "s"])?;
        self.fp(&["vm", "pause", "parent"])?;
        // Measures this first, because no children are preloaded at the start.
        let mut costs = Costs::default();
        for _ in 0..rounds {
            self.once(&mut costs, self.other, "@s")?;
        }
        let mut rows = vec![costs.row("nobody asked for it, forked again and again")];
        for (what, through) in [
            ("asked at the leader", self.leader),
            ("asked at another node", self.other),
        ] {
            self.warm("@s", 4)?;
            let mut costs = Costs::default();
            for _ in 0..rounds {
                self.once(&mut costs, through, "@s")?;
                self.wait_warm("@s", 4)?;
            }
            rows.push(costs.row(format!("preloaded, {what}")));
        }
        rows.push(self.preloaded_burst(burst)?);
        self.fp(&["snapshot", "warm", "@s", "-n", "0"])?;
        self.keep_nothing_ready()?;
        // Alternates with the reference measurement, so that other load on the host affects both.
        let (mut costs, mut floor) = (Costs::default(), Floor::of(self, "@s")?);
        for _ in 0..rounds {
            floor.once()?;
            self.once(&mut costs, self.other, "@s")?;
        }
        let (floor, row) = (
            floor.row("floor, by turns with the next"),
            costs.row("nothing ready"),
        );
        let note = ratio(median(&row), median(&floor), "of the floor's time");
        rows.extend([floor, Row { note, ..row }]);
        self.restart_holder(&["--ready-forks", "0", "--waiting-processes", "2"])?;
        let mut costs = Costs::default();
        for _ in 0..rounds {
            // Waits for the spare zygote.
            sleep(2 * REST);
            self.once(&mut costs, self.other, "@s")?;
        }
        rows.push(costs.row("with a spare zygote"));
        Ok(rows)
    }

    /// Restarts the agent of the VMs' node with an option that disables preloading, except on request.
    fn keep_nothing_ready(&mut self) -> anyhow::Result<()> {
        self.restart_holder(&["--ready-forks", "0"])
    }

    /// Restarts the agent of the VMs' node with these options.
    pub fn restart_holder(&mut self, options: &[&str]) -> anyhow::Result<()> {
        let holder = self.cluster.node_mut(2);
        holder.set_options(options);
        holder.terminate()?;
        holder.start()?;
        holder.wait_answers()?;
        self.cluster.wait_online(3)?;
        self.leader = self.cluster.leader()?;
        Ok(())
    }

    fn warm(&self, snapshot: &str, count: u32) -> anyhow::Result<()> {
        self.fp(&["snapshot", "warm", snapshot, "-n", &count.to_string()])?;
        self.wait_warm(snapshot, count)
    }

    fn wait_warm(&self, snapshot: &str, count: u32) -> anyhow::Result<()> {
        wait_for("preloaded children", 5 * TIMEOUT, || {
            let shown = self.json(&["snapshot", "show", snapshot])?;
            Ok((shown["ready"].as_u64().unwrap_or_default() == u64::from(count)).then_some(()))
        })
    }

    /// Takes many preloaded children with one request.
    fn preloaded_burst(&self, forks: u32) -> anyhow::Result<Row> {
        self.warm("@s", forks)?;
        let (fork, names) = self.fork(self.other, &["@s", "-n", &forks.to_string()])?;
        self.remove(&names)?;

        let mut costs = Costs::default();
        costs.add(&fork)?;
        Ok(Row {
            forks,
            ..costs.row("preloaded, all at once")
        })
    }
}
