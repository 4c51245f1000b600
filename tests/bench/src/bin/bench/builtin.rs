//! Runs `fpagent bench`, and turns its results into rows.

use harness::cluster::Cluster;
use serde::Deserialize;

use crate::report::{Row, Series};

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Results {
    memory_bytes: u64,
    items: Vec<Case>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Case {
    guest: String,
    case: String,
    forks: u32,
    pause_ms: Option<Times>,
    running_ms: Times,
    answered_ms: Times,
    private_bytes: f64,
    note: String,
}

#[derive(Deserialize)]
struct Times {
    median: f64,
    samples: Vec<f64>,
}

/// Runs the command through a node, with these options.
pub fn measure(cluster: &Cluster, through: usize, options: &str) -> anyhow::Result<Vec<Row>> {
    cluster.import("tiny", "")?;
    let words: Vec<&str> = ["bench"].into_iter().chain(options.split(' ')).collect();
    let results: Results = serde_json::from_value(cluster.node(through).json(&words)?)?;

    let memory_mib = results.memory_bytes >> 20;
    Ok(results
        .items
        .into_iter()
        .map(|case| row(case, memory_mib))
        .collect())
}

fn row(case: Case, memory_mib: u64) -> Row {
    Row {
        what: format!("{} guest of {memory_mib} MiB: {}", case.guest, case.case),
        forks: case.forks,
        pause_ms: case.pause_ms.and_then(|times| Series::of(times.samples)),
        running_ms: Series::of(case.running_ms.samples),
        memory_mib: Some(case.private_bytes / f64::from(1 << 20)),
        note: format!(
            "answers after {:.0} ms. {}",
            case.answered_ms.median, case.note
        ),
        ..Row::default()
    }
}
