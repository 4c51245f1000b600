//! Runs a whole cluster in one process, on simulated time. docs/internals/simulation.md explains it.

mod coverage;
mod directed;
mod faults;
mod growth;
mod host;
mod invariants;
mod liveness;
mod model;
mod node;
mod operator;
mod oracle;
mod requests;
mod rig;
mod runtime;
mod scale;
mod scenario;
mod search;
mod sender;
mod stage;
mod steps;
mod sweeps;
mod workload;
mod world;

use std::{
    env, fmt,
    panic::resume_unwind,
    process::{self, ExitCode},
    thread,
    time::Duration,
};

use clap::{Parser, ValueEnum as _};
use tracing_subscriber::{EnvFilter, fmt::format::Writer};

use self::{
    coverage::Mark,
    directed::Scenario,
    runtime::{chance, executor, isolation, sys, time, trace},
};

/// Runs a cluster with random clients and faults, and checks its invariants. The same seed gives the same run. Needs root.
#[derive(Parser)]
#[command(after_help = "Examples:
  simulation 7
  simulation 7 --trace --log agent=debug
  simulation 1000 --search 1h
  simulation 1 --scenario departure
  simulation 1 --grow 100
  simulation 1 --nodes 100 --sandboxes 50000 --span 10s
  simulation 1 --nodes 100 --burst 10000
  simulation 1 --steps-among 1000")]
struct Options {
    /// Decides all that happens in the run
    seed: u64,
    /// Simulated time with clients and faults
    #[arg(long, value_name = "TIME", default_value = "30s", value_parser = units::parse_duration)]
    span: Duration,
    /// Also run the following seeds, on all processors, for this real time
    #[arg(long, value_name = "TIME", value_parser = units::parse_duration, conflicts_with_all = ["trace", "log"])]
    search: Option<Duration>,
    /// Measure a cluster of this many nodes instead, without faults
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(2..=1000), conflicts_with = "search")]
    nodes: Option<u64>,
    /// Let a cluster grow to this many nodes and shrink back instead, without faults
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(4..=1000), conflicts_with_all = ["nodes", "span"])]
    grow: Option<u64>,
    /// Check instead that the model of a hypervisor behaves as QEMU must
    #[arg(long, conflicts_with_all = ["nodes", "span", "grow"])]
    contract: bool,
    /// Steer towards a rare event instead
    #[arg(long, conflicts_with_all = ["nodes", "span", "grow", "contract"])]
    scenario: Option<Scenario>,
    /// Measure a step of a lone VM instead, and one among this many VMs with 256 checkpoints each
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=1000), conflicts_with_all = ["search", "nodes", "grow", "contract", "scenario"])]
    steps_among: Option<u32>,
    /// The number of sandboxes in the measured cluster
    #[arg(long, value_name = "N", default_value_t = 1000, requires = "nodes")]
    sandboxes: u32,
    /// Measure a burst of this many creations in that cluster instead
    #[arg(long, value_name = "N", requires = "nodes", conflicts_with_all = ["sandboxes", "span"])]
    burst: Option<u32>,
    /// Print requests, faults, and what happens to guests
    #[arg(long)]
    trace: bool,
    /// Print the agents' logs, with a filter as in RUST_LOG
    #[arg(long, value_name = "FILTER")]
    log: Option<String>,
}

impl Options {
    /// The arguments that decide a run, besides its seed.
    fn of_run(&self) -> Vec<String> {
        if self.contract {
            return vec!["--contract".to_owned()];
        }
        if let Some(name) = self.scenario.and_then(|one| one.to_possible_value()) {
            return vec![format!("--scenario={}", name.get_name())];
        }
        if let Some(nodes) = self.grow {
            return vec![format!("--grow={nodes}")];
        }

        if let Some((nodes, count)) = self.nodes.zip(self.burst) {
            return vec![format!("--nodes={nodes}"), format!("--burst={count}")];
        }

        let mut arguments = vec![format!("--span={}ms", self.span.as_millis())];
        arguments.extend(self.steps_among.map(|vms| format!("--steps-among={vms}")));
        if let Some(nodes) = self.nodes {
            arguments.extend([
                format!("--nodes={nodes}"),
                format!("--sandboxes={}", self.sandboxes),
            ]);
        }
        arguments
    }
}

fn main() -> anyhow::Result<ExitCode> {
    let options = Options::parse();

    if let Some(budget) = options.search {
        return search::run(options.seed, budget, &options.of_run());
    }

    let program = env::current_exe()?;
    begin(&options)?;
    let seed = options.seed;
    let outcome = match (options.nodes, options.grow, options.steps_among) {
        (_, _, Some(vms)) => steps::run(vms, options.span),
        (_, Some(nodes), _) => growth::run(nodes),
        (Some(nodes), ..) => match options.burst {
            Some(count) => scale::burst(nodes, count),
            None => scale::run(nodes, options.sandboxes, options.span),
        },
        _ if options.contract => rig::run(),
        _ => options
            .scenario
            .map_or_else(|| scenario::run(options.span), Scenario::run),
    };
    let seconds = time::now().as_secs_f64();
    match &outcome {
        Ok(world) => println!(
            "seed {seed} passed: trace {:016x}, {} nodes, {seconds:.0} s, {} entries, {:?}, unreached: {:?}",
            trace::digest(),
            world.hosts.len(),
            world.latest.index,
            trace::counts(),
            unreached_marks()
        ),
        Err(error) => {
            println!("seed {seed} FAILED after {seconds:.3} s: {error:#}");
            let arguments = options.of_run().join(" ");
            println!(
                "repeat it with: {} {seed} {arguments} --trace",
                program.display()
            );
        }
    }

    // The runtimes of the hosts would wait for their blocking threads.
    process::exit(i32::from(outcome.is_err()))
}

/// The marks that neither this run has reached nor any directed scenario must.
fn unreached_marks() -> Vec<&'static str> {
    let is_directed = |mark| {
        Scenario::value_variants()
            .iter()
            .any(|one| one.marks().contains(mark))
    };
    let unreached = Mark::ALL
        .iter()
        .filter(|mark| !mark.is_reached() && !is_directed(mark));
    unreached.map(|mark| mark.name()).collect()
}

/// Turns this process into the run of one seed.
fn begin(options: &Options) -> anyhow::Result<()> {
    isolation::enter()?;
    qemu::layout::be_private();
    if options.trace {
        trace::print();
    }

    // Each new hash map changes the keys of its thread's next one, from which Tokio derives its random choices.
    let filter = options.log.clone();
    let logging = thread::spawn(move || filter.as_deref().map_or(Ok(()), print_logs)).join();
    logging.unwrap_or_else(|panic| resume_unwind(panic))?;

    // Tokio would catch the panic of a task.
    std::panic::set_hook(Box::new(|panic| trace::violate(panic)));
    os::failpoint::observe(executor::reach_failpoint);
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
