//! A cluster with one VM that keeps the ledger, and the means to command and to check it.

use std::{
    collections::BTreeSet,
    process,
    thread::{self, JoinHandle},
    time::Instant,
};

use anyhow::{Context as _, bail, ensure};
use harness::{
    cluster::{Cluster, TIMEOUT},
    fpagent::{self, Answer},
    guests::{exec, ready, shell},
    random::Random,
    wait_for,
};

use super::{books::Books, commands};

/// With three nodes, any one can be drained or restarted.
pub const NODES: usize = 3;
/// The option that gives a new VM the volume.
pub const VOLUME: &str = "--volume /work=work";
const PROGRAM: &str = "/root/ledger";

/// A VM or a snapshot, and what it must contain.
#[derive(Debug, Clone)]
pub struct Holder {
    pub name: String,
    pub books: Books,
    pub disk_mib: u64,
}

pub struct World {
    pub cluster: Cluster,
    pub random: Random,
    pub vm: Holder,
    /// Oldest first.
    pub snapshots: Vec<Holder>,
    /// What every VM must find on the volume.
    volume: Books,
    /// The number of lifecycle commands so far.
    pub operations: usize,
    /// Those of [`commands::RUN`] that have not succeeded yet.
    pub untried: BTreeSet<&'static str>,
    last_number: u32,
    begun: Instant,
}

impl World {
    pub fn new(seed: u64) -> anyhow::Result<Self> {
        let mut world = Self {
            cluster: Cluster::with_image(NODES)?,
            random: Random::new(seed),
            vm: Holder {
                name: "first".to_owned(),
                books: Books::default(),
                disk_mib: 1024,
            },
            snapshots: Vec::new(),
            volume: Books::default(),
            operations: 0,
            untried: commands::RUN.split(", ").collect(),
            last_number: 0,
            begun: Instant::now(),
        };
        world.aside("volume create work")?.success()?;
        world.must(&format!("vm create first --image tiny --disk 1G {VOLUME}"))?;

        let program = world.path("ledger");
        let source = concat!(env!("CARGO_MANIFEST_DIR"), "/guest/ledger.c");
        let options = [
            "-O1",
            "-static",
            "-s",
            source,
            "-lsqlite3",
            "-lm",
            "-o",
            &program,
        ];
        Answer::from(process::Command::new("cc").args(options).output()?).success()?;

        ready(&world.cluster, 1, "first")?;
        world
            .aside(&format!("cp {program} first:{PROGRAM}"))?
            .success()?;
        // Without the program, a failure could not name the missing records.
        shell(&world.cluster, 1, "first", &format!("sync {PROGRAM}"))?;
        world.check()?;
        Ok(world)
    }

    pub fn path(&self, name: &str) -> String {
        self.cluster.folder().join(name).display().to_string()
    }

    /// A name that is new in this run.
    pub fn name(&mut self, kind: &str) -> String {
        self.last_number += 1;
        format!("{kind}{}", self.last_number)
    }

    pub fn choose<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize].clone()
    }

    /// Runs a command that does not count as an operation.
    pub fn aside(&self, line: &str) -> anyhow::Result<Answer> {
        self.cluster.node(1).fp(&Vec::from_iter(line.split(' ')))
    }

    /// Starts a command through any node, after up to `delay_ms`. `VM` in `line` stands for the VM's name.
    pub fn begin(&mut self, line: &str, delay_ms: u64) -> Pending {
        let line = line.replace("VM", &self.vm.name);
        let node = 1 + self.random.below(NODES as u64) as usize;
        let address = self.cluster.node(node).address();
        let delay = self.random.millis(0, delay_ms);

        let words = line.clone();
        let thread = thread::spawn(move || {
            thread::sleep(delay);
            fpagent::run(Some(&address), &Vec::from_iter(words.split(' ')))
        });
        Pending { line, thread }
    }

    /// Waits for a command, and logs it.
    pub fn finish(&mut self, Pending { line, thread }: Pending) -> anyhow::Result<Answer> {
        let answer = thread.join().ok().context("a thread has panicked")??;
        self.note(&line, answer.code, answer.err.trim());
        Ok(answer)
    }

    pub fn note(&mut self, line: &str, code: i32, error: &str) {
        self.operations += usize::from(!line.starts_with("exec"));
        let seconds = self.begun.elapsed().as_secs_f32();
        println!(
            "{:4} {seconds:6.1} s  {line}: {code} {error}",
            self.operations
        );
        self.untried
            .retain(|command| code != 0 || !line.starts_with(command));
    }

    pub fn must(&mut self, line: &str) -> anyhow::Result<()> {
        let pending = self.begin(line, 0);
        self.finish(pending)?.success().context(line.to_owned())
    }

    /// Starts to append the next record.
    pub fn begin_append(&mut self, delay_ms: u64) -> Pending {
        let number = self.name("");
        self.begin(&format!("exec VM -- {PROGRAM} append {number}"), delay_ms)
    }

    /// Adds what the guest has acknowledged to the model. Returns whether that was all.
    pub fn finish_append(&mut self, pending: Pending) -> anyhow::Result<bool> {
        let acknowledged = Books::parse(&self.finish(pending)?.out)?;
        self.vm.books.add(&acknowledged);
        self.volume.add(&acknowledged.on_volume());
        Ok(acknowledged.is_complete())
    }

    pub fn append(&mut self) -> anyhow::Result<()> {
        let pending = self.begin_append(0);
        ensure!(self.finish_append(pending)?, "a book did not take a record");
        Ok(())
    }

    /// Waits until nothing happens to the VM, and returns its state.
    pub fn settle(&self) -> anyhow::Result<String> {
        wait_for("the VM to settle", TIMEOUT, || {
            let vm = self.cluster.vm(1, &self.vm.name)?;
            let state = vm["state"].as_str().context("no state")?;
            ensure!(state != "failed", "the VM has failed: {vm}");
            let is_settled = ["running", "paused", "stopped", "suspended"].contains(&state);
            Ok(is_settled.then(|| state.to_owned()))
        })
    }

    /// Makes the VM run, as a user would.
    pub fn bring_up(&mut self) -> anyhow::Result<()> {
        match self.settle()?.as_str() {
            "running" => {}
            "stopped" => self.must("vm start VM")?,
            "paused" | "suspended" => self.must("vm resume VM")?,
            other => bail!("the VM is {other}"),
        }
        ready(&self.cluster, 1, &self.vm.name)
    }

    fn read(&self) -> anyhow::Result<Books> {
        Books::parse(&exec(&self.cluster, 1, &self.vm.name, &[PROGRAM, "read"])?)
    }

    /// Compares the running VM with the model, and returns what it has.
    pub fn compare(&mut self) -> anyhow::Result<Books> {
        let found = self.read()?;
        self.vm.books.add(&self.volume);
        let checked = self.vm.books.check(&found);
        checked
            .context(format!("in {}", self.vm.name))
            .and(Ok(found))
    }

    /// Compares the running VM with the model, and starts the server if a boot has ended it.
    pub fn check(&mut self) -> anyhow::Result<()> {
        if !self.compare()?.has_server() {
            self.must(&format!("exec VM --detach -- {PROGRAM} serve"))?;
            wait_for("the server", TIMEOUT, || {
                Ok(self.read()?.has_server().then_some(()))
            })?;
        }
        Ok(())
    }
}

/// A command that may still run.
pub struct Pending {
    line: String,
    thread: JoinHandle<anyhow::Result<Answer>>,
}
