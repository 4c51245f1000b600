//! Kills the agent at random moments while a client forks, captures, deletes and prepares ready forks. After each
//! restart everything listed must be usable, nothing usable may be lost, nothing may be left over, and the parent must
//! run on.
//!
//! `FP_KILLS` sets the number of kills (default 10), `FP_SEED` the random numbers. A failure prints the command that
//! repeats it.

use std::{
    sync::atomic::{AtomicBool, Ordering},
    thread,
    time::Duration,
};

use anyhow::Context as _;
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent,
    random::{Random, seed, setting},
    soundness::{Acknowledged, Ground, continues, listed_well, settled, usable},
    wait_for,
};

/// Default number of kills.
const KILLS: u64 = 10;
/// Number of kills after which everything is checked and deleted.
const ROUND: u64 = 20;
/// The agent is killed at most this long after the client began, in microseconds.
const LATEST: u64 = 250_000;
/// The client creates no more VMs, or no more snapshots, while it has this many of them.
const MANY: usize = 4;

/// A client's objects, and what it did in the current round.
struct Client {
    random: Random,
    count: u64,
    vms: Vec<String>,
    snapshots: Vec<String>,
    /// Objects that were deleted, or may have been.
    deleted_vms: Vec<String>,
    deleted_snapshots: Vec<String>,
    /// Objects that were created and acknowledged.
    made_vms: Vec<String>,
    made_snapshots: Vec<String>,
    did: Vec<String>,
}

impl Client {
    /// Makes requests until `stop` is set. The last request is repeated until it is answered.
    fn work(&mut self, address: &str, stop: &AtomicBool) -> anyhow::Result<()> {
        for made in [
            &mut self.deleted_vms,
            &mut self.deleted_snapshots,
            &mut self.made_vms,
            &mut self.made_snapshots,
            &mut self.did,
        ] {
            made.clear();
        }
        while !stop.load(Ordering::Relaxed) {
            self.one(address)?;
        }
        Ok(())
    }

    fn one(&mut self, address: &str) -> anyhow::Result<()> {
        self.count += 1;
        let mut ask = |args: &[&str]| -> anyhow::Result<()> {
            self.did.push(args.join(" "));
            // A client that has sent nothing yet waits only two seconds for the agent, whose restart may take longer.
            let answer = wait_for("the agent to be back", TIMEOUT, || {
                let answer = fpagent::run(Some(address), args)?;
                Ok((!answer.err.contains("cannot connect to")).then_some(answer))
            })?;
            answer.success().with_context(|| args.join(" "))
        };
        let name = format!("n{}", self.count);
        let full = self.vms.len() >= MANY;
        match self.random.below(8) {
            0 | 1 if !full => {
                ask(&["fork", "parent", "--name", &name])?;
                self.made_vms.push(name.clone());
                self.vms.push(name);
            }
            2 | 3 if !full => {
                ask(&["fork", "@kept", "-n", "2", "--paused", "--name", &name])?;
                for number in 1..=2 {
                    self.made_vms.push(format!("{name}-{number}"));
                    self.vms.push(format!("{name}-{number}"));
                }
            }
            4 | 5 if self.snapshots.len() < MANY => {
                ask(&["snapshot", "create", "parent", &name])?;
                self.made_snapshots.push(name.clone());
                self.snapshots.push(name);
            }
            6 => {
                let count = self.random.below(3).to_string();
                ask(&["snapshot", "warm", "@kept", "-n", &count])?;
            }
            _ if !self.vms.is_empty() && (full || self.snapshots.is_empty()) => {
                let vm = self.random.pick(&mut self.vms);
                self.deleted_vms.push(vm.clone());
                ask(&["vm", "rm", "--force", &vm])?;
            }
            _ if !self.snapshots.is_empty() => {
                let snapshot = self.random.pick(&mut self.snapshots);
                self.deleted_snapshots.push(snapshot.clone());
                ask(&["snapshot", "rm", &snapshot])?;
            }
            _ => {}
        }
        Ok(())
    }
}

#[test]
fn killed_at_random_moments() -> anyhow::Result<()> {
    let kills = setting("FP_KILLS")?.unwrap_or(KILLS);
    let seed = seed()?;
    let mut done = 0;
    run(kills, seed, &mut done).with_context(|| {
        format!(
            "kill {done} of {kills}; repeat with: FP_SEED={seed} FP_KILLS={kills} \
             cargo nextest run -p fp-tests --test cluster random_kills::"
        )
    })
}

fn run(kills: u64, seed: u64, done: &mut u64) -> anyhow::Result<()> {
    let mut cluster = Cluster::start(1)?;
    cluster.import("tiny", "fp.pulse")?;
    let agent = cluster.node_mut(1);
    agent.terminate()?;
    // Without automatic ready forks everything that is left over was made by the test.
    agent.set_options(&["--ready-forks", "0"]);
    agent.start()?;
    agent.wait_answers()?;
    cluster.wait_online(1)?;
    let create = ["vm", "create", "parent", "--image", "tiny", "--wait"];
    cluster.node(1).fp(&create)?.success()?;
    cluster.wait_pulses("parent", 3)?;
    let create = ["snapshot", "create", "parent", "kept"];
    cluster.node(1).fp(&create)?.success()?;
    let ground = Ground::of(&cluster, "parent", "@kept")?;

    let mut random = Random::new(seed);
    let mut client = Client {
        random: Random::new(seed ^ 1),
        count: 0,
        vms: Vec::new(),
        snapshots: Vec::new(),
        deleted_vms: Vec::new(),
        deleted_snapshots: Vec::new(),
        made_vms: Vec::new(),
        made_snapshots: Vec::new(),
        did: Vec::new(),
    };
    while *done < kills {
        *done += 1;
        let acknowledged = Acknowledged::now(&cluster)?;
        let delay = Duration::from_micros(random.below(LATEST));
        cut(&mut cluster, &mut client, delay)
            .and_then(|()| check(&cluster, &client, acknowledged))
            .with_context(|| format!("killed after {delay:?} of {:?}", client.did))?;
        if done.is_multiple_of(ROUND) || *done == kills {
            usable(&cluster)?;
            ground.undo(&cluster)?;
            client.vms.clear();
            client.snapshots.clear();
        }
    }
    Ok(())
}

/// Kills the agent `delay` after the client began, and restarts it. Checks that the parent runs on.
fn cut(cluster: &mut Cluster, client: &mut Client, delay: Duration) -> anyhow::Result<()> {
    let address = cluster.node(1).address();
    let stop = AtomicBool::new(false);
    thread::scope(|scope| {
        let work = scope.spawn(|| client.work(&address, &stop));
        thread::sleep(delay);
        stop.store(true, Ordering::Relaxed);
        let back = cluster
            .node_mut(1)
            .kill()
            .and_then(|()| cluster.node_mut(1).start())
            .and_then(|()| cluster.node_mut(1).wait_answers())
            .and_then(|()| continues(cluster, "parent"));
        let worked = work
            .join()
            .map_err(|_| anyhow::anyhow!("the client panicked"))?;
        back.and(worked)
    })
}

fn check(cluster: &Cluster, client: &Client, mut acknowledged: Acknowledged) -> anyhow::Result<()> {
    settled(cluster)?;
    listed_well(cluster)?;
    for snapshot in &client.made_snapshots {
        acknowledged.note_snapshot(snapshot);
    }
    for snapshot in &client.deleted_snapshots {
        acknowledged.forget_snapshot(snapshot);
    }
    for vm in &client.deleted_vms {
        acknowledged.forget_vm(vm);
    }
    acknowledged.is_there(cluster)?;
    for name in client
        .made_vms
        .iter()
        .filter(|name| !client.deleted_vms.contains(name))
    {
        cluster.vm(1, name)?;
    }
    for name in &client.deleted_vms {
        wait_for(&format!("{name} to be deleted"), TIMEOUT, || {
            Ok((cluster.node(1).fp(&["vm", "show", name])?.code == 1).then_some(()))
        })?;
    }
    Ok(())
}
