//! Measures what forks and the replicated state cost on this machine. `deploy/bench.sh` runs this program, and its help
//! text describes each measurement. Compare results only with others of the same run.
//!
//! Forks are measured on a cluster of three agents. Requests are `fpagent` commands, sent through a node that does not
//! hold the VM and, where possible, is not the leader.

mod bare;
mod beside_etcd;
mod bucket;
mod builtin;
mod draw;
mod etcd;
mod fake_host;
mod host;
mod hosts;
mod inside;
mod many;
mod planner;
mod postcopy;
mod qmp;
mod report;
mod run;
mod scenario;
mod state;
mod store;
mod writers;
mod yardstick;

use std::{fs, path::PathBuf};

use anyhow::Context as _;
use clap::{Parser, Subcommand};

/// Measures forks and the replicated state.
#[derive(Debug, Parser)]
#[command(
    after_help = "Examples:\n  bench run --quick --json target/bench.json\n  bench raft --json target/bench.json\n  \
                  bench draw target/bench.json target/bench.svg"
)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measures forks, prints a table and writes JSON.
    Run {
        /// Measure fewer rounds; takes about five minutes.
        #[arg(long)]
        quick: bool,
        /// Run only scenarios that contain this text in their name or settings, such as `deep` or `memory_mib: 8192`.
        #[arg(long, default_value = "")]
        only: String,
        /// JSON file for the results.
        #[arg(long)]
        json: PathBuf,
        /// Also run the prototypes fork_floor.py and tracked_capture.py in this directory.
        #[arg(long)]
        prototypes: Option<PathBuf>,
    },
    /// Compares writes with those of etcd.
    Raft {
        /// Measure fewer rounds; takes about half a minute.
        #[arg(long)]
        quick: bool,
        /// JSON file for the results. Results of other commands in the file are kept.
        #[arg(long)]
        json: PathBuf,
    },
    /// Measures a cluster with 10,000 simulated VMs.
    State {
        /// Measure fewer rounds.
        #[arg(long)]
        quick: bool,
        /// JSON file for the results. Results of other commands in the file are kept.
        #[arg(long)]
        json: PathBuf,
    },
    /// Measures the disk space that the writes of a day take.
    Store {
        /// Write only a tenth of a day's writes.
        #[arg(long)]
        quick: bool,
        /// JSON file for the results. Results of other commands in the file are kept.
        #[arg(long)]
        json: PathBuf,
    },
    /// Measures how long it takes to choose nodes for 1,000 forks, in a simulated cluster of 1,000 nodes with 100,000
    /// VMs.
    Planner {
        /// Measure fewer rounds.
        #[arg(long)]
        quick: bool,
        /// JSON file for the results. Results of other commands in the file are kept.
        #[arg(long)]
        json: PathBuf,
    },
    /// Measures forks onto other hosts, and compares them with QEMU's postcopy migration.
    Hosts {
        /// Measure fewer rounds.
        #[arg(long)]
        quick: bool,
        /// JSON file for the results. Results of other commands in the file are kept.
        #[arg(long)]
        json: PathBuf,
    },
    /// Measures resumes from an S3 service, and what copies add to a pause.
    Bucket {
        /// Measure fewer rounds.
        #[arg(long)]
        quick: bool,
        /// JSON file for the results. Results of other commands in the file are kept.
        #[arg(long)]
        json: PathBuf,
    },
    /// Draws the results of `run` as SVG.
    Draw {
        /// JSON file with the results.
        from: PathBuf,
        /// SVG file to write.
        to: PathBuf,
    },
    /// Prints the results of `run` as a table.
    Show {
        /// JSON file with the results.
        from: PathBuf,
    },
}

fn main() -> anyhow::Result<()> {
    match Arguments::parse().command {
        Command::Run {
            quick,
            only,
            json,
            prototypes,
        } => {
            let mut report = report::Report {
                quick,
                ..report::Report::default()
            };
            let ran = run::run(&mut report, &only, prototypes.as_deref());
            // Saves the results that were measured before an error.
            save(&report, &json)?;
            print!("{}", report.table());
            ran
        }
        Command::Raft { quick, json } => beside(&json, |report| beside_etcd::run(report, quick)),
        Command::State { quick, json } => beside(&json, |report| state::run(report, quick)),
        Command::Store { quick, json } => beside(&json, |report| store::run(report, quick)),
        Command::Planner { quick, json } => beside(&json, |report| planner::run(report, quick)),
        Command::Hosts { quick, json } => beside(&json, |report| hosts::run(report, quick)),
        Command::Bucket { quick, json } => beside(&json, |report| bucket::run(report, quick)),
        Command::Draw { from, to } => draw::draw(&load(&from)?, &to),
        Command::Show { from } => {
            print!("{}", load(&from)?.table());
            Ok(())
        }
    }
}

/// Runs `measure`, prints the results and adds them to the JSON file. They replace earlier results of the same
/// scenarios.
fn beside(
    json: &PathBuf,
    measure: impl FnOnce(&mut report::Report) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut report = match json.exists() {
        true => load(json)?,
        false => report::Report::default(),
    };
    let mut measured = report::Report::default();
    measure(&mut measured)?;
    print!("{}", measured.table());
    report.take(measured);
    save(&report, json)
}

fn save(report: &report::Report, path: &PathBuf) -> anyhow::Result<()> {
    fs::write(path, serde_json::to_vec_pretty(report)?)
        .with_context(|| format!("cannot write {}", path.display()))
}

fn load(path: &PathBuf) -> anyhow::Result<report::Report> {
    let bytes = fs::read(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_json::from_slice(&bytes)
        .with_context(|| format!("{} is not a file with results", path.display()))
}
