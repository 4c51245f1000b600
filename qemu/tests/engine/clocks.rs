//! The clocks of a guest without an agent never go back. Only KVM has clocks that QEMU can lose, so
//! `deploy/test-hosts.sh kvm` runs these tests.

use std::{fs, time::Duration};

use anyhow::Context as _;
use qemu::{
    device_state::DeviceState,
    hardware::Accelerator,
    machine::{
        Machine,
        capture::{AfterCapture, Captured, Expected, Mode},
    },
    names::StreamName,
};
use tokio::time::{Instant, sleep_until};

use crate::support::{Host, random::Random, records};

#[derive(Debug, Clone, Copy)]
enum Step {
    Resume,
    Pause,
    Capture,
    /// Continues in a new process that stays paused, as after a fork, a move or a reset.
    Reload,
    RestartAgent,
}

/// A guest on its way through processes.
struct Guest<'a> {
    host: &'a Host,
    machine: Machine,
    name: String,
    is_running: bool,
    born: Instant,
    /// The kvmclock of the last capture.
    clock: Duration,
}

impl Guest<'_> {
    async fn take(mut self, step: Step, number: usize) -> anyhow::Result<Self> {
        let name = format!("step{number}");
        match step {
            Step::Resume => {
                self.machine.resume().await?;
                self.is_running = true;
                // The writer sleeps between its records.
                records::started(&self.machine, 1).await?;
            }
            Step::Pause => {
                self.machine.pause().await?;
                self.is_running = false;
            }
            Step::Capture => drop(self.capture(&name).await?),
            Step::Reload => {
                let captured = self.capture(&name).await?;
                self.machine.kill().await?;
                self.machine = self.host.load(&name, &captured, &name).await?;
                self.machine.claim().await?;
                self.name = name;
                self.is_running = false;
            }
            Step::RestartAgent => {
                let record = self.machine.record().clone();
                drop(self.machine);
                let adopted = self.host.adopt(&self.name, record).await?;
                self.machine = adopted.context("the process has ended")?;
            }
        }
        Ok(self)
    }

    async fn capture(&mut self, name: &str) -> anyhow::Result<Captured> {
        let captured = self
            .host
            .capture(
                &mut self.machine,
                name,
                Mode::Auto,
                self.is_running,
                AfterCapture::Resume,
            )
            .await?;

        let stream = self.host.engine.layout.stream(&StreamName(name.into()));
        let clock = DeviceState::read(&fs::File::open(stream)?)?.kvmclock();
        assert_eq!(
            clock.is_some(),
            captured.hardware.accelerator == Accelerator::Kvm
        );

        let clock = Duration::from_nanos(clock.unwrap_or(0));
        let possible = self.clock..=self.born.elapsed();
        assert!(
            possible.contains(&clock),
            "{clock:?} is not within {possible:?}"
        );
        self.clock = clock;
        Ok(captured)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_order_of_loads_pauses_and_captures_turns_the_clock_back() -> anyhow::Result<()> {
    use Step::*;

    let host = Host::new()?;
    let born = Instant::now();
    let mut guest = Guest {
        host: &host,
        machine: host.boot("first", 1, "fp.pulse").await?,
        name: "first".to_owned(),
        is_running: true,
        born,
        clock: Duration::ZERO,
    };

    let mut random = Random::new("the order of the steps")?;
    let mut steps = vec![Reload, RestartAgent, Capture, Reload];
    steps.extend((0..20).map(|_| random.choose(&[Resume, Pause, Capture, Reload, RestartAgent])));
    steps.extend([Resume, Capture]);

    for (number, step) in steps.into_iter().enumerate() {
        eprintln!("{step:?} at {:?}", guest.clock);
        guest = guest.take(step, number).await?;
    }
    guest.machine.kill().await?;
    Ok(())
}

/// Returns what KVM adds to the host's time stamp counter for a guest.
fn tsc_offset(machine: &Machine) -> anyhow::Result<i64> {
    let prefix = format!("{}-", machine.process().pid);
    let mut guests = fs::read_dir("/sys/kernel/debug/kvm")
        .context("mount debugfs")?
        .flatten();
    let guest = guests.find(|guest| guest.file_name().to_string_lossy().starts_with(&prefix));
    let file = guest
        .context("KVM does not know the process")?
        .path()
        .join("vcpu0/tsc-offset");
    Ok(fs::read_to_string(file)?.trim().parse()?)
}

/// On real hosts, this is any guest that is younger than a second.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_guest_as_old_as_its_new_process_keeps_its_time_stamp_counter() -> anyhow::Result<()> {
    let host = Host::new()?;
    let mut parent = host.start("parent", 1.into(), "", true).await?;
    let parent_born = Instant::now();
    parent.resume().await?;
    parent.wait_for_kernel(&Default::default()).await?;
    parent.pause().await?;
    let age = parent_born.elapsed();
    let captured = host
        .capture(
            &mut parent,
            "young",
            Mode::Auto,
            false,
            AfterCapture::Resume,
        )
        .await?;
    parent.kill().await?;

    let stream = host.checked("young", &captured).await?;
    let expected = Expected {
        can_be_served: false,
        layers: captured.layers.clone(),
        hardware: captured.hardware.clone(),
    };
    let mut child = host.wait("child", &expected, 1).await?;
    let child_born = Instant::now();
    let is_kvm = captured.hardware.accelerator == Accelerator::Kvm;
    let before = is_kvm.then(|| tsc_offset(&child)).transpose()?;

    sleep_until(child_born + age.saturating_sub(Duration::from_millis(300))).await;
    child.load(&stream).await?;
    if let Some(before) = before {
        assert_ne!(
            tsc_offset(&child)?,
            before,
            "KVM has ignored the loaded counter"
        );
    }

    child.resume().await?;
    assert!(child.is_running().await?);
    child.kill().await?;
    Ok(())
}
