//! The time in a guest is right after any order of operations. `deploy/test-hosts.sh kvm` runs this under KVM.

use anyhow::Context as _;
use harness::{
    cluster::Cluster,
    guests::{boot, clock_offset, shell},
    random::{Random, seed},
};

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
