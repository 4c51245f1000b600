//! No ordinary command loses a user's work. A guest appends numbered records to files and to SQLite, on its disk and on a
//! volume, and never syncs. Its server holds further records in memory until SIGTERM. Random commands of the whole
//! lifecycle follow, after which no acknowledged record may be missing, unless the command discards it.
//!
//! `FP_LEDGER` sets the number of commands (default 40), `FP_SEED` the random numbers.

mod books;
mod commands;
mod steps;
mod world;

use anyhow::{Context as _, ensure};
use harness::{guests::amount, random};

use self::{steps::STEPS, world::World};

#[test]
fn no_acknowledged_record_is_lost() -> anyhow::Result<()> {
    let seed = random::seed()?;
    let operations = amount("FP_LEDGER", 40);
    run(seed, operations).with_context(|| {
        format!("repeat with: FP_SEED={seed} FP_LEDGER={operations} deploy/test.sh --ci -E 'test(/^ledger::/)'")
    })
}

fn run(seed: u64, operations: usize) -> anyhow::Result<()> {
    let mut world = World::new(seed)?;

    // Each step has its turn before any is repeated.
    let mut steps = STEPS.to_vec();
    while world.operations < operations {
        world.random.pick(&mut steps)(&mut world)?;
        if steps.is_empty() {
            ensure!(world.untried.is_empty(), "no step runs {:?}", world.untried);
            steps = STEPS.to_vec();
        }
    }
    Ok(())
}
