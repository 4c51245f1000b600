//! Checks that forks are exact.
//!
//! Guests with one and four processors, on every machine type, write checksummed records to memory, to files and to the
//! raw disk. On every processor they also write noise and zeros to random pages. They are captured at random moments in
//! all modes, while their disk layers are merged.
//!
//! After each capture the memory and firmware of the child must equal the parent's byte for byte, before the child
//! runs. Then both continue. Neither may ever have a missing, repeated or incomplete record, or a damaged file system.
//!
//! Where forks are copies of a fork server, each must also equal a loaded fork of its snapshot, in its memory and its devices.
//!
//! `FP_EXACT_ROUNDS` sets the number of captures per guest (default 6). `FP_SEED` repeats the random choices of a run.

use std::time::Duration;

use qemu::{
    fork_server::NoCopy,
    hardware::{Accelerator, MachineType},
    machine::{
        Machine,
        capture::{AfterCapture, Captured, Mode},
    },
};

use crate::support::{
    DISK, Host, Topology, devices,
    memory::{compare, compare_firmware},
    merge, preparation, q35,
    random::Random,
    records::{self, Histories},
};
use tokio::time::Instant;

/// Size of the raw disk behind the file system, bytes. It has room for the writers of four processors.
const RAW_DISK: u64 = 16 << 20;

/// What the parent and the child do after a capture.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Next {
    /// Both continue for a moment. The next capture is of the parent.
    ParentStays,
    /// Both continue for a moment. The next capture is of the child, so its fork is a fork of a fork.
    ChildTakesOver,
    /// The parent continues. The child never runs, and its disk is checked in the captured state.
    ChildNeverRuns,
}

/// A guest and the state of its test.
struct Lineage {
    host: Host,
    random: Random,
    vm: Machine,
    name: String,
    tracked: bool,
    new_bases: u32,
    /// Number of merge steps for its disk while it ran.
    merges: u32,
    copies: u32,
}

fn rounds() -> anyhow::Result<u32> {
    match std::env::var("FP_EXACT_ROUNDS") {
        Ok(rounds) => Ok(rounds.parse()?),
        Err(_) => Ok(6),
    }
}

impl Lineage {
    async fn new(mut host: Host, topology: Topology, flags: &str) -> anyhow::Result<Self> {
        let tracked = host.engine.tracking.is_some();
        host.disk = DISK + RAW_DISK;
        let what = format!(
            "{} with {} processors",
            topology.machine.name(),
            topology.cpus
        );
        let random = Random::new(&what)?;
        let vm = host
            .boot(
                "vm",
                topology.clone(),
                &format!("fp.pulse=all fp.grow=off {flags}"),
            )
            .await?;
        records::started(&vm, topology.cpus).await?;
        Ok(Self {
            host,
            random,
            vm,
            name: "vm".into(),
            tracked,
            new_bases: 0,
            merges: 0,
            copies: 0,
        })
    }

    /// Captures the guest at a random moment and in a random mode, compares the child with it, and continues with one
    /// or both.
    async fn round(&mut self, round: u32) -> anyhow::Result<()> {
        let moment = Instant::now() + self.random.duration(Duration::from_millis(400));
        merge(&mut self.vm, &mut self.merges, Some(moment)).await?;
        let modes = if self.tracked {
            [Mode::Auto, Mode::Live, Mode::Paused]
        } else {
            [Mode::Auto, Mode::Auto, Mode::Paused]
        };
        let mode = self.random.choose(&modes);
        let (snapshot, child_name) = (format!("s{round}"), format!("vm{round}"));
        let another = self.random.below(3) == 0;
        if another {
            // Prepares another capture, which the next preparation replaces. This happens when a machine is captured
            // for several clients at once.
            self.vm
                .prepare(preparation(&format!("other{round}")))
                .await?;
            self.random.moment(Duration::from_millis(50)).await;
        }
        let captured = self
            .host
            .capture(
                &mut self.vm,
                &snapshot,
                mode,
                true,
                AfterCapture::StayPaused,
            )
            .await?;
        self.new_bases += u32::from(captured.report.new_base);
        let mut child = self.fork(&child_name, &captured, &snapshot).await?;
        let next = self.random.choose(&[
            Next::ParentStays,
            Next::ChildTakesOver,
            Next::ChildNeverRuns,
        ]);
        eprintln!(
            "round {round}: {mode:?}{}, {} KiB in the stream{}, then {next:?}",
            if another {
                " after preparing another"
            } else {
                ""
            },
            captured.stream_bytes >> 10,
            if captured.report.new_base {
                ", new base"
            } else {
                ""
            },
        );
        exact(&mut self.vm, &mut child).await?;
        let moment = records::in_memory(&child.main_memory().await?)?;
        self.resume(child, child_name, next, &moment).await
    }

    /// Returns a copy if the snapshot has a fork server, and otherwise a loaded fork.
    async fn fork(
        &mut self,
        name: &str,
        captured: &Captured,
        snapshot: &str,
    ) -> anyhow::Result<Machine> {
        let mut copy = match self.host.copy(name, captured, snapshot).await? {
            Ok(copy) => copy,
            Err(NoCopy::Off | NoCopy::Kvm | NoCopy::Merging | NoCopy::Busy) => {
                return self.host.load(name, captured, snapshot).await;
            }
            Err(reason) => return Err(reason.into()),
        };
        self.copies += 1;

        let mut loaded = self
            .host
            .load(&format!("{name}-loaded"), captured, snapshot)
            .await?;
        exact(&mut loaded, &mut copy).await?;

        // Saving the devices is a capture, which would change what the lineage continues with. So a twin is captured.
        let twin = self
            .host
            .copy(&format!("{name}-twin"), captured, snapshot)
            .await;
        let mut twin = twin??;
        let of_loaded =
            devices::saved(&self.host, &mut loaded, &format!("{snapshot}-loaded")).await?;
        let of_twin = devices::saved(&self.host, &mut twin, &format!("{snapshot}-twin")).await?;
        let differences = devices::differences(&of_loaded, &of_twin);
        anyhow::ensure!(differences.is_empty(), "devices differ: {differences:#?}");

        twin.kill().await?;
        loaded.kill().await?;
        Ok(copy)
    }

    async fn resume(
        &mut self,
        mut child: Machine,
        child_name: String,
        next: Next,
        moment: &Histories,
    ) -> anyhow::Result<()> {
        if next == Next::ChildNeverRuns {
            child.kill().await?;
            records::agree(moment, &records::on_disk(&self.host, &child)?)?;
            self.vm.resume().await?;
            return Ok(());
        }
        records::resume(&mut child, moment).await?;
        records::resume(&mut self.vm, moment).await?;
        child.pause().await?;
        self.vm.pause().await?;
        let of_child = records::continued(&child, moment).await?;
        let of_parent = records::continued(&self.vm, moment).await?;
        anyhow::ensure!(of_child != of_parent, "two guests wrote the same records");
        let (mut gone, gone_name, gone_memory) = match next {
            Next::ChildTakesOver => {
                let parent = std::mem::replace(&mut self.vm, child);
                let name = std::mem::replace(&mut self.name, child_name);
                (parent, name, of_parent)
            }
            _ => (child, child_name, of_child),
        };
        gone.kill().await?;
        records::agree(&gone_memory, &records::on_disk(&self.host, &gone)?)?;
        records::console_is_clean(&self.host, &gone_name)?;
        self.vm.resume().await?;
        Ok(())
    }

    async fn end(mut self) -> anyhow::Result<()> {
        self.vm.pause().await?;
        let memory = records::in_memory(&self.vm.main_memory().await?)?;
        self.vm.kill().await?;
        records::agree(&memory, &records::on_disk(&self.host, &self.vm)?)?;
        records::console_is_clean(&self.host, &self.name)
    }
}

/// Checks that both machines are paused and equal.
async fn exact(parent: &mut Machine, child: &mut Machine) -> anyhow::Result<()> {
    let pages = compare(parent, child).await?;
    anyhow::ensure!(pages.is_empty(), "pages differ: {pages:?}");
    let blocks = compare_firmware(parent, child).await?;
    anyhow::ensure!(blocks.is_empty(), "firmware differs: {blocks:?}");
    Ok(())
}

/// Captures a guest [`rounds`] times, and more often if fewer than `bases` of its captures created a new base: on a
/// slow host the guest writes less between two captures.
async fn exact_at_random_moments(
    topology: Topology,
    flags: &str,
    host: Host,
    bases: u32,
) -> anyhow::Result<Lineage> {
    let mut lineage = Lineage::new(host, topology, flags).await?;
    let begun = Instant::now();
    let mut rounds = rounds()?;
    let mut round = 0;
    while round < rounds {
        lineage.round(round).await?;
        round += 1;
        if round == rounds && lineage.new_bases < bases {
            anyhow::ensure!(
                rounds < 60,
                "too few new bases were created: {}",
                lineage.new_bases
            );
            rounds += 1;
        }
    }
    eprintln!(
        "{rounds} captures in {:.1?}, {} new bases, {} merge steps, {} layers",
        begun.elapsed(),
        lineage.new_bases,
        lineage.merges,
        lineage.vm.record().layers.len()
    );
    Ok(lineage)
}

fn topology(machine: MachineType, cpus: u32) -> Topology {
    Topology { machine, cpus }
}

/// The guest writes so little that many captures need no layer.
const CALM: &str = "fp.churn=8 fp.churn-disk";
/// The guest writes more than fits into a stream, so every capture while it writes creates a layer.
const WILD: &str = "fp.churn=48";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_microvm_with_one_processor() -> anyhow::Result<()> {
    let lineage =
        exact_at_random_moments(topology(MachineType::Microvm, 1), CALM, Host::new()?, 0).await?;
    lineage.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_microvm_with_four_processors_and_new_bases() -> anyhow::Result<()> {
    let lineage =
        exact_at_random_moments(topology(MachineType::Microvm, 4), WILD, Host::new()?, 2).await?;
    lineage.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_q35_with_one_processor_and_new_bases() -> anyhow::Result<()> {
    let lineage = exact_at_random_moments(topology(q35(), 1), WILD, Host::new()?, 2).await?;
    lineage.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_q35_with_four_processors() -> anyhow::Result<()> {
    let lineage = exact_at_random_moments(topology(q35(), 4), CALM, Host::new()?, 0).await?;
    lineage.end().await
}

/// Simulates a host whose kernel cannot track writes.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_q35_whose_writes_are_not_tracked() -> anyhow::Result<()> {
    let lineage =
        exact_at_random_moments(topology(q35(), 1), CALM, Host::with_tracking(false)?, 0).await?;
    lineage.end().await
}

async fn copies_are_exact(topology: Topology, flags: &str) -> anyhow::Result<()> {
    let lineage = exact_at_random_moments(topology, flags, Host::with_fork_servers()?, 0).await?;
    let is_emulated = lineage.vm.record().hardware.accelerator == Accelerator::Tcg;
    assert_eq!(lineage.copies > 0, is_emulated);
    lineage.end().await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_a_microvm_with_one_processor() -> anyhow::Result<()> {
    copies_are_exact(topology(MachineType::Microvm, 1), CALM).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn copies_of_a_q35_with_four_processors() -> anyhow::Result<()> {
    copies_are_exact(topology(q35(), 4), WILD).await
}
