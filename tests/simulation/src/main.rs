//! Runs a whole cluster in one process, on simulated time. docs/internals/simulation.md explains it.

mod faults;
mod host;
mod invariants;
mod model;
mod node;
mod requests;
mod runtime;
mod scale;
mod scenario;
mod search;
mod workload;
mod world;

use std::{
    env, fmt,
    panic::resume_unwind,
    process::{self, ExitCode},
    thread,
    time::Duration,
};

use clap::Parser;
use tracing_subscriber::{EnvFilter, fmt::format::Writer};

use self::runtime::{chance, isolation, sys, time, trace};

/// Runs a cluster with random clients and faults, and checks its invariants. The same seed gives the same run. Needs root.
#[derive(Parser)]
#[command(after_help = "Examples:
  simulation 7
  simulation 7 --trace --log agent=debug
  simulation 1000 --search 1h
  simulation 1 --nodes 100 --sandboxes 50000 --span 10s")]
struct Options {
    /// Decides all that happens in the run
    seed: u64,
    /// Simulated time with clients and faults
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = units::parse_duration)]
    span: Duration,
    /// Also run the following seeds, for this real time
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration, conflicts_with_all = ["trace", "log"])]
    search: Option<Duration>,
    /// Measure a cluster of this many nodes instead, without faults
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=1000), conflicts_with = "search")]
    nodes: Option<u64>,
    /// The number of sandboxes in the measured cluster
    #[arg(long, value_name = "N", default_value_t = 1000, requires = "nodes")]
    sandboxes: u32,
    /// Print requests, faults, and what happens to guests
    #[arg(long)]
    trace: bool,
    /// Print the agents' logs, with a filter as in RUST_LOG
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();
    let span = format!("--span={}ms", options.span.as_millis());
    if let Some(budget) = options.search {
        return search::run(options.seed, budget, &[span]);
    }

    let program = env::current_exe()?;
    begin(&options)?;
    let seed = options.seed;
    let outcome = match options.nodes {
        Some(nodes) => scale::run(nodes, options.sandboxes, options.span),
        None => scenario::run(options.span),
    };
    let seconds = time::now().as_secs_f64();
    match &outcome {
        Ok(world) => println!(
            "seed {seed} passed: trace {:016x}, {} nodes, {seconds:.0} s, {} entries, {:?}",
            trace::digest(),
            world.hosts.len(),
            world.latest.lock().index,
            trace::counts()
        ),
        Err(error) => {
            println!("seed {seed} FAILED after {seconds:.3} s: {error:#}");
            let size = options.nodes.map_or_else(String::new, |nodes| {
                format!(" --nodes={nodes} --sandboxes={}", options.sandboxes)
            });
            println!(
                "repeat it with: {} {seed} {span}{size} --trace",
                program.display()
            );
        }
    }

    // The runtimes of the hosts would wait for their blocking threads.
    process::exit(i32::from(outcome.is_err()))
}

/// Turns this process into the run of one seed.
fn begin(options: &Options) -> anyhow::Result<()> {
    isolation::enter()?;
    qemu::layout::be_private();
    if options.trace {
        trace::print();
    }
    if let Some(filter) = options.log.clone() {
        // Each new hash map changes the keys of its thread's next one, from which Tokio derives its random choices.
        let logging = thread::spawn(move || print_logs(&filter)).join();
        logging.unwrap_or_else(|panic| resume_unwind(panic))?;
    }

    // Tokio would catch the panic of a task.
    std::panic::set_hook(Box::new(|panic| trace::violate(panic)));
    chance::seed(options.seed);
    sys::begin_simulation();
    Ok(())
}

fn print_logs(filter: &str) -> anyhow::Result<()> {
    let timer: fn(&mut Writer<'_>) -> fmt::Result =
        |line| write!(line, "{:8.3}", time::now().as_secs_f64());
    tracing_subscriber::fmt()
        .with_env_filter(EnvFilter::try_new(format!("simulation=error,{filter}"))?)
        .with_timer(timer)
        .with_ansi(false)
        .init();
    Ok(())
}
