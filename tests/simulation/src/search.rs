//! Runs many seeds, each in a process of its own, and one at a time on each processor.

use std::{
    env,
    panic::resume_unwind,
    process::{Command, ExitCode},
    sync::atomic::{AtomicU64, Ordering},
    thread::{self, sleep},
    time::{Duration, Instant},
};

use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};

/// A run that takes this long in real time has a loop in which no simulated time passes.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

/// Tries the seeds from `first` on, until `budget` is used up. `arguments` are passed to each run.
pub fn run(first: u64, budget: Duration, arguments: &[String]) -> anyhow::Result<ExitCode> {
    let deadline = Instant::now() + budget;
    let next = &AtomicU64::new(first);
    let allowed = sched_getaffinity(None)?;
    let processors = (0..CpuSet::MAX_CPU).filter(|number| allowed.is_set(*number));

    let mut failed = Vec::new();
    thread::scope(|scope| {
        let workers = processors
            .map(|number| scope.spawn(move || search_on(number, next, deadline, arguments)));
        for worker in Vec::from_iter(workers) {
            failed.extend(worker.join().unwrap_or_else(|panic| resume_unwind(panic))?);
        }
        anyhow::Ok(())
    })?;

    failed.sort_unstable();
    let count = next.load(Ordering::Relaxed) - first;
    println!("{count} seeds, of which these failed: {failed:?}");
    Ok(ExitCode::from(u8::from(!failed.is_empty())))
}

/// Returns the seeds that have failed.
fn search_on(
    processor: usize,
    next: &AtomicU64,
    deadline: Instant,
    arguments: &[String],
) -> anyhow::Result<Vec<u64>> {
    // A run stays on the processor on which it starts.
    let mut own = CpuSet::new();
    own.set(processor);
    sched_setaffinity(None, &own)?;

    let mut failed = Vec::new();
    while Instant::now() < deadline {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        if !passes(seed, arguments)? {
            failed.push(seed);
        }
    }
    Ok(failed)
}

fn passes(seed: u64, arguments: &[String]) -> anyhow::Result<bool> {
    let mut child = Command::new(env::current_exe()?)
        .arg(seed.to_string())
        .args(arguments)
        .spawn()?;

    let begun = Instant::now();
    while begun.elapsed() < RUN_TIMEOUT {
        if let Some(status) = child.try_wait()? {
            return Ok(status.success());
        }
        sleep(Duration::from_millis(20));
    }

    println!("seed {seed} does not end");
    child.kill()?;
    child.wait()?;
    Ok(false)
}
