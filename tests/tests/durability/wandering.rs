//! A VM is suspended again and again, with random events in between, and keeps all of its data. `FP_SUSPENSIONS` is the
//! number of rounds.

use std::collections::BTreeSet;

use anyhow::Context as _;
use harness::{
    buckets::{TestBucket, sync},
    cluster::{Cluster, TIMEOUT},
    guests::{amount, boot, shell},
    random::{Random, seed},
    space::{json, wait_files},
    wait_for,
};

/// Number of files that the guest overwrites, in its memory and on its disk.
const FILES: u64 = 6;

/// What happens between a suspension and the next command.
#[derive(Debug, Clone, Copy)]
enum Event {
    Nothing,
    Cordon,
    Drain,
    Eviction,
    KillDuringCopies,
    KillDuringDownload,
    LostNode,
    LostCluster,
}

const EVENTS: [Event; 8] = [
    Event::Nothing,
    Event::Cordon,
    Event::Drain,
    Event::Eviction,
    Event::KillDuringCopies,
    Event::KillDuringDownload,
    Event::LostNode,
    Event::LostCluster,
];

struct Journey {
    cluster: Cluster,
    bucket: TestBucket,
    random: Random,
}

impl Journey {
    fn begin() -> anyhow::Result<Self> {
        let cluster = Cluster::start(3)?.with_single_copies()?;
        cluster.import_guest()?;
        let bucket = TestBucket::folder()?;
        bucket.set(&cluster, &["--backup-every", "1s", "--keep-backups", "1s"])?;
        json(&cluster, "store copies all")?;

        boot(&cluster, 1, &[("web", &[])])?;
        shell(&cluster, 1, "web", "echo 0 >/dev/round")?;
        Ok(Self {
            cluster,
            bucket,
            random: Random::new(seed()?),
        })
    }

    /// Reads only some of the data, so that the next suspension may come before the rest has arrived.
    fn write(&mut self, round: usize) -> anyhow::Result<()> {
        let number = self.random.below(FILES);
        let script = format!(
            "set -e; cat /dev/round; echo {round} >/dev/round
            for file in /dev/data{number} /data{number}; do
                [ ! -e $file ] || md5sum -c $file.sum >&2
                head -c 1500000 /dev/urandom >$file; md5sum $file >$file.sum
            done
            sync; echo 1 >/proc/sys/vm/drop_caches"
        );

        assert_eq!(
            shell(&self.cluster, 1, "web", &script)?.trim(),
            (round - 1).to_string()
        );
        Ok(())
    }

    fn resume_after(&mut self, event: Event) -> anyhow::Result<()> {
        let home = self.home()?;

        match event {
            Event::Nothing => self.resume(1),
            Event::Cordon => self.resume_without(home, "cordon"),
            Event::Drain => self.resume_without(home, "drain"),
            Event::Eviction => {
                self.evict()?;
                self.resume(1)
            }
            Event::KillDuringCopies => {
                self.restart(home)?;
                self.resume(1)
            }
            Event::KillDuringDownload => {
                self.evict()?;
                self.resume(1)?;
                self.restart(self.home()?)
            }
            Event::LostNode => {
                sync(&self.cluster)?;
                self.cluster.node_mut(home).kill()?;
                self.resume(home % 3 + 1)?;
                self.restart(home)
            }
            Event::LostCluster => {
                self.rebuild()?;
                self.resume(1)
            }
        }
    }

    fn home(&self) -> anyhow::Result<usize> {
        let vm = self.cluster.vm(1, "web")?;
        let index = self
            .cluster
            .agents
            .iter()
            .position(|agent| vm["node"] == agent.name);
        Ok(index.context("an unknown node")? + 1)
    }

    fn resume(&self, through: usize) -> anyhow::Result<()> {
        self.cluster
            .node(through)
            .fp(&["vm", "resume", "web"])?
            .success()
    }

    fn resume_without(&self, node: usize, command: &str) -> anyhow::Result<()> {
        json(&self.cluster, &format!("node {command} node{node}"))?;
        self.resume(1)?;
        json(&self.cluster, &format!("node uncordon node{node}")).map(drop)
    }

    fn evict(&self) -> anyhow::Result<()> {
        sync(&self.cluster)?;
        json(&self.cluster, "prune").map(drop)
    }

    fn restart(&mut self, node: usize) -> anyhow::Result<()> {
        let agent = self.cluster.node_mut(node);
        agent.kill()?;
        agent.start()?;
        agent.wait_answers()?;

        self.cluster.wait_online(3)
    }

    fn rebuild(&mut self) -> anyhow::Result<()> {
        sync(&self.cluster)?;
        for agent in &mut self.cluster.agents {
            agent.kill()?;
        }

        self.cluster.prints_logs = false;
        self.cluster = self.bucket.rebuild(3, &["--yes"])?;
        Ok(())
    }

    fn end(self) -> anyhow::Result<()> {
        shell(
            &self.cluster,
            1,
            "web",
            "cat /dev/data*.sum /data*.sum | md5sum -c",
        )?;
        json(&self.cluster, "store check --read-data")?;

        json(&self.cluster, "vm rm --force web")?;
        json(&self.cluster, "image rm guest")?;
        for node in 1..=3 {
            wait_files(&self.cluster, node, &BTreeSet::new())?;
        }

        wait_for("the store to have no files", TIMEOUT, || {
            let objects = self.bucket.objects()?;
            Ok(objects
                .iter()
                .all(|object| !object.name.starts_with("files/"))
                .then_some(()))
        })
    }
}

#[test]
fn a_vm_keeps_its_data_and_leaves_nothing_behind() -> anyhow::Result<()> {
    let mut journey = Journey::begin()?;

    // Each event comes once before any comes again. The simulation tries other orders.
    let mut events = Vec::new();
    for round in 1..=amount("FP_SUSPENSIONS", EVENTS.len()) {
        if events.is_empty() {
            events.extend(EVENTS);
        }
        let event = journey.random.pick(&mut events);
        println!("round {round}: {event:?}");

        journey.write(round)?;
        json(&journey.cluster, "vm suspend web")?;
        journey.resume_after(event)?;
    }

    journey.end()
}
