//! The time in a guest is right after any order of operations. `deploy/test-hosts.sh kvm` runs this under KVM.

use std::{thread::sleep, time::Duration};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT, signal},
    guests::{boot, clock_offset, ready, shell},
    random::{Random, seed},
    wait_for,
};
use rustix::process::Signal;

/// Loads the guest into a process that stays paused, and captures it there. `{}` stands for a new name.
const KNOWN_HARD: [&str; 3] = [
    "snapshot create vm {}",
    "vm reset vm --to @{} --paused",
    "vm move vm",
];

/// Returns the seconds of the scheduler's clock, with which the kernel stamps its log, and those since the boot.
fn monotonic_clocks(cluster: &Cluster) -> anyhow::Result<Vec<f64>> {
    let script =
        "sleep 0.1; echo mark >/dev/kmsg; dmesg | tail -n 1 | tr -d '[]'; cat /proc/uptime";
    let output = shell(cluster, 1, "vm", script)?;
    let first_word = |line: &str| line.split_whitespace().next()?.parse().ok();
    output
        .lines()
        .map(first_word)
        .collect::<Option<_>>()
        .context(output.clone())
}

/// Chooses commands that apply to a running VM and to a paused one.
fn random_commands(random: &mut Random) -> Vec<&'static str> {
    let mut commands = Vec::new();
    for _ in 0..3 {
        commands.extend_from_slice(match random.below(5) {
            0 => &["vm pause vm"],
            1 => &["snapshot create vm {}"],
            2 => &["vm move vm"],
            3 => &["vm suspend vm", "vm resume vm"],
            _ => &KNOWN_HARD[..2],
        });
    }
    commands
}

#[test]
fn no_order_of_pauses_snapshots_moves_and_resumes_turns_a_clock_back() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(2)?;
    boot(&cluster, 1, &[("vm", &[])])?;
    let mut random = Random::new(seed()?);
    let orders = [
        KNOWN_HARD.to_vec(),
        random_commands(&mut random),
        random_commands(&mut random),
    ];

    let mut snapshots = 0;
    for order in orders {
        let before = monotonic_clocks(&cluster)?;
        for command in order.iter().chain(&["vm resume vm"]) {
            snapshots += usize::from(command.starts_with("snapshot"));
            let command = command.replace("{}", &format!("s{snapshots}"));
            let words: Vec<&str> = command.split(' ').chain(["--timeout", "5m"]).collect();
            cluster.node(1).fp(&words)?.success()?;
        }

        let after = monotonic_clocks(&cluster)?;
        assert_eq!(after.len(), 2);
        let has_advanced = before
            .iter()
            .zip(&after)
            .all(|(before, after)| before < after);
        assert!(has_advanced, "{order:?} turned {before:?} into {after:?}");
        clock_offset(&cluster, 1, "vm", 1.0)?;
    }
    Ok(())
}

/// Returns the numbers in the output of a script.
fn numbers(cluster: &Cluster, vm: &str, script: &str) -> anyhow::Result<Vec<u64>> {
    let output = shell(cluster, 1, vm, script)?;
    Ok(Vec::from_iter(
        output
            .split_whitespace()
            .filter_map(|word| word.parse().ok()),
    ))
}

#[test]
fn a_stall_during_the_boot_does_not_let_a_cpu_oversleep() -> anyhow::Result<()> {
    let cluster = Cluster::with_guests(1)?;
    let node = cluster.node(1);
    node.fp(&["vm", "create", "vm", "--image", "guest", "--cpus", "2"])?
        .success()?;
    let pid = wait_for("the VM's process", TIMEOUT, || {
        let pid = node.json(&["vm", "show", "vm"])?["pid"].as_u64();
        Ok(pid.filter(|pid| *pid != 0))
    })?;

    // The kernel measures its timer for 100 ms, early in its boot. One of these stalls falls into that time.
    for _ in 0..30 {
        signal(pid.try_into()?, Signal::STOP)?;
        sleep(Duration::from_secs(1));
        signal(pid.try_into()?, Signal::CONT)?;
        sleep(Duration::from_millis(80));
    }
    ready(&cluster, 1, "vm")?;

    // The true rate is 2^28. Under KVM, the kernel uses a timer that it need not measure.
    let rate = numbers(
        &cluster,
        "vm",
        "grep -A 3 'Device: lapic$' /proc/timer_list | grep mult; true",
    )?;
    if rate.first().is_none_or(|rate| *rate < 1 << 29) {
        eprintln!("the kernel has not mismeasured its timer: {rate:?}");
        return Ok(());
    }

    // How late a sleep ends depends on the other timers, so count interrupts: about 200, and otherwise about 10.
    node.fp(&["fork", "vm"])?.success()?;
    let before = numbers(&cluster, "vm-1", "grep LOC /proc/interrupts")?;
    sleep(Duration::from_secs(10));
    let after = numbers(&cluster, "vm-1", "grep LOC /proc/interrupts")?;
    assert_eq!(after.len(), 2);
    let is_woken = |(before, after): (&u64, &u64)| after - before > 50;
    assert!(
        before.iter().zip(&after).all(is_woken),
        "{before:?} {after:?}"
    );
    Ok(())
}
