//! The steps whose checkpoints are not complete yet. Each VM has one checkpoint under way; steps that end meanwhile share
//! the next one.

use std::{collections::BTreeMap, time::Duration};

use domain::{Step, VmId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::handle::VmHandle;

/// A guest can mark this many steps at once, and then one in each [`MARK_INTERVAL`].
const MARK_BURST: u32 = 10;
const MARK_INTERVAL: Duration = Duration::from_secs(1);

/// Has an entry for each VM whose steps a task is recording.
#[derive(Debug, Default)]
pub struct StepQueues(Mutex<BTreeMap<VmId, Queue>>);

#[derive(Debug, Default)]
struct Queue {
    waiting: Option<Batch>,
    /// Of the newest batch.
    done: CancellationToken,
}

/// Steps that share a checkpoint. Dropping the batch lets the following steps begin.
#[derive(Debug, Default)]
pub struct Batch {
    pub boot: u64,
    pub steps: Vec<Step>,
    done: CancellationToken,
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.done.cancel();
    }
}

impl StepQueues {
    /// Queues a step. Returns true if the caller must call [`Self::pop`] until that returns `None`.
    pub fn push(&self, vm: VmId, boot: u64, step: Step) -> bool {
        let mut queues = self.0.lock();
        let was_idle = !queues.contains_key(&vm);
        let queue = queues.entry(vm).or_default();
        let batch = queue.waiting.get_or_insert_default();
        queue.done = batch.done.clone();

        // A reset has taken back the steps of earlier boots.
        if boot > batch.boot {
            batch.boot = boot;
            batch.steps.clear();
        }
        if boot == batch.boot {
            batch.steps.push(step);
        }
        was_idle
    }

    pub fn pop(&self, vm: VmId) -> Option<Batch> {
        let mut queues = self.0.lock();
        let batch = queues.get_mut(&vm)?.waiting.take();
        if batch.is_none() {
            queues.remove(&vm);
        }
        batch
    }

    /// Waits for the steps that have been queued so far.
    pub async fn wait(&self, vm: VmId) {
        let done = self.0.lock().get(&vm).map(|queue| queue.done.clone());
        if let Some(done) = done {
            done.cancelled().await;
        }
    }
}

impl VmHandle {
    /// Waits until the guest may mark another step.
    pub async fn admit_mark(&self) {
        let mut refilled_at = self.attached.marks_refilled_at.lock().await;
        let now = Instant::now();
        let debt = refilled_at.map_or(Duration::ZERO, |at| at - now) + MARK_INTERVAL;

        sleep_until(now + debt.saturating_sub(MARK_INTERVAL * MARK_BURST)).await;
        *refilled_at = Some(now + debt);
    }
}
