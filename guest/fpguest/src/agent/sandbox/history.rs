//! The history of a sandbox's metrics. Recording begins with the first call of the sandbox service in a VM, and does
//! not continue in its forks. So VMs that are not used as sandboxes take no samples.

use std::{
    collections::VecDeque,
    io,
    ops::RangeInclusive,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use fp_guest::{
    channel::message::Identity,
    sandbox::{MAX_SAMPLES, Sample},
};
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};

use super::metrics::Meter;

/// Interval between samples while the guest is busy or gets calls.
const INTERVAL: Duration = Duration::from_secs(5);
/// Interval between the samples of an idle guest.
const IDLE_INTERVAL: Duration = Duration::from_secs(60);
/// A guest is busy from this percentage of its processors.
const BUSY: u64 = 3;

/// The guest's current identity.
pub type Identities = watch::Receiver<Option<Arc<Identity>>>;

#[derive(Debug, Clone, Default)]
pub struct History(Arc<Mutex<Recording>>);

#[derive(Debug, Default)]
struct Recording {
    /// The id of the VM to which the samples belong.
    vm: Option<String>,
    samples: VecDeque<Sample>,
    called: Arc<Notify>,
    task: Option<JoinHandle<()>>,
}

impl History {
    /// Begins or continues to record, at the short interval. In a fork, first discards the parent's samples.
    pub fn record(&self, identities: Identities) {
        let vm = vm_of(&identities);
        let mut recording = self.recording();
        if recording.vm != vm {
            *recording = Recording {
                vm: vm.clone(),
                ..Recording::default()
            };
        }

        recording.called.notify_one();
        if recording.task.as_ref().is_none_or(JoinHandle::is_finished) {
            let history = self.clone();
            let called = Arc::clone(&recording.called);
            recording.task = Some(tokio::spawn(async move {
                if let Err(error) = history
                    .sample_while(|| vm_of(&identities) == vm, &called)
                    .await
                {
                    eprintln!("fpguest agent: cannot record metrics until the next call: {error}");
                }
            }));
        }
    }

    /// The samples of a period, which is in seconds since 1970.
    pub fn within(&self, period: &RangeInclusive<u64>) -> Vec<Sample> {
        let recording = self.recording();
        recording
            .samples
            .iter()
            .filter(|one| period.contains(&one.at))
            .copied()
            .collect()
    }

    async fn sample_while(&self, is_same_vm: impl Fn() -> bool, called: &Notify) -> io::Result<()> {
        let mut meter = Meter::start()?;
        let mut was_woken = false;
        sleep(INTERVAL).await;
        while is_same_vm() {
            let sample = meter.sample()?;
            self.add(sample);
            let earliest = sleep(INTERVAL);
            // The sample at a call ends the idle time. Only the one after it shows the work that the call has started.
            let is_idle = sample.cpu_used_pct < BUSY && !was_woken;
            was_woken = is_idle && timeout(IDLE_INTERVAL, called.notified()).await.is_ok();
            earliest.await;
        }
        Ok(())
    }

    fn add(&self, sample: Sample) {
        let samples = &mut self.recording().samples;
        if samples.len() == MAX_SAMPLES {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    fn recording(&self) -> MutexGuard<'_, Recording> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn vm_of(identities: &Identities) -> Option<String> {
    identities.borrow().as_ref().map(|one| one.fork_id.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_newest_samples_are_kept() {
        let history = History::default();
        for at in 0..MAX_SAMPLES as u64 + 10 {
            history.add(Sample {
                at,
                ..Sample::default()
            });
        }
        let kept = history.within(&(0..=u64::MAX));
        assert_eq!((kept.len(), kept[0].at), (MAX_SAMPLES, 10));
    }
}
