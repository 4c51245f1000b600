//! The steps whose checkpoints are not complete yet. Each VM has one checkpoint under way; steps that end meanwhile share
//! the next one. Also knows for which steps this node has a call.

use std::{collections::BTreeMap, time::Duration};

use domain::{StepEnd, StepId, VmId};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::handle::VmHandle;

/// A guest can mark this many steps at once, and then one in each [`MARK_INTERVAL`].
const MARK_BURST: u32 = 10;
const MARK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug, Default)]
pub struct StepQueues {
    /// Has an entry for each VM whose steps a task is recording.
    queues: Mutex<BTreeMap<VmId, Queue>>,
    /// The steps that are being killed. The VM's next step waits for them, so that it does not overlap with them.
    pub dying: Holds<VmId>,
    /// The calls that attend to steps.
    pub calls: Holds<StepId>,
}

/// Activities that others can wait for, by a key.
#[derive(Debug)]
pub struct Holds<K>(Mutex<Vec<(K, CancellationToken)>>);

impl<K> Default for Holds<K> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: PartialEq> Holds<K> {
    /// Begins an activity, which lasts until the result is dropped.
    pub fn hold(&self, key: K) -> DropGuard {
        let ended = CancellationToken::new();
        let mut all = self.0.lock();
        all.retain(|(_, ended)| !ended.is_cancelled());
        all.push((key, ended.clone()));
        ended.drop_guard()
    }

    /// Waits for the activities that have begun so far. Returns false if there were none.
    pub async fn wait(&self, key: K) -> bool {
        let is_open =
            |(other, ended): &&(K, CancellationToken)| *other == key && !ended.is_cancelled();
        let open = Vec::from_iter(
            self.0
                .lock()
                .iter()
                .filter(is_open)
                .map(|(_, ended)| ended.clone()),
        );
        for ended in &open {
            ended.cancelled().await;
        }
        !open.is_empty()
    }
}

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
    pub steps: Vec<StepEnd>,
    done: CancellationToken,
}

impl Drop for Batch {
    fn drop(&mut self) {
        self.done.cancel();
    }
}

impl StepQueues {
    /// Queues a step. Returns true if the caller must call [`Self::pop`] until that returns `None`.
    pub fn push(&self, vm: VmId, boot: u64, step: StepEnd) -> bool {
        let mut queues = self.queues.lock();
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
        let mut queues = self.queues.lock();
        let batch = queues.get_mut(&vm)?.waiting.take();
        if batch.is_none() {
            queues.remove(&vm);
        }
        batch
    }

    /// Waits for the steps that have been queued or killed so far.
    pub async fn wait(&self, vm: VmId) {
        self.dying.wait(vm).await;
        let done = self.queues.lock().get(&vm).map(|queue| queue.done.clone());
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
