//! Runs one seed after the other, each in a process of its own.

use std::{
    env,
    process::{Command, ExitCode},
    thread::sleep,
    time::{Duration, Instant},
};

/// A run that takes this long in real time has a loop in which no simulated time passes.
const RUN_TIMEOUT: Duration = Duration::from_secs(600);

/// Tries the seeds from `first` on, until `budget` is used up. `arguments` are passed to each run.
pub fn run(first: u64, budget: Duration, arguments: &[String]) -> anyhow::Result<ExitCode> {
    let begun = Instant::now();
    let mut failed = Vec::new();
    let mut seed = first;
    while begun.elapsed() < budget {
        if !passes(seed, arguments)? {
            failed.push(seed);
        }
        seed += 1;
    }

    println!("{} seeds, of which these failed: {failed:?}", seed - first);
    Ok(ExitCode::from(u8::from(!failed.is_empty())))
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
