//! Measures forks and moves onto other hosts over links of limited rate, beside QEMU's own migration of the same guest.

use std::{
    fs,
    path::{Path, PathBuf},
    thread::{sleep, spawn},
    time::{Duration, Instant},
};

use anyhow::{Context as _, anyhow};
use harness::{
    cluster::{Cluster, TIMEOUT},
    wait_for,
};

use crate::{
    bare::Bare,
    figure::{Figure, median, seconds_since},
    migration,
};

/// A link between hosts.
#[derive(Clone, Copy)]
struct Link {
    name: &'static str,
    /// Bytes per second.
    rate: u64,
}

const LINKS: [Link; 2] = [
    Link {
        name: "1 Gbit/s",
        rate: 119 << 20,
    },
    Link {
        name: "100 Mbit/s",
        rate: 12 << 20,
    },
];
// Incompressible data in the guest's memory, in MiB, and data that the guest writes between two forks, in KiB.
const NOISE_MIB: u32 = 80;
const WRITTEN_KIB: u32 = 1_300;
/// Shell command that prints a line fifty times per second, to show when a guest runs.
const TICKS: &str =
    "setsid sh -c 'while :; do echo tick; usleep 20000; done' > /dev/console 2>&1 < /dev/null &";
/// Number of empty hosts that get a fork at once.
const MANY: usize = 8;
const MIB: f64 = 1_048_576.0;

pub fn run(quick: bool) -> anyhow::Result<()> {
    let rounds = if quick { 1 } else { 3 };
    for link in LINKS {
        let mut fork = Arrivals::default();
        let mut postcopy = Arrivals::default();
        for round in 1..=rounds {
            eprintln!("==> {}, {round} of {rounds}", link.name);
            // Uses a new cluster each time, so that the destination has no data of the VM.
            let hosts = Hosts::new(3, link.rate)?;
            hosts.early("parent", 1, &mut fork)?;
            hosts.postcopy(&mut postcopy, link.rate)?;
        }
        fork.print(
            &format!("An empty host, {}", link.name),
            &postcopy,
            "QEMU's postcopy",
        )?;
    }

    eprintln!("==> a host that has the base");
    Hosts::new(3, LINKS[0].rate)?.known(if quick { 5 } else { 15 })?;

    many_hosts(LINKS[1], rounds)?;
    moves(LINKS[0], rounds)
}

fn many_hosts(link: Link, rounds: u32) -> anyhow::Result<()> {
    let mut one = Arrivals::default();
    let mut many = Arrivals::default();
    for round in 1..=rounds {
        eprintln!("==> {MANY} empty hosts, {round} of {rounds}");
        for (count, arrivals) in [(1, &mut one), (MANY, &mut many)] {
            let hosts = Hosts::new(1 + MANY, link.rate)?;
            hosts.fp(&[
                "snapshot",
                "create",
                "parent",
                "warm",
                "--replicas",
                "1",
                "--wait",
            ])?;
            hosts.early("@warm", count, arrivals)?;
        }
    }
    many.print(
        &format!("The last of {MANY} empty hosts, {}", link.name),
        &one,
        "one host",
    )
}

fn moves(link: Link, rounds: u32) -> anyhow::Result<()> {
    let mut ours = Vec::new();
    let mut of_qemu = Vec::new();
    for round in 1..=rounds {
        eprintln!("==> a move, {round} of {rounds}");
        let hosts = Hosts::new(3, link.rate)?;
        let (bare, stream) = hosts.bare_copy()?;
        of_qemu.push(migration::precopy_downtime(&bare, &stream, link.rate)?);

        let moved = hosts
            .cluster
            .node(3)
            .json(&["vm", "move", "parent", "--node", "node2"])?;
        ours.push(moved["pauseMs"].as_f64().context("no pauseMs")? / 1e3);
    }

    Figure {
        what: &format!("A move, {}: the guest is paused", link.name),
        value: median(&ours)?,
        unit: "s",
        baseline: median(&of_qemu)?,
        beside: "QEMU's live migration",
    }
    .print()
}

/// Seconds since the request, for each round.
#[derive(Default)]
struct Arrivals {
    printed: Vec<f64>,
    whole: Vec<f64>,
}

impl Arrivals {
    fn print(&self, scenario: &str, baseline: &Self, beside: &str) -> anyhow::Result<()> {
        for (event, own, baseline) in [
            ("the guest prints a line", &self.printed, &baseline.printed),
            ("all data has arrived", &self.whole, &baseline.whole),
        ] {
            Figure {
                what: &format!("{scenario}: {event}"),
                value: median(own)?,
                unit: "s",
                baseline: median(baseline)?,
                beside,
            }
            .print()?;
        }
        Ok(())
    }
}

/// Hosts with a VM on the first.
struct Hosts {
    cluster: Cluster,
}

impl Hosts {
    fn new(count: usize, rate: u64) -> anyhow::Result<Self> {
        let mut cluster = Cluster::start_apart(count)?.with_single_copies()?;
        cluster.prints_logs = false;
        let rate = rate.to_string();
        for number in 1..=count {
            let agent = cluster.node_mut(number);
            agent.terminate()?;
            // Hosts that receive forks keep a spare zygote, which is the agent's default.
            let waiting = if number == 1 { "0" } else { "4" };
            agent.set_options(&["--transfer-rate", &rate, "--waiting-processes", waiting]);
            agent.start()?;
            agent.wait_answers()?;
        }
        cluster.wait_online(count)?;
        cluster.import("tiny", "")?;
        let hosts = Self { cluster };
        hosts.fp(&[
            "vm", "create", "parent", "--image", "tiny", "--node", "node1", "--memory", "256M",
            "--wait",
        ])?;
        hosts.fp(&["vm", "wait", "parent", "--for", "ready"])?;
        let fill =
            format!("dd if=/dev/urandom of=/dev/shm/noise bs=1M count={NOISE_MIB} 2>&1; {TICKS}");
        hosts.fp(&["exec", "parent", "--", "sh", "-c", &fill])?;
        sleep(Duration::from_secs(1));
        Ok(hosts)
    }

    /// Runs a command through a node that has neither the parent nor the child.
    fn fp(&self, args: &[&str]) -> anyhow::Result<()> {
        self.cluster.node(3).fp(args)?.success()
    }

    /// Forks `source` onto `count` hosts that have none of its data, not even the image.
    fn early(&self, source: &str, count: usize, early: &mut Arrivals) -> anyhow::Result<()> {
        let mut folders = Vec::new();
        for target in &self.cluster.agents[1..=count] {
            self.fp(&["node", "label", &target.name, "empty=yes"])?;
            folders.push(target.data.clone());
        }

        let begun = Instant::now();
        let printed = spawn(move || {
            folders.iter().try_for_each(|data| wait_printed(data))?;
            anyhow::Ok(seconds_since(begun))
        });
        self.fp(&[
            "fork",
            source,
            "-n",
            &count.to_string(),
            "--spread",
            "--where",
            "empty=yes",
        ])?;

        let printed = printed.join().map_err(|_| anyhow!("it panicked"))??;
        early.printed.push(printed);
        self.until_whole()?;
        early.whole.push(seconds_since(begun));
        Ok(())
    }

    /// Waits until the other hosts have received all files that they use.
    fn until_whole(&self) -> anyhow::Result<()> {
        for host in &self.cluster.agents[1..] {
            // Without any help from each other, the hosts need that many times as long.
            wait_for(
                "all files of the fork to arrive",
                TIMEOUT * MANY as u32,
                || Ok((!is_coming(&host.data)?).then_some(())),
            )?;
        }
        Ok(())
    }

    /// Returns the number of bytes that were fetched for the last fork, from the log of the node that fetched them.
    fn bytes_of_last(&self) -> anyhow::Result<f64> {
        wait_for(
            "the size of the fetched snapshot in the log",
            TIMEOUT,
            || {
                let log = self.cluster.node(2).log_text();
                let mut lines = log.lines().rev();
                let reported = lines.find(|line| line.contains("a snapshot was fetched"));
                let bytes =
                    reported.and_then(|line| line.split("bytes=").nth(1)?.split(' ').next());
                Ok(bytes.and_then(|bytes| bytes.parse().ok()))
            },
        )
    }

    /// Migrates a copy of the VM with QEMU's postcopy while the guest runs.
    fn postcopy(&self, other: &mut Arrivals, rate: u64) -> anyhow::Result<()> {
        let (bare, stream) = self.bare_copy()?;
        let moved = migration::postcopy(&bare, &stream, rate)?;
        other.printed.push(moved.printed);
        other.whole.push(moved.whole);
        Ok(())
    }

    /// Returns the arguments and the stream with which QEMU alone runs a copy of the VM.
    fn bare_copy(&self) -> anyhow::Result<(Bare, PathBuf)> {
        let data = &self.cluster.node(1).data;
        self.fp(&["snapshot", "create", "parent", "moment"])?;
        let local = [
            "fork", "@moment", "--node", "node1", "--name", "near", "--paused",
        ];
        let fork = self.cluster.node(3).json(&local)?;
        anyhow::ensure!(fork["children"][0]["error"] == "", "{fork}");
        let pid = self.cluster.vm(3, "near")?["pid"].as_u64();
        let bare = Bare::like(
            pid.context("the VM has no process")?,
            data,
            self.cluster.folder(),
        )?;
        let mut streams = Vec::new();
        for entry in fs::read_dir(data.join("streams"))? {
            let entry = entry?;
            streams.push((entry.metadata()?.modified()?, entry.path()));
        }
        // The stream of the snapshot `moment` was written last.
        let (_, stream) = streams.into_iter().max().context("no stream")?;
        Ok((bare, stream))
    }

    /// Measures forks onto a host that has the base, alternately with forks on the parent's own host.
    fn known(&self, rounds: u32) -> anyhow::Result<()> {
        let (mut far, mut near, mut bytes) = (Vec::new(), Vec::new(), Vec::new());
        let write =
            format!("dd if=/dev/urandom of=/dev/shm/written bs=1k count={WRITTEN_KIB} 2>&1");
        // This child is not deleted, so the host keeps the base.
        let holds = ["fork", "parent", "--node", "node2", "--name", "holds"];
        self.fp(&holds)?;
        self.until_whole()?;
        for _ in 0..rounds {
            for (node, running) in [("node2", &mut far), ("node1", &mut near)] {
                self.fp(&["exec", "parent", "--", "sh", "-c", &write])?;
                let fork = ["fork", "parent", "--node", node, "--name", "known"];
                let fork = self.cluster.node(3).json(&fork)?;
                let child = &fork["children"][0];
                anyhow::ensure!(child["error"] == "", "{child}");
                self.until_whole()?;
                running.push(child["runningMs"].as_f64().context("no runningMs")? / 1e3);
                if node == "node2" {
                    bytes.push(self.bytes_of_last()? / MIB);
                }
                self.fp(&["vm", "rm", "--force", "known"])?;
                sleep(Duration::from_millis(300));
            }
        }

        Figure {
            what: "A host with an earlier fork, 1 Gbit/s: the fork runs",
            value: median(&far)?,
            unit: "s",
            baseline: median(&near)?,
            beside: "the parent's host",
        }
        .print()?;
        Figure {
            what: "Sent for that fork",
            value: median(&bytes)?,
            unit: "MiB",
            // The parent also writes before the local fork in between.
            baseline: 2.0 * f64::from(WRITTEN_KIB) / 1024.0,
            beside: "written since the earlier fork",
        }
        .print()
    }
}

/// Waits until a guest of a node has printed something.
fn wait_printed(data: &Path) -> anyhow::Result<()> {
    let begun = Instant::now();
    loop {
        for entry in fs::read_dir(data.join("vms"))? {
            let console = entry?.path().join("console.log");
            if migration::printed(&console) {
                return Ok(());
            }
        }
        anyhow::ensure!(begun.elapsed() < TIMEOUT, "no guest prints anything");
        sleep(Duration::from_millis(1));
    }
}

/// True if a node uses a file that has not arrived completely. Such a file is a symbolic link.
fn is_coming(data: &Path) -> anyhow::Result<bool> {
    for folder in ["bases", "layers", "images"] {
        for entry in fs::read_dir(data.join(folder))? {
            if entry?.file_type()?.is_symlink() {
                return Ok(true);
            }
        }
    }
    Ok(false)
}
