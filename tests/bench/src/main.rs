//! The benchmarks of `deploy/bench.sh` that need the test harness or the agent's own libraries. Each prints its figures.

mod bare;
mod beside_etcd;
mod bucket;
mod etcd;
mod failover;
mod fake_host;
mod figure;
mod hosts;
mod migration;
mod planner;
mod process;
mod qmp;
mod state;
mod store;
mod writers;

use clap::{Parser, ValueEnum};

/// Runs one benchmark. `deploy/bench.sh --help` describes them.
#[derive(Debug, Parser)]
struct Arguments {
    benchmark: Benchmark,
    /// Measure fewer rounds.
    #[arg(long)]
    quick: bool,
}

#[derive(Debug, Clone, Copy, ValueEnum)]
enum Benchmark {
    Raft,
    State,
    Failover,
    Store,
    Planner,
    Hosts,
    Bucket,
}

fn main() -> anyhow::Result<()> {
    let Arguments { benchmark, quick } = Arguments::parse();
    match benchmark {
        Benchmark::Raft => beside_etcd::run(quick),
        Benchmark::State => state::run(quick),
        Benchmark::Failover => failover::run(quick),
        Benchmark::Store => store::run(quick),
        Benchmark::Planner => planner::run(quick),
        Benchmark::Hosts => hosts::run(quick),
        Benchmark::Bucket => bucket::run(quick),
    }
}
