//! Guests whose agents violate the protocol. Whatever a guest sends or omits: `exec` in its VM fails with an error, the
//! host's agent uses little memory, other VMs continue, and the VM can still be paused, forked and deleted.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};

/// Limit for the memory that a guest may cost the host's agent, in KiB.
const MAX_MEMORY: u64 = 64 << 10;

/// Expected error for guests that accept a program but never report its end.
const LATE: &str = "did not end the program in time";

/// Kinds of misbehaviour, each with the possible errors. A guest whose violation has not been noticed yet is reported
/// as not answering.
const KINDS: [(&str, &[&str]); 13] = [
    ("silent", &["does not answer"]),
    ("deaf", &[LATE]),
    ("rubbish", &["does not answer", "sends other things"]),
    ("zeros", &["does not answer", "without a frame"]),
    ("version", &["supports no protocol version"]),
    ("another", &["another VM"]),
    ("length", &["does not match the frame"]),
    ("endless", &["longer than"]),
    ("tiny", &[LATE]),
    ("overrun", &["exceeds the flow control window"]),
    ("opens", &["too many answers"]),
    ("credits", &["exceeds the flow control window"]),
    ("foreign", &["never opened"]),
];

/// The first kinds do nothing, so they are tested at the same time.
const IDLE: usize = 2;

#[test]
fn a_misbehaving_guest_harms_only_itself() -> anyhow::Result<()> {
    let cluster = Cluster::start(1)?;
    cluster.import("lies", "fp.hostile=name")?;
    let node = cluster.node(1);
    let create = [
        "vm", "create", "liar", "--image", "lies", "--memory", "128M", "--wait",
    ];
    node.fp(&create)?.success()?;
    // All other VMs are forks of the first: booting each would take long under emulation.
    node.fp(&["snapshot", "create", "liar", "liar"])?
        .success()?;
    node.fp(&["fork", "@liar", "--name", "honest"])?.success()?;
    node.fp(&["exec", "honest", "--", "true"])?.success()?;

    let (idle, busy) = KINDS.split_at(IDLE);
    for kinds in std::iter::once(idle).chain(busy.chunks(1)) {
        let memory = Memory::begin(&cluster)?;
        std::thread::scope(|scope| {
            let checks: Vec<_> = kinds
                .iter()
                .map(|(kind, said)| scope.spawn(|| check(&cluster, kind, said)))
                .collect();
            checks.into_iter().try_for_each(|check| join(check.join()))
        })
        .with_context(|| format!("{kinds:?}"))?;
        let more = memory.most()?;
        eprintln!("{kinds:?}: {more} KiB");
        assert!(more < MAX_MEMORY, "{kinds:?}: {more} KiB more");
        // After the measurement: a capture needs memory for the guest's pages, however the guest behaves.
        for (vm, _) in kinds {
            node.fp(&["vm", "pause", vm])?.success()?;
            let child = format!("{vm}-child");
            node.fp(&["fork", vm, "--name", &child])?.success()?;
            node.fp(&["vm", "rm", "--force", vm, &child])?.success()?;
        }
    }
    Ok(())
}

fn join<T>(result: std::thread::Result<anyhow::Result<T>>) -> anyhow::Result<T> {
    result.map_err(|_| anyhow::anyhow!("a thread panicked"))?
}

fn check(cluster: &Cluster, vm: &str, said: &[&str]) -> anyhow::Result<()> {
    let node = cluster.node(1);
    // The fork has not sent anything yet. Its name selects how it misbehaves.
    node.fp(&["fork", "@liar", "--name", vm])?.success()?;
    if said == [LATE] {
        // On a busy host, an emulated fork can wait longer for a processor than the program's time limit.
        wait_for(&format!("the first answer of {vm}"), TIMEOUT, || {
            Ok(cluster.vm(1, vm)?["guest"].is_object().then_some(()))
        })?;
    }

    std::thread::scope(|scope| -> anyhow::Result<()> {
        let lied_to = scope.spawn(|| {
            let begun = Instant::now();
            let answer = match said {
                [LATE] => node.fp(&["exec", "--timeout", "2s", vm, "--", "true"])?,
                _ => node.fp(&["exec", vm, "--", "true"])?,
            };
            anyhow::Ok((answer, begun.elapsed()))
        });
        // Use the honest VM while the other guest misbehaves.
        std::thread::sleep(Duration::from_millis(300));
        node.fp(&["exec", "honest", "--", "true"])?.success()?;
        let (answer, took) = join(lied_to.join())?;
        match said {
            [LATE] => anyhow::ensure!(answer.code == 124, "{answer:?}"),
            _ => answer.refused(&[vm])?,
        }
        eprintln!("{vm}: after {took:.1?}: {}", answer.err.trim());
        anyhow::ensure!(
            said.iter().any(|words| answer.err.contains(words)),
            "wrong error: {}",
            answer.err
        );
        Ok(())
    })
}

/// Measures how much memory an agent's process uses in addition to its memory at the beginning.
struct Memory {
    pid: u32,
    before: u64,
}

impl Memory {
    fn begin(cluster: &Cluster) -> anyhow::Result<Self> {
        let pid = cluster.node(1).pid().context("no agent")?;
        // Reset the process's memory peak.
        fs::write(format!("/proc/{pid}/clear_refs"), "5")?;
        let before = Self::read(pid, "VmRSS:")?;
        Ok(Self { pid, before })
    }

    fn most(&self) -> anyhow::Result<u64> {
        let most = Self::read(self.pid, "VmHWM:")?;
        Ok(most.saturating_sub(self.before))
    }

    /// Returns a field of `/proc/PID/status` in KiB.
    fn read(pid: u32, field: &str) -> anyhow::Result<u64> {
        let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
        let line = status.lines().find_map(|line| line.strip_prefix(field));
        let number = line.and_then(|line| line.split_whitespace().next());
        Ok(number.context("no such field")?.parse()?)
    }
}
