//! The boot timeout counts only the time that the host has given to a guest.

use std::time::Instant;

use harness::{
    cluster::Cluster,
    guests::{boot, ready},
    starters::fp,
};
use rustix::thread::{CpuSet, sched_getcpu, sched_setaffinity};

const GUESTS: usize = 6;

#[test]
fn guests_that_share_one_cpu_boot_at_the_first_attempt() -> anyhow::Result<()> {
    // The agent and its guests inherit this.
    let mut one_cpu = CpuSet::new();
    one_cpu.set(sched_getcpu());
    sched_setaffinity(None, &one_cpu)?;

    let cluster = Cluster::with_guests(1)?;
    let begun = Instant::now();
    boot(&cluster, 1, &[("alone", &[])])?;

    // Enough for each guest, and too little for all of them together.
    let timeout = (3 * begun.elapsed()).as_millis();
    fp(
        &cluster,
        &format!("image set guest --boot-timeout {timeout}ms"),
    )?;
    for number in 0..GUESTS {
        fp(
            &cluster,
            &format!("vm create vm{number} --image guest --memory 256M"),
        )?;
    }

    for number in 0..GUESTS {
        ready(&cluster, 1, &format!("vm{number}"))?;
    }
    assert!(!cluster.node(1).log_text().contains("booting again"));
    Ok(())
}
